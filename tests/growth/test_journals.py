"""The bytes that a save writes for a rollout depend on its new turns, not on its total length."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import pytest
from starlette.requests import Request

from quiesce.participants.gym.protocol import wire
from quiesce.storage.disk import durable
from tests.gym_world import TIMED, GymHarness, fence, until
from tests.harness.model import MockModel

TURN_BYTES = 20_000
SAVES = 10  # Average over this many saves, because some of them rewrite a segment.
SHORT, LONG = 20, 200
REPLAYED = {"codec": None, "mode": "replay"}


async def talk(task: dict[str, Any], http: Any) -> Any:
    """In each turn, call the model, then send `task["tells"]` bytes to the tool if that is set."""
    heard = 0
    for turn in range(task["turns"]):
        message = {"role": "user", "content": f"turn {turn}"}
        reply = await http.post("http://policy/v1/chat/completions", json={"messages": [message]})
        heard += len(reply.text)
        if task["tells"]:
            body = {"n": 1, "told": "y" * task["tells"]}
            heard += (await http.post("http://tools/add", json=body)).json()["count"]
    return heard


class GrowingRollout:
    """One rollout that is saved as it runs, by servers that do not rewrite even small parts."""

    def __init__(self, root: Path, said: str, **tools: Any) -> None:
        self.saved = 0
        self.calls = 0
        self.turns = asyncio.Semaphore(0)  # The model replies once for each release.

        async def wait_for_turn(_: Request) -> None:
            self.calls += 1
            await self.turns.acquire()

        def reply(_: object) -> dict[str, object]:
            # A journal stores repeated text only once.
            return {"message": {"content": Random(self.calls).randbytes(len(said) // 2).hex()}}

        model = MockModel(reply, wait_for_turn)
        self.world = GymHarness(root, talk, upstream=model, **tools)
        for server in self.world.servers.values():
            server.gate._writer._small_bytes = 0

    async def play_to(self, turn: int) -> None:
        """Run the rollout until it waits in the model call after `turn`."""
        for _ in range(turn + 1 - self.calls):
            self.turns.release()
        await until(lambda: self.calls > turn)

    async def save(self) -> tuple[str, dict[str, wire.Report]]:
        self.saved += 1
        ahead = wire.Precopy(fence=fence(0), **TIMED)
        told = await self.world.ask("agent", "precopy", ahead)
        await self.world.ask("resource", "precopy", ahead)
        ahead = wire.Precopy(fence=fence(0), continuations=told.continuations, **TIMED)
        await self.world.ask("policy", "precopy", ahead)
        snapshot, reports = await self.world.save(fence(self.saved), drain="none")
        await self.world.release(fence(self.saved))
        return snapshot, reports


@pytest.fixture
def written(monkeypatch) -> list[int]:
    """Return a list that records the size of each write to the disk."""
    sizes, write_all = list[int](), durable.write_all

    def noted(fd: int, data: Any, path: Any) -> None:
        sizes.append(len(data))
        write_all(fd, data, path)

    monkeypatch.setattr(durable, "write_all", noted)
    return sizes


@pytest.mark.parametrize(
    ("said", "tells", "tools"),
    [("x" * TURN_BYTES, 0, {}), ("", TURN_BYTES, REPLAYED)],
    ids=["journal", "session"],
)
async def test_a_late_turn_is_saved_in_as_few_bytes_as_an_early_one(
    tmp_path, written, said, tells, tools
):
    job = GrowingRollout(tmp_path, said, **tools)
    job.world.start(task={"turns": 2 * LONG, "tells": tells})
    bytes_each = []
    for after in (SHORT, LONG):
        await job.play_to(after)
        await job.save()
        written.clear()
        for turn in range(after + 1, after + 1 + SAVES):
            await job.play_to(turn)
            await job.save()
        bytes_each.append(sum(written) / SAVES)
    early, late = bytes_each
    assert late < 1.5 * early
    assert late < 4 * TURN_BYTES


@pytest.mark.parametrize("tools", [{}, REPLAYED], ids=["codec", "replay"])
async def test_a_rollout_saved_in_increments_resumes_with_the_same_result(tmp_path, tools):
    said, task = "x" * 5000, {"turns": SHORT, "tells": 5000}
    job = GrowingRollout(tmp_path, said, **tools)
    whole = job.world.start(task=task)
    for turn in range(3, SHORT, 3):
        await job.play_to(turn)
        snapshot, reports = await job.save()
    logs = (tmp_path / snapshot).glob("gym/agent/*/*.log")
    assert any('"part"' in log.read_text() for log in logs)
    for _ in range(SHORT):
        job.turns.release()
    result = (await whole).json()["result"]

    again, by = GrowingRollout(tmp_path, said, **tools), fence(1, incarnation=2)
    await again.world.stage(by, snapshot, reports)
    await again.world.release(by)
    for _ in range(SHORT):
        again.turns.release()
    [line] = reports["agent"].continuations
    reply = await again.world.run(
        task=task,
        attempt_index=1,
        incarnation=2,
        expect="continuation",
        expect_call=line.last_committed_model_call_id,
    )
    assert (reply.result, reply.error) == (result, None)
    assert again.calls < 4  # The other replies came from the journal.
