"""Runs one evaluation under `quiesce run` and under inspect_ai, undisturbed and killed."""

from __future__ import annotations

import asyncio
import json
import os
import random
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from attrs import frozen
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from benchmarks.child import NO_TELEMETRY, REPOSITORY, ProcessTree, kill
from benchmarks.comparison.book import answer_from, read_page
from benchmarks.comparison.kill import share_generated
from benchmarks.comparison.scenario import Row
from benchmarks.measure import file_sizes, temporary_folder
from benchmarks.workload import CHAT, GENERATED_TOKENS
from quiesce.servers.http.listening import serving

KILLED_AT = 0.6  # the share of all calls that the model has received
POLL_S = 0.25
BIN = Path(sys.executable).parent


@frozen
class Evaluation:
    """All tasks play at once. Each makes `turns` model calls, which take `call_s` on average."""

    tasks: int = 8
    turns: int = 8
    call_s: float = 2.0

    def dataset(self) -> str:
        rows = []
        for number in range(1, self.tasks + 1):
            pages = [read_page(f"{number}-{turn}") for turn in range(self.turns - 1)]
            rows.append({"id": number, "input": str(number), "target": answer_from(pages)})
        return "".join(json.dumps(row) + "\n" for row in rows)


class Reader:
    """A model that reads pages, and answers from those in its prompt. It counts its tokens."""

    def __init__(self, evaluation: Evaluation) -> None:
        self.calls_s: list[float] = []
        self.tokens = 0
        self._evaluation = evaluation

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["path"] != CHAT:
            await Response(status_code=404)(scope, receive, send)
            return
        try:
            messages = (await Request(scope, receive).json())["messages"]
        except ClientDisconnect:
            return
        self.calls_s.append(time.monotonic())
        task = next(message["content"] for message in messages if message["role"] == "user")
        pages = [message["content"] for message in messages if message["role"] == "tool"]
        name = f"{task}-{len(pages)}"
        function = {"name": "read", "arguments": json.dumps({"page": name})}
        if len(pages) >= self._evaluation.turns - 1:
            function = {"name": "submit", "arguments": json.dumps({"answer": answer_from(pages)})}
        duration_s = self._evaluation.call_s * random.Random(name).uniform(0.5, 1.5)
        share = await share_generated(duration_s, receive)
        self.tokens += round(share * GENERATED_TOKENS)
        message = {
            "role": "assistant",
            "content": "word " * GENERATED_TOKENS,
            "tool_calls": [{"id": f"call-{name}", "type": "function", "function": function}],
        }
        prompt_tokens = 600 * len(pages) + 1
        reply = {
            "id": name,
            "object": "chat.completion",
            "created": 0,
            "model": "m",
            "choices": [{"index": 0, "message": message, "finish_reason": "tool_calls"}],
            "usage": {
                "prompt_tokens": prompt_tokens,
                "completion_tokens": GENERATED_TOKENS,
                "total_tokens": prompt_tokens + GENERATED_TOKENS,
            },
        }
        await JSONResponse(reply)(scope, receive, send)


def _quiesce_rewards(out: Path) -> list[float]:
    return [json.loads(line)["reward"] for line in (out / "results.jsonl").read_text().splitlines()]


def _inspect_rewards(out: Path) -> list[float]:
    from inspect_ai.log import read_eval_log

    log = read_eval_log(max(out.glob("*.eval")))
    return [float(sample.scores["includes"].value == "C") for sample in log.samples]


@frozen
class Harness:
    """A command line that continues its work when it is run again, and how to read its rewards."""

    name: str
    command: str
    rewards: Callable[[Path], list[float]]


_INSPECT = (
    "inspect eval-set evaluation_task.py -T tasks=tasks.jsonl --model openai-api/scripted/m "
    "--log-dir out --display plain --max-connections {tasks}"
)
QUIESCE = Harness(
    "`quiesce run`",
    "quiesce run tasks.jsonl --agent benchmarks.comparison.evaluation_agent:run --model {url} "
    "--out out --concurrency {tasks}",
    _quiesce_rewards,
)
HARNESSES = (
    QUIESCE,
    Harness("inspect_ai, defaults", _INSPECT, _inspect_rewards),
    Harness(
        "inspect_ai, `--checkpoint=turn:1`", f"{_INSPECT} --checkpoint=turn:1", _inspect_rewards
    ),
)


