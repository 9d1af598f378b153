"""Runs each environment in examples/environments as a process, as a user would, with an agent loop.
At every turn a snapshot is saved, all processes are killed, and new processes continue."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from attrs import frozen

from quiesce.demo.processes import ProcessGroup, free_ports
from quiesce.participants.gym.protocol import wire
from quiesce.testing import check_loop, check_sessions
from tests import gym_protocol as protocol

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(240)]

EXAMPLES = Path(__file__).parents[2] / "examples" / "environments"
START_S, REACH_S = 60.0, 60.0
NEVER = 1000  # The number of a model call that is never reached.


@frozen
class Case:
    """An environment's module name, its loop in loops.py, a task, and the model's replies."""

    name: str
    loop: str
    task: dict[str, Any]
    answers: list[str]


CASES = [
    Case("lake", "walk", {"seed": 7}, ["1"] * 3 + ["2"]),
    Case(
        "database",
        "query",
        {"question": "Which tea do we have?"},
        ["CREATE TABLE tea AS SELECT 'green' AS name", "SELEKT", "SELECT * FROM tea", "done"],
    ),
    Case(
        "mail",
        "write",
        {"wish": "Invite Ada and Bo."},
        ['{"to": "Ada", "text": "Come!"}', "yes", '{"to": "Bo", "text": "Come!"}', "yes", "done"],
    ),
]


class Gym(protocol.Protocol):
    """The servers of one attempt, in two processes, and a protocol client for them."""

    def __init__(self, case: Case, folder: Path) -> None:
        self.case, self.root = case, folder / "snapshots"
        self.root.mkdir(parents=True)
        self.ports = free_ports(2)
        self.processes, self.outbox = ProcessGroup(folder), folder / "outbox.txt"
        gym, environment = (f"http://127.0.0.1:{port}" for port in self.ports)
        self.urls = {"policy": f"{gym}/policy", "agent": f"{gym}/agent", case.name: environment}
        self.resources = self.servers = dict.fromkeys(self.urls)
        self.resources = {case.name: None}  # type: ignore[dict-item]  # they are elsewhere

    @contextlib.asynccontextmanager
    async def life(self, hold_from: int) -> AsyncIterator[None]:
        """Start the processes, and kill them with SIGKILL when the block ends."""
        gym, port = map(str, self.ports)
        case, url = self.case, self.urls[self.case.name]
        loop = [case.loop, json.dumps(case.answers), str(hold_from), f"{case.name}={url}", gym]
        env = {"PYTHONPATH": f"{EXAMPLES}", "QUIESCE_TOKEN": protocol.TOKEN}
        env["OUTBOX"] = str(self.outbox)
        self.processes.start(case.name, case.name, str(self.root), port, env=env)
        self.processes.start("gym", "tests.environments.gym", str(self.root), *loop, env=env)
        headers = {"authorization": f"Bearer {protocol.TOKEN}"}
        try:
            async with contextlib.AsyncExitStack() as stack:
                self.clients = {
                    name: await stack.enter_async_context(
                        httpx.AsyncClient(base_url=url, headers=headers, timeout=None)
                    )
                    for name, url in self.urls.items()
                }
                async with asyncio.timeout(START_S):
                    for client in self.clients.values():
                        await listening(client)
                yield
        finally:
            self.processes.kill()

    async def reached(self, running: asyncio.Task[Any]) -> bool:
        """Return True once the model withholds a reply, or False if the loop ends first."""
        url = self.urls["agent"].replace("/agent", "/reached")
        asked = asyncio.create_task(self.clients["agent"].get(url))
        async with asyncio.timeout(REACH_S):
            await asyncio.wait({running, asked}, return_when=asyncio.FIRST_COMPLETED)
        asked.cancel()
        return not running.done()


async def listening(client: httpx.AsyncClient) -> None:
    while True:
        with contextlib.suppress(httpx.ConnectError):
            await client.get(wire.CAPABILITIES)
            return
        await asyncio.sleep(0.05)


async def killed_at_every_turn(gym: Gym, task: dict[str, Any]) -> tuple[wire.RunReply, int]:
    """Return the last attempt's reply and the number of attempts before it."""
    request: dict[str, Any] = {"expect": "fresh"}
    saved: tuple[str, dict[str, wire.Report]] | None = None
    for life in range(NEVER):
        async with gym.life(hold_from=life + 1):
            if saved:
                by = protocol.fence(1, life + 1)
                await gym.stage(by, *saved)
                await gym.release(by)
            running = gym.start(**request, attempt_index=life, incarnation=life + 1, task=task)
            if not await gym.reached(running):
                return protocol.reply_of(await running), life
            saved = await gym.save(protocol.fence(2, life + 1), drain="none")
        await asyncio.gather(running, return_exceptions=True)
        [line] = saved[1]["agent"].continuations
        call = line.last_committed_model_call_id
        request = {"expect": "continuation", "expect_call": call, "lineage": 0}
    raise AssertionError("it has no end")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_rollout_killed_at_every_turn_has_the_same_result(case: Case, tmp_path: Path) -> None:
    async def main() -> None:
        whole, killed = Gym(case, tmp_path / "whole"), Gym(case, tmp_path / "killed")
        async with whole.life(NEVER):
            expected = await whole.run(task=case.task)
        reply, lives = await killed_at_every_turn(killed, case.task)
        assert (reply.result, reply.error) == (expected.result, None)
        assert lives == reply.turns == expected.turns > 2
        assert reply.replayed == reply.turns - 1
        if case.name == "mail":  # Each external side effect must happen exactly once.
            assert expected.result == ["Ada", "Bo"]
            assert killed.outbox.read_text() == whole.outbox.read_text()
            assert len(killed.outbox.read_text().splitlines()) == 2

    asyncio.run(main())


