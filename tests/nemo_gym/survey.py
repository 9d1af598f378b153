"""Which stock resources servers of NeMo Gym can be restored, and how.

Writes docs/parts/nemo-gym-servers.md:

    python -m tests.nemo_gym.survey [NAME...]

Each server plays rollouts that the package has recorded. Before each request, the session is
restored into a new process. Every response must match that of a run without restores.
"""

from __future__ import annotations

import asyncio
import importlib.metadata
import itertools
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
from attrs import asdict

from quiesce.checks.forks import CheckFailed
from quiesce.checks.session_check import _Check
from quiesce.checks.session_check.processes import ServerForks
from quiesce.checks.session_check.rollout import ComparingTransport
from quiesce.integrations.nemo_gym.inventory import DICTIONARIES, REPLAYED
from quiesce.models.apis import responses
from quiesce.models.apis.api import Generation
from tests.nemo_gym.stock import CASE, KEPT, RAISED, folder_of, make
from tests.nemo_gym.survey_page import GIVEN_UP, NOT_HERE, Found, record

STATE = Path(sys.prefix) / "survey.json"
ROLLOUTS, MAX_CALLS, LIMIT_S = 1, 6, 120.0
# The ways to save sessions, in the order in which they are tried, each with its result label.
WAYS: tuple[tuple[Any, str], ...] = (
    ((), "keeps nothing"),
    (DICTIONARIES, "dictionaries"),
    ("replay", "made again"),
)


# A stand-in policy response, for servers that ship tasks but no recorded rollouts.
ANSWER = responses.reply(Generation(1, "policy", "The answer is \\boxed{1}."))
TOO_SLOW = "does not answer within"  # The machine may be slow, so the next survey tries again.
NO_ROUTE = '{"detail":"Not Found"}'
IN_SANDBOXES = """
    deepswe denovo_swe job_bench litmus_agent scale_swe swe_next swe_rebench swebench swebench_pro
    swemer_oml swemer_v1 swemer_v2 terminal_bench_2_1 terminal_bench_4 workspace_bench
"""
ONLINE = """
    arena bigcodebench bird_sql finance_agent_v2 iheval image_tools instruction_following
    legal_agent_bench newton_bench rolemrc vlm_eval_kit
"""
# These results come from reading the code, because a rollout could not settle the question, would
# take minutes, or would contact other hosts.
READ = {
    **dict.fromkeys(IN_SANDBOXES.split(), (NOT_HERE, "keeps sessions in a provider's sandboxes")),
    **dict.fromkeys(ONLINE.split(), (NOT_HERE, "uses the network")),
    "aviary": (NOT_HERE, "needs a Hugging Face dataset"),
    "browsecomp_advanced_harness": ("dictionaries", ""),  # They hold searches; none is recorded.
    "code_gen": (NOT_HERE, "needs a Ray cluster"),
    "competitive_coding_challenges": (NOT_HERE, "needs 27 GB of test cases"),
    "critpt": (NOT_HERE, "needs the network and an Artificial Analysis key"),
    "cvdp": (NOT_HERE, "needs Apptainer and task images"),
    "ether0": (NOT_HERE, "needs the network: its setup clones ether0"),
    "evalplus": (NOT_HERE, "needs a Ray cluster"),
    "finance_sec_search": (NOT_HERE, "needs the network"),
    "gdpval": (NOT_HERE, "needs a running judge model"),
    "genrm_compare": (GIVEN_UP, "`POST /verify` waits for the other rollouts of its prompt"),
    "google_search": ("keeps nothing", ""),
    "ifbench": (NOT_HERE, "needs the network: its setup clones IFBench"),
    "interactive_browser": (NOT_HERE, "needs a browser"),
    "longmt_eval": (NOT_HERE, "needs a Ray cluster and its models"),
    "nemo_user_sim": (NOT_HERE, "its episodes are run by an environment server"),
    "openair_congestion": (GIVEN_UP, "its backend keeps episodes under its own ids"),
    "osworld": (NOT_HERE, "needs virtual machines"),
    "scicode": (NOT_HERE, "needs SciCode's `test_data.h5` and a Ray cluster"),
    "speed_bench": (NOT_HERE, "needs the `/metrics` of a real vLLM or SGLang"),
    "spider2_lite": (NOT_HERE, "needs the network: its setup loads the databases"),
    "swerl_gen": (NOT_HERE, "needs Singularity and task images"),
    "tales": (NOT_HERE, "needs the package `tales`"),
    "tavily_search": ("dictionaries", ""),
    "verifif": (NOT_HERE, "needs a running judge model"),
    "vibench": (NOT_HERE, "needs containers and a browser"),
    "wmt_translation": ("keeps nothing", ""),  # In 0.7 it downloads a tokenizer.
    "xstest": (NOT_HERE, "needs a running judge model"),
}


