"""Waiting runs cause little garbage collection, and ended runs are freed."""

from __future__ import annotations

import asyncio
import gc
import itertools
import sys
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from quiesce.checks import virtual_time
from quiesce.fsm.running import gc_control
from quiesce.participants.gym.protocol import wire
from quiesce.replay import collector, scheduler
from quiesce.replay.context import CURRENT
from quiesce.servers.agent.server import AgentServer
from quiesce.storage.journal.journal import Entry, Event, Journal
from quiesce.storage.journal.records import decode_journal, encode_journal
from quiesce.util.reply import Reply

MANY = 8
USUAL = gc.get_threshold()
Turn = Callable[[httpx.AsyncClient], Awaitable[Any]]


@pytest.fixture(autouse=True, scope="module")
def small_heap() -> Iterator[None]:
    """These tests collect often, and need not scan the objects of all other tests."""
    gc.freeze()
    yield
    gc.unfreeze()


@pytest.fixture(autouse=True)
def few_are_many(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Lower the run limits. Memory growth triggers no collection unless a test lowers its limit."""
    for holder in list(gc_control._deferring):  # Other tests discard servers that are still held.
        gc_control.resume_collections(holder)
    monkeypatch.setattr(scheduler, "GC_SCHEDULER", collector.GcScheduler())
    limits = {"MIN_LIVE_RUNS": MANY, "CHECK_EVERY": MANY}
    limits |= {"RUN_BLOCKS": 1 << 40, "RUN_BYTES": 1 << 50}
    for name, value in limits.items():
        monkeypatch.setattr(collector, name, value)
    yield
    gc.enable()


class Cycle:
    def __init__(self, load: Any = None) -> None:
        self.itself, self.load = self, load


async def ask(http: httpx.AsyncClient) -> httpx.Response:
    return await http.post("http://policy/v1/chat/completions", json={})


class Agents:
    """An agent server whose model takes one second to respond.

    A rollout keeps the value that `turn` returned until its next turn ends, as a real loop keeps
    a reply.
    """

    def __init__(self, root: Path, turn: Turn = ask, content_type: str = "text/plain") -> None:
        self._turn, self._content_type = turn, content_type
        self._names = (f"p{number}_g0" for number in itertools.count())
        self.made = weakref.WeakSet[Any]()  # The values that turns have returned.
        self.journals = weakref.WeakSet[Journal]()
        inner = httpx.MockTransport(self._model)
        servers = {"policy": "http://policy"}
        self.server = AgentServer("agent", self._loop, servers, root, None, inner=inner)

    async def _model(self, _: httpx.Request) -> httpx.Response:
        await asyncio.sleep(1)
        return httpx.Response(200, headers={"content-type": self._content_type}, text="data: 1\n\n")

    async def _loop(self, task: dict[str, Any], http: httpx.AsyncClient) -> None:
        self.journals.add(CURRENT.get().journal)
        for _ in range(task["turns"]):
            last = await self._turn(http)
            self.made.add(last)

    async def play(self, rollouts: int, turns: int) -> None:
        """Play the rollouts to completion."""
        requests = [
            wire.RunRequest(
                rollout_id=name, attempt_index=0, incarnation=1, lineage=0,
                expect="fresh", task={"turns": turns},
            )
            for name in itertools.islice(self._names, rollouts)
        ]  # fmt: skip
        replies = await asyncio.gather(*map(self.server.run, requests))
        assert {reply.error for reply in replies} == {None}

    @asynccontextmanager
    async def playing(self, rollouts: int) -> AsyncIterator[None]:
        """Play rollouts in the background. In the block, whole-second sleeps end mid-turn."""
        task = asyncio.create_task(self.play(rollouts, 1000))
        await asyncio.sleep(1.5)
        yield
        task.cancel()


def leaving(load: Callable[[], Any] = list) -> Turn:
    """Return a turn function that leaves a reference cycle in the old generation each time."""

    async def turn(http: httpx.AsyncClient) -> Cycle:
        cycle = Cycle(load())
        gc.collect(1)
        await ask(http)
        return cycle

    return turn


def full_collections() -> int:
    return gc.get_stats()[2]["collections"]


def test_many_runs_that_only_take_turns_cause_no_full_collection(tmp_path: Path) -> None:
    async def main() -> None:
        agents = Agents(tmp_path)
        async with agents.playing(MANY - 1):
            assert gc.get_threshold() == USUAL
            async with agents.playing(1):
                before = full_collections()
                await asyncio.sleep(10)
                assert full_collections() == before
                assert gc.get_threshold()[:2] == USUAL[:2]
                assert gc.get_threshold()[2] > 1_000_000

    virtual_time.run(main())
    assert gc.get_threshold() == USUAL


def test_cycles_of_ended_runs_do_not_pile_up(tmp_path: Path) -> None:
    async def main() -> None:
        staying, passing = Agents(tmp_path), Agents(tmp_path, leaving())
        async with staying.playing(MANY):
            left, before = [], full_collections()
            for _ in range(12):
                await passing.play(MANY, turns=1)
                await asyncio.sleep(1)
                left.append(len(passing.made))
            assert left == [MANY, 2 * MANY, 3 * MANY, 0] * 3
            assert full_collections() == before + 3

    virtual_time.run(main())


def small_objects() -> Any:
    return [str(number) for number in range(100, 5100)]


def buffers() -> Any:
    return [bytes([number]) * (1 << 16) for number in range(16)]


@pytest.mark.parametrize(
    ("load", "limit", "of_four_turns"),
    [(small_objects, "RUN_BLOCKS", 20_000), (buffers, "RUN_BYTES", 4 << 20)],
)
def test_cycles_of_runs_that_never_end_do_not_pile_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, load: Any, limit: str, of_four_turns: int
) -> None:
    monkeypatch.setattr(collector, "GROWTH", 1)  # Otherwise the test's own heap sets the limit.
    monkeypatch.setattr(collector, limit, of_four_turns)

    async def main() -> None:
        agents = Agents(tmp_path, leaving(load))
        async with agents.playing(MANY):
            before = full_collections()
            for _ in range(24):
                await asyncio.sleep(1)
                assert len(agents.made) <= 8 * MANY
            assert full_collections() <= before + 8

    virtual_time.run(main())


@pytest.mark.parametrize("reason", ["a save", "switched off"])
def test_a_due_collection_is_deferred_during_a_save_or_while_gc_is_disabled(
    tmp_path: Path, reason: str
) -> None:
    async def main() -> None:
        staying, passing, save = Agents(tmp_path), Agents(tmp_path, leaving()), Cycle()
        async with staying.playing(MANY):
            if reason == "a save":
                gc_control.defer_collections(save)
            else:
                gc.disable()
            await passing.play(5 * MANY, turns=1)
            await asyncio.sleep(2)
            assert len(passing.made) == 5 * MANY
            gc_control.resume_collections(save)
            gc.enable()
            await asyncio.sleep(2)
            assert not passing.made

    virtual_time.run(main())


async def streamed(http: httpx.AsyncClient) -> httpx.Response:
    async with http.stream("POST", "http://policy/v1/chat/completions", json={}) as response:
        assert [line async for line in response.aiter_lines()] == ["data: 1", ""]
    assert response.elapsed.total_seconds() > 0
    return response


async def with_its_own_client(_: httpx.AsyncClient) -> httpx.Response:
    async with httpx.AsyncClient(verify=False) as http, asyncio.timeout(60):
        return await ask(http)


@pytest.mark.parametrize(
    ("turn", "content_type"),
    [(ask, "text/plain"), (streamed, "text/event-stream"), (with_its_own_client, "text/plain")],
)
def test_a_finished_run_is_freed_without_the_collector(
    tmp_path: Path, turn: Turn, content_type: str
) -> None:
    async def main() -> None:
        agents = Agents(tmp_path, turn, content_type)
        gc.disable()
        playing = asyncio.create_task(agents.play(2, turns=3))
        await asyncio.sleep(2.5)
        assert (len(agents.journals), len(agents.made)) == (2, 2)
        await playing
        await asyncio.sleep(1)
        assert (len(agents.journals), len(agents.made)) == (0, 0)

    virtual_time.run(main())


def test_a_task_that_a_finished_run_left_behind_can_use_threads_and_timers(tmp_path: Path) -> None:
    left = list[asyncio.Task[int]]()

    async def later() -> int:
        await asyncio.sleep(5)
        return await asyncio.to_thread(int, "7")

    async def turn(_: httpx.AsyncClient) -> Any:
        left.append(asyncio.create_task(later()))
        return left[0]

    async def main() -> None:
        await Agents(tmp_path, turn).play(1, turns=1)
        assert await left[0] == 7

    virtual_time.run(main())


def tracked() -> int:
    for _ in range(2):  # Each collection untracks one level of nested tuples.
        gc.collect()
    return len(gc.get_objects())


def test_a_run_has_few_tracked_objects_and_a_turn_adds_none(tmp_path: Path) -> None:
    rollouts, turns = 50, 4

    async def main() -> None:
        agents = Agents(tmp_path)
        await agents.play(1, turns=1)  # Warm up imports and caches.
        before = tracked()
        async with agents.playing(rollouts):
            begun = tracked()
            await asyncio.sleep(turns)
            # From 3.14 on, Python also tracks dicts that hold only plain values.
            assert (begun - before) / rollouts < (325 if sys.version_info < (3, 14) else 408)
            assert (tracked() - begun) / rollouts / turns < 0.5

    virtual_time.run(main())


def test_a_restored_journal_has_no_tracked_records(tmp_path: Path) -> None:
    async def main() -> Any:
        agents = Agents(tmp_path)
        async with agents.playing(1):
            return encode_journal(next(iter(agents.journals)).record())

    record = Journal(decode_journal(virtual_time.run(main()))).record()
    records = [*record.entries, record.entries[0].outcome, *record.events]
    assert set(map(type, records)) == {Entry, Reply, Event}
    assert not any(map(gc.is_tracked, records))
