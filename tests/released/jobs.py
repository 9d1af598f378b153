"""Runs an archived job in a process of its own, and checks what it delivers and requests.

An archive has the user's code, the job's folder, and a `Recording`. Nothing here knows a stored
format, and the right results follow from the tasks and the model alone.
"""

from __future__ import annotations

import contextlib
import io
import json
import math
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

from attrs import asdict, field, frozen

from quiesce import cli
from quiesce.demo import local_ray
from quiesce.rollouts import read
from tests.docs.snippets import prints_as_said
from tests.fresh import REPOSITORY
from tests.jobs.model import served
from tests.jobs.support import descendants, wait_until_gone
from tests.released.model import PARTIAL_TOKENS, Model, logprob_of, reply_to, tokens_of

RECORDING = "recording.json"
OUTPUT = "output.txt"
README_PROGRAM = "train.py"
MODEL_URL = re.compile(r"http://127\.0\.0\.1:\d+/v1")
DETAILS = {"pair": [1, 2.5], "by_number": {"1": [None, True, "ü"]}}  # as JSON has them
LIMIT_S = 240.0  # This limit only catches hangs.


@frozen(kw_only=True)
class Recording:
    """How to continue a job, and what it had done when it was killed.

    Attributes:
        command: Python's arguments, in which `{model}` stands for the model's URL, and
            `{folder}` for the working folder.
        environment: The variables that the command needs.
        saved: The model calls that were saved, and so must not be repeated.
        held: The model calls that were in flight.
        sessions: The state of the service that survives the job.
        exit_code: That of the command, once it has finished the job.
        prints: For a program of the manual, the output that the manual promises.
        remaining: For such a program, the calls that an undisturbed run makes besides `saved`.
        rows: The rows of the finished rollouts by name, as the release itself read them back.
    """

    command: Sequence[str]
    environment: Mapping[str, str] = field(factory=dict)
    token_mode: bool = False
    saved: Sequence[list[str]] = ()
    held: Sequence[list[str]] = ()
    sessions: Mapping[str, int] = field(factory=dict)
    exit_code: int = 0
    prints: str = ""
    remaining: Sequence[list[str]] = ()
    rows: dict[str, Any] = field(factory=dict)

    @classmethod
    def read(cls, folder: Path) -> Recording:
        return cls(**json.loads((folder / RECORDING).read_text()))

    def write(self, folder: Path) -> None:
        (folder / RECORDING).write_text(json.dumps(asdict(self)))