class Recorded:
    """The package's recorded rollouts for one server, played back as requests in their order."""

    def __init__(self, name: str) -> None:
        data = folder_of(name) / "data"
        tasks = _lines(data / "example.jsonl")
        played = _lines(data / "example_rollouts.jsonl")[:ROLLOUTS] or [{"response": ANSWER}]
        self.rows = [_asked(rollout, tasks) for rollout in played]
        self.asked, self.good = 0, 0
        self.absent: set[str] = set()  # The server does not have these routes.

    async def play(self, http: httpx.AsyncClient) -> None:
        self.asked = self.good = 0
        for row in self.rows:
            http.cookies.clear()
            over = False
            for path, body in _requests(row):
                # The episode may end earlier now than it did in the recording.
                if path in self.absent or (over and path == "/step"):
                    continue
                reply = await http.post(path, json=body)
                if reply.text == NO_ROUTE:
                    self.absent.add(path)
                self.asked += 1
                self.good += reply.is_success
                over = over or (path == "/step" and _is_end(reply))


def _lines(path: Path) -> list[Any]:
    """Read a JSONL file, skipping the placeholder lines that some files contain."""
    lines = path.read_text(encoding="utf-8").splitlines()
    return [json.loads(line) for line in lines if line.startswith("{")]


def _asked(rollout: dict[str, Any], tasks: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the row that an agent would send for this rollout.

    Result fields are dropped. Task fields are filled in, because some recordings lack them.
    """
    prompt = rollout.get("responses_create_params", {}).get("input")
    same = (task for task in tasks if task["responses_create_params"].get("input") == prompt)
    task = next(same, tasks[0])
    return {**task, **{k: v for k, v in rollout.items() if k in (*task, "response")}}


def _requests(row: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the requests of both server APIs; a 404 from the unused one is a valid response.

    A server has either /seed_session and /verify, or /reset and /step.
    """
    output = row.get("response", {}).get("output", [])
    yield "/seed_session", row
    yield "/reset", row
    calls = (item for item in output if item.get("type") == "function_call")
    for call in itertools.islice(calls, MAX_CALLS):
        yield f"/{call['name']}", _arguments(call)
    for item in [item for item in output if item.get("type") == "message"][:MAX_CALLS]:
        yield "/step", {**row, "response": {**row["response"], "output": [item]}}
    yield "/verify", row


def _is_end(reply: httpx.Response) -> bool:
    step = reply.json() if reply.is_success and reply.text.startswith("{") else {}
    return bool(step.get("terminated") or step.get("truncated"))


def _arguments(call: dict[str, Any]) -> Any:
    try:
        return json.loads(call["arguments"])
    except ValueError:
        return {}


def look(name: str, lives: ServerForks, folder: Path) -> Found:
    """Find the first way of saving sessions that gives the same responses as without a crash."""
    if name in READ:
        how, why = READ[name]
        return Found(name, how, 0, why)
    recorded = Recorded(name)
    if problem := _tried(lives, folder, name, "restart_only", lambda: _once(lives, recorded)):
        raised = folder / RAISED
        if TOO_SLOW in problem:
            return Found(name)
        return Found(name, NOT_HERE, 0, raised.read_text() if raised.exists() else problem)
    if not recorded.good:
        return Found(name, NOT_HERE, 0, f"none of {recorded.asked} recorded requests fits")
    if keeps := (folder / KEPT).exists():
        print(name, "keeps", (folder / KEPT).read_text())
    # Existing snapshots store the REPLAYED servers as requests, which no other way could read.
    for sessions, how in WAYS[-1 if name in REPLAYED.split() else keeps :]:
        problem = _tried(lives, folder, name, sessions, _Check(lives, recorded.play).check)
        if not problem:
            return Found(name, how, recorded.good)
        if TOO_SLOW in problem:
            return Found(name)
    return Found(name, GIVEN_UP, recorded.good, problem)


def _tried(
    lives: ServerForks, folder: Path, name: str, sessions: Any, work: Callable[[], None]
) -> str:
    """Run `work` and return a description of its failure, or "" if it succeeded."""
    for told in (RAISED, KEPT):
        (folder / told).unlink(missing_ok=True)
    (folder / CASE).write_text(json.dumps({"name": name, "sessions": sessions}))
    try:
        work()
    except Exception as problem:  # noqa: BLE001  # One server's error must not end the survey.
        return str(problem) if isinstance(problem, CheckFailed) else repr(problem)
    finally:
        lives.end_forks()
    return ""


def _once(lives: ServerForks, recorded: Recorded) -> None:
    """Play once without a crash, to check that the server works here at all.

    This also finds the missing routes, so that later runs start no new process for them.
    """
    life = lives.begin()
    asyncio.run(ComparingTransport(lambda: life).play(recorded.play))


def main() -> None:
    """Run the survey, continuing from where an earlier one stopped."""
    known = json.loads(STATE.read_text()) if STATE.exists() else {}
    known = {name: found for name, found in known.items() if found["how"] != Found(name).how}
    names = sorted(path.parent.name for path in folder_of("blackjack").parent.glob("*/app.py"))
    # Equal sessions need not have equal pickles, so compare only the responses.
    with tempfile.TemporaryDirectory() as folder, patch(f"{ServerForks.__module__}._state", bool):
        lives = ServerForks(make, Path(folder), LIMIT_S)
        for name in sys.argv[1:] or [name for name in names if name not in known]:
            known[name] = asdict(look(name, lives, Path(folder)))
            print(known[name], flush=True)
            STATE.write_text(json.dumps(known))
        lives.close()
    version = importlib.metadata.version("nemo-gym")
    found = [Found(**known.get(name, {"name": name})) for name in names]
    record(found, version)


if __name__ == "__main__":
    main()