def restic() -> str | None:
    """Return the program that inspect_ai's checkpoints need, if it is installed."""
    return shutil.which("restic", path=BIN) or shutil.which("restic")


async def evaluations(evaluation: Evaluation) -> list[Row]:
    """Return a row for each harness without a kill, and one with. They run one at a time."""
    return [
        await _run(harness, evaluation, is_killed)
        for harness in HARNESSES
        for is_killed in (False, True)
    ]


async def _run(harness: Harness, evaluation: Evaluation, is_killed: bool) -> Row:
    model = Reader(evaluation)
    calls = evaluation.tasks * evaluation.turns
    with temporary_folder() as folder:
        _prepare(folder, evaluation)
        async with serving(model, 0) as url:
            command = harness.command.format(url=f"{url}/v1", tasks=evaluation.tasks).split()
            cpu_s = _children_cpu_s()
            begun_s = time.monotonic()
            if is_killed:
                await _attempt(command, folder, url, lambda: len(model.calls_s) > KILLED_AT * calls)
            memory_mb = await _attempt(command, folder, url, lambda: False)
            row = {
                "contender": harness.name,
                "killed": is_killed,
                "time_s": time.monotonic() - begun_s,
                "start_s": model.calls_s[0] - begun_s,
                "tokens": model.tokens,
                "needed_tokens": calls * GENERATED_TOKENS,
            }
        if not is_killed:  # The CPU time of killed processes would not be counted.
            row["cpu_s"] = _children_cpu_s() - cpu_s
            row["memory_mb"] = memory_mb
            row["disk_mb"] = sum(file_sizes(folder / "out").values()) / 1e6
        rewards = await asyncio.to_thread(harness.rewards, folder / "out")
    if rewards != [1.0] * evaluation.tasks:
        raise RuntimeError(f"Every reward should be 1, but {harness.name} has {rewards}.")
    return row


def _prepare(folder: Path, evaluation: Evaluation) -> None:
    """Write the tasks, and put restic where inspect_ai would download it to."""
    from inspect_ai.util._restic.resolver import _current_platform, cache_path

    (folder / "tasks.jsonl").write_text(evaluation.dataset())
    shutil.copy(Path(__file__).with_name("evaluation_task.py"), folder)
    cache = folder / ".cache" / "inspect_ai" / "bin"
    cache.mkdir(parents=True)
    (cache / cache_path(_current_platform()).name).symlink_to(restic())


async def _attempt(
    command: Sequence[str], folder: Path, url: str, should_kill: Callable[[], bool]
) -> float:
    """Run the command until it ends or is to be killed, and return its peak memory in MB."""
    variables = {
        "PATH": f"{BIN}:{os.environ['PATH']}",
        "PYTHONPATH": str(REPOSITORY),
        "HOME": str(folder),
        "TMPDIR": str(folder),
        "OPENAI_API_KEY": "unused",
        "SCRIPTED_API_KEY": "unused",
        "SCRIPTED_BASE_URL": f"{url}/v1",
    }
    log = folder / "log"
    with log.open("w") as out:
        process = subprocess.Popen(  # noqa: ASYNC220  it returns at once
            command,
            cwd=folder,
            env=variables | NO_TELEMETRY,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
        )
    tree = ProcessTree(process.pid)
    memory_mb = 0.0
    try:
        while process.poll() is None and not should_kill():
            memory_mb = max(memory_mb, tree.memory_mb()[0])
            await asyncio.sleep(POLL_S)
    finally:
        if (status := process.poll()) is None:
            kill(tree.pids())
            process.wait()
    if status:
        raise RuntimeError(f"`{' '.join(command)}` exited with {status}:\n{log.read_text()}")
    return memory_mb


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