async def walks(http: httpx.AsyncClient) -> None:
    await http.post("/reset", json={"seed": 7})
    for action in (1, 2):
        await http.post("/step", json={"action": action})


async def queries(http: httpx.AsyncClient) -> None:
    # The first query leaves the database empty.
    blob = await http.post("/run", json={"sql": "SELECT x'00ff', 1e999"})
    assert blob.json() == {"rows": [["00ff", float("inf")]]}
    for sql in ("CREATE TABLE tea (name)", "INSERT INTO tea VALUES (1)", "SELECT * FROM tea"):
        await http.post("/run", json={"sql": sql})


async def writes(http: httpx.AsyncClient) -> None:
    from mcp import Client
    from mcp.client.streamable_http import streamable_http_client
    from mcp.types import ElicitResult

    async def agree(*_: Any) -> ElicitResult:
        return ElicitResult(action="accept", content={"yes": True})

    transport = streamable_http_client("http://mail/mcp", http_client=http)
    async with Client(transport, elicitation_callback=agree) as mail:
        await mail.call_tool("send", {"to": "Ada", "text": "Come!"})
        assert (await mail.call_tool("recipients")).structured_content == {"result": ["Ada"]}


@pytest.mark.parametrize(
    ("name", "play"), [("lake", walks), ("database", queries), ("mail", writes)]
)
def test_sessions_survive(
    name: str, play: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("OUTBOX", str(tmp_path / "outbox.txt"))
    check_sessions(getattr(importlib.import_module(name), name), play)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_a_loop_and_its_environment_continue_at_every_turn(
    case: Case, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is how an author would test a loop and its environment together."""
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.setenv("OUTBOX", str(tmp_path / "outbox.txt"))
    make = getattr(importlib.import_module(case.name), case.name)
    loop = getattr(importlib.import_module("loops"), case.loop)
    check_loop(loop, case.task, model=case.answers, servers=[make])


def test_a_lake_is_freed_when_its_episode_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(EXAMPLES)
    lake = importlib.import_module("lake")
    lake.reset(7, "finished")
    while not lake.step(1, "finished")["done"]:
        pass
    assert "finished" not in lake.lakes


def test_every_example_is_covered() -> None:
    assert {path.stem for path in EXAMPLES.glob("*.py")} == {case.name for case in CASES} | {
        "loops"
    }