@frozen
class RunningJob:
    folder: Path
    process: subprocess.Popen[bytes]

    def output(self) -> str:
        return (self.folder / OUTPUT).read_text()

    def wait_for(self, condition: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + LIMIT_S
        while not condition():
            assert self.process.poll() is None, self.output()
            assert time.monotonic() < deadline_s, self.output()
            time.sleep(0.05)

    def wait_until_held(self, model: Model, count: int) -> None:
        """Wait until this many rollouts have played all the turns that the model allows."""
        self.wait_for(lambda: sum(len(c) // 2 > model.max_turns for c in model.held) >= count)

    def save(self) -> None:
        self.process.send_signal(signal.SIGUSR1)
        self.wait_for((self.folder / "saved").exists)
        (self.folder / "saved").unlink()

    def finish(self, exit_code: int = 0) -> str:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(LIMIT_S)
        assert self.process.returncode == exit_code, self.output()
        return self.output()


@contextlib.contextmanager
def _new_queue() -> Iterator[str]:
    """Start an empty TransferQueue, and yield the address of its Ray cluster."""
    import ray

    from quiesce import transfer_queue

    with tempfile.TemporaryDirectory() as home, mock.patch.dict(os.environ):
        local_ray.start(Path(home))
        try:
            plane = transfer_queue.start(1, pack_training_rows=True)
            yield ray.get_runtime_context().gcs_address
            transfer_queue.stop(plane)
        finally:
            ray.shutdown()


@contextlib.contextmanager
def running(
    folder: Path,
    command: Sequence[str],
    model: Model,
    source: Path = REPOSITORY,
    **environment: str,
) -> Iterator[RunningJob]:
    """Run a job with the quiesce in `source`, and end all its processes with SIGKILL."""
    with (
        served(model.app) as address,
        served(model.app) as other_host,
        served(model.app) as service,
        _new_queue() if "transfer_queue" in command else contextlib.nullcontext("") as queue,
        (folder / OUTPUT).open("w") as output,
    ):
        url = f"{address}/v1"
        if (program := folder / README_PROGRAM).exists():
            program.write_text(MODEL_URL.sub(url, program.read_text()))
        words = [word.replace("{model}", url).replace("{folder}", str(folder)) for word in command]
        environment |= {
            "PYTHONPATH": str(source),
            "MODEL": url,
            "OTHER_HOST": f"{other_host}/v1",
            "SERVICE": f"{service}/v1",
            "QUEUE": queue,
        }
        process = subprocess.Popen(
            [sys.executable, *words],
            cwd=folder,
            env=os.environ | environment,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            yield RunningJob(folder, process)
        finally:
            pids = [process.pid, *descendants(process.pid)] if process.poll() is None else []
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()
            wait_until_gone(pids)


def read_lines(path: Path) -> list[Any]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def delivered(folder: Path) -> dict[str, Any]:
    """Return what the trainer has received or `quiesce run` has written, by rollout name."""
    [path] = filter(Path.exists, [folder / "results.jsonl", folder / "job" / "results.jsonl"])
    rollouts = read_lines(path)
    if path.parent != folder:
        rollouts = [
            row | {"result": json.loads(row["result"] or "null"), "row": row} for row in rollouts
        ]
    for rollout in rollouts:
        if error := rollout.get("error"):  # The agent raises what it would have returned.
            rollout["result"] = json.loads(error[error.index("{") : error.rindex("}") + 1])
    by_name = {rollout["result"]["texts"][0]: rollout for rollout in rollouts}
    assert len(by_name) == len(rollouts), "A rollout was delivered twice."
    return by_name


def finish_and_check(folder: Path, source: Path = REPOSITORY) -> str:
    """Continue a job to its end, check its results and its model calls, and return its output."""
    recording = Recording.read(folder)
    model = Model(token_mode=recording.token_mode)
    model.sessions.update(recording.sessions)
    has_step_log = (folder / "job" / "steps.jsonl").exists()
    with running(folder, recording.command, model, source, **recording.environment) as job:
        output = job.finish(recording.exit_code)
    print(output)
    if recording.prints:
        # A summary now has the line `redone` only if something was, and in another place.
        assert prints_as_said(output, re.sub(r"redone +\.\.\.", "", recording.prints))
        # Rollouts with equal hands make equal calls, so only the counts reveal a repetition.
        assert sorted(model.answered) == sorted(recording.remaining)
    else:
        check_results(folder, recording, model, has_step_log=has_step_log)
    return output


def check_results(folder: Path, recording: Recording, model: Model, *, has_step_log: bool) -> None:
    """Check that a finished job has each rollout once, with its tokens and its conversation."""
    rollouts = delivered(folder)
    _check_calls(recording, model.answered, rollouts)
    if (folder / "job").exists():
        _check_archive(folder / "job", rollouts)
    if has_step_log:
        _check_step_log(folder / "job", rollouts)
    marks = ["uncertain_turns_at", "uncertain_times_at", "uncertain_session_at"]
    doubtful = {row["group"] for row in recording.rows.values() if any(map(row.get, marks))}
    for name, row in recording.rows.items():
        # The groups of doubtful rows have started over, but with the same replies.
        columns = ("token_ids", "logprobs", "reward") if row.get("group") in doubtful else row
        assert [rollouts[name]["row"][it] for it in columns] == [row[it] for it in columns]
    assert not any(one.get("row", {}).get(mark) for one in rollouts.values() for mark in marks)
    for task in read_lines(folder / "tasks.jsonl"):
        for generation, turns in enumerate(task["turns"]):
            rollout = rollouts.pop(f"{task['name']}/{generation}")
            assert bool(rollout.get("error")) == (generation in task.get("fails", ()))
            _check_rollout(rollout, task, turns)
    assert not rollouts


def _check_calls(recording: Recording, answered: list[list[str]], rollouts: dict[str, Any]) -> None:
    saved_turns = {(call[0], len(call)) for call in recording.saved}
    repeated = [call for call in answered if (call[0], len(call)) in saved_turns]
    assert not repeated, "The model was asked for saved turns."
    conversations = [rollout["result"]["texts"] for rollout in rollouts.values()]
    prompts = {tuple(texts[:end]) for texts in conversations for end in range(1, len(texts), 2)}
    prompts |= {
        tuple(texts) for one in rollouts.values() for texts in one["result"].get("asides", ())
    }
    assert {tuple(call[:-1]) for call in (*recording.saved, *answered)} == prompts
    if recording.token_mode:
        for *texts, _ in recording.held:
            prefixes = [call[-1] for call in answered if call[:-1] == texts]
            assert prefixes == [reply_to(texts)[:PARTIAL_TOKENS]]


def _check_archive(root: Path, rollouts: dict[str, Any]) -> None:
    archived = {one.result["texts"][0]: one for one in read(root / "rollouts") if one.result}
    succeeded = {name: one for name, one in rollouts.items() if not one.get("error")}
    assert archived.keys() == succeeded.keys()
    for name, rollout in succeeded.items():
        assert archived[name].result["texts"] == rollout["result"]["texts"]
        assert archived[name].result["reward"] == rollout["reward"]
        assert archived[name].turns == len(rollout["result"]["texts"]) // 2


def _check_step_log(root: Path, rollouts: dict[str, Any]) -> None:
    with contextlib.redirect_stdout(io.StringIO()) as out:
        cli.main(["report", str(root), "--json", "--out", os.devnull])
    scores = {int(step["value"]): step["scores"][0] for step in json.loads(out.getvalue())["steps"]}
    assert scores.keys() == {one["step"] for one in rollouts.values()}
    for step, score in scores.items():
        played = [one for one in rollouts.values() if one["step"] == step]
        assert score["rollouts"] == len(played)
        if not any(one.get("error") for one in played):
            # A report scores first tries, so a failure counts although it was sampled again.
            rewards = [0 if one["row"].get("resampled") else one["reward"] for one in played]
            assert math.isclose(score["mean"], statistics.mean(rewards))


def _check_rollout(rollout: dict[str, Any], task: dict[str, Any], turns: int) -> None:
    texts = rollout["result"]["texts"]
    assert len(texts) == 1 + 2 * turns
    total = 0
    seeded = random.Random(task.get("seed"))
    for index in range(1, len(texts), 2):
        assert texts[index] == reply_to(texts[:index])
        total += int(texts[index][0])
        observed, *draws = texts[index + 1].split()
        assert observed == str(total)
        if task.get("sources") == "random":
            assert draws == [str(seeded.random())]
    assert rollout["reward"] == total or rollout.get("error")
    if "state" in task and not rollout.get("error"):
        assert rollout["result"]["details"] == DETAILS
    if task.get("sources") == "all":
        draws = [draw for text in texts[2::2] for draw in text.split()[1:7]]
        assert len(set(draws)) == len(draws), "A random generator has started again."
    if task.get("sources") == "constant":
        assert len({text.partition(" ")[2] for text in texts[2::2]}) == 1
    if "image" in task:
        assert json.loads(rollout["row"]["images"]) == [task["image"]]
    if "trajectory" in rollout:
        _check_trajectory(rollout["trajectory"], texts, rollout["step"])


def _check_trajectory(trajectory: dict[str, Any], texts: list[str], step: int) -> None:
    assert trajectory["prompt_ids"] == tokens_of(texts[:1])
    assert trajectory["completion_ids"] == tokens_of(texts[1:-1])[:-1]
    columns = [trajectory[key] for key in ("completion_ids", "logprobs", "policy_versions", "mask")]
    sampled = [values for *values, mask in zip(*columns, strict=True) if mask]
    assert bytes(token for token, _, _ in sampled).decode() == "".join(texts[1::2])
    for token, logprob, version in sampled:
        assert logprob == logprob_of(token, version)
        assert step - 2 <= version < step
