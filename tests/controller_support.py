"""A fake Gym for controller tests. It keeps runs in memory and advances them only on request."""

from __future__ import annotations

import asyncio
import copy
import json
import random
from collections.abc import Sequence
from typing import Any

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused, Unavailable
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.state import Found, Loaded
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.gym.protocol.placement import home
from quiesce.participants.gym.protocol.wire import (
    NO_CONTINUATION,
    STALE_ATTEMPT,
    ResultRef,
    RunReply,
    RunRequest,
    capture_key,
)
from tests.waiting import settle, until

SERVERS = ("agent/0", "agent/1")


@define
class FakeRun:
    """An agent server's state for one rollout."""

    server: str
    attempt_index: int
    calls: int = 0
    rows: list[str] = field(factory=list)
    result: dict[str, Any] | None = None
    waiting: list[asyncio.Future[None]] = field(factory=list)


class FakeGym:
    def __init__(self, plane: MemoryDataPlane, servers: Sequence[str] = SERVERS) -> None:
        self.plane, self.servers = plane, servers
        self.runs: dict[str, FakeRun] = {}
        self.acknowledged: list[ResultRef] = []
        self.retired: list[str] = []
        self.asked: list[RunRequest] = []
        self.failures: list[Exception] = []  # The next calls of run_rollout raise these.
        self.ack_failures: list[Exception] = []
        self.auto = False  # If true, runs finish automatically after two more turns.
        self.pace = 0  # The number of event loop iterations that an automatic turn takes.
        self._open = asyncio.Event()  # Automatic turns are paused while this is not set.
        self._open.set()
        self._under_way = 0

    # -- GymCalls ------------------------------------------------------------------------------

    async def agents(self) -> Sequence[str]:
        return self.servers

    async def run_rollout(self, server_name: str, request: RunRequest) -> RunReply:
        self.asked.append(request)
        if self.failures:
            raise self.failures.pop(0)
        run = self.accept(server_name, request)
        if self.auto and run.result is None:
            for _ in range(2):
                await settle(self.pace)
                await self._open.wait()
                await self.turn(request.rollout_id)
            self.end(request.rollout_id)
        if run.result is None:
            done = asyncio.get_running_loop().create_future()
            run.waiting.append(done)
            await done
        return self.reply(request)

    async def acknowledge(
        self, results: Sequence[ResultRef], timeout_s: float, incarnation: int
    ) -> None:
        if self.ack_failures:
            raise self.ack_failures.pop(0)
        self.acknowledged += results
        for result in results:
            self.runs.pop(result.rollout_id, None)

    async def retire(self, rollouts: Sequence[str], timeout_s: float, incarnation: int) -> None:
        self.retired += rollouts
        for name in rollouts:
            self.runs.pop(name, None)

    # -- what happens inside ---------------------------------------------------------------------

    def accept(self, server: str, request: RunRequest) -> FakeRun:
        run = self.runs.get(request.rollout_id)
        if request.expect == "fresh":
            if run is not None and run.attempt_index > request.attempt_index:
                raise Refused(STALE_ATTEMPT, request.rollout_id)
            if run is None or run.attempt_index < request.attempt_index:
                run = FakeRun(server, request.attempt_index)
        elif run is None or run.server != server:
            raise Refused(NO_CONTINUATION, request.rollout_id)
        elif request.expect == "continuation":
            assert run.result is not None or last_call(run) == request.expect_call
        else:
            assert run.result is not None
        run.attempt_index = request.attempt_index
        self.runs[request.rollout_id] = run
        return run

    async def park(self) -> None:
        """Finish in-flight turns and, like drained servers, write no more rows until `go_on`."""
        self._open.clear()
        await until(lambda: not self._under_way)

    def go_on(self) -> None:
        self._open.set()

    async def turn(self, rollout_id: str) -> None:
        run = self.runs[rollout_id]
        key = f"{capture_key(rollout_id, run.attempt_index)}/call-{run.calls}"
        self._under_way += 1
        try:
            await self.plane.put(key, {"tokens": [run.calls, 7], "version": 0, "model": "tiny"})
        finally:
            self._under_way -= 1
        run.calls += 1
        run.rows.append(key)

    def end(self, rollout_id: str, reward: Any = 1.0) -> None:
        run = self.runs[rollout_id]
        run.result = {"reward": reward}
        for done in run.waiting:
            if not done.cancelled():
                done.set_result(None)
        run.waiting.clear()

    def reply(self, request: RunRequest) -> RunReply:
        run = self.runs[request.rollout_id]
        return RunReply(
            rollout_id=request.rollout_id,
            attempt_index=request.attempt_index,
            result=run.result,
            result_digest=f"digest of {request.rollout_id}",
            rows=tuple(run.rows),
            turns=run.calls,
            replayed=0,
        )

    def take(self, saved: Saved) -> None:
        """Load the runs of a snapshot, which may come from a different number of servers (R10)."""
        self.runs = copy.deepcopy(saved.runs)
        if set(saved.servers) != set(self.servers):
            for name, run in self.runs.items():
                run.server = home(name, self.servers)

    # -- a snapshot of it ------------------------------------------------------------------------

    def facts(self) -> dict[str, Any]:
        """Return the facts that the Gym participant's restore would pass to the controller."""
        parked = {n: r for n, r in self.runs.items() if r.result is None}
        ended = {n: r for n, r in self.runs.items() if r.result is not None}
        base = {
            n: {"attempt_index": r.attempt_index, "server": r.server} for n, r in parked.items()
        }
        return {
            "_continuations": {
                n: {**base[n], "last_call": last_call(r)} for n, r in parked.items()
            },
            "_finished": {
                n: {"attempt_index": r.attempt_index, "server": r.server} for n, r in ended.items()
            },
            "_restarts": {},
            "_rows": {n: list(r.rows) for n, r in self.runs.items()},
        }


def last_call(run: FakeRun) -> str | None:
    return f"call-{run.calls - 1}" if run.calls else None


@define
class ControllerHarness:
    """One trainer with its controller, data plane and Gym. `save` returns a snapshot's contents."""

    rl: RlController
    gym: FakeGym
    plane: MemoryDataPlane
    barrier: AsyncBarrier
    loaded: Loaded = field(factory=Loaded)

    def save(self, anchor_step: int | None = None) -> Saved:
        cut = self.rl.state()
        runs = {
            name: FakeRun(r.server, r.attempt_index, r.calls, list(r.rows), r.result)
            for name, r in self.gym.runs.items()
        }
        plane = MemoryDataPlane()
        plane._partitions = copy.deepcopy(self.plane._partitions)
        step = self.rl.step if anchor_step is None else anchor_step
        listed = {name: list(records) for name, records in cut.records.items()}
        records = json.loads(json.dumps(listed))
        return Saved(records, runs, self.gym.servers, plane, step)


@define
class Saved:
    records: dict[str, list[Any]]
    runs: dict[str, FakeRun]
    servers: Sequence[str]
    plane: MemoryDataPlane
    anchor_step: int


def answer_oddly(gym: FakeGym, chance: random.Random) -> None:
    """Make about a third of the calls to `run_rollout` raise a random error."""
    run = gym.run_rollout
    odd = (Refused("bad_answer"), Refused("lineage_lost"), Unavailable("away"), KeyError("key"))

    async def run_rollout(server_name: str, request: RunRequest) -> RunReply:
        if chance.random() < 0.3:
            raise chance.choice(odd)
        return await run(server_name, request)

    gym.run_rollout = run_rollout  # type: ignore[method-assign]


def world(
    tasks: int = 3,
    *,
    group_size: int = 2,
    epochs: int | None = 1,
    plane: MemoryDataPlane | None = None,
    opened: bool = True,
    servers: Sequence[str] = SERVERS,
    **options: Any,
) -> ControllerHarness:
    plane, barrier = plane or MemoryDataPlane(), AsyncBarrier()
    gym = FakeGym(plane, servers)
    loader = ListLoader([{"seed": n} for n in range(tasks)], epochs)
    rl = RlController(plane, barrier, gym, loader, group_size=group_size, **options)
    if opened:
        rl.open_dispatch(frozenset())
    return ControllerHarness(rl, gym, plane, barrier)


async def restore(saved: Saved, incarnation: int = 2, **options: Any) -> ControllerHarness:
    """Create a fresh trainer and run every step of a restore, up to its resume."""
    return await restored_into(world(opened=False, **options), saved, incarnation)


async def restored_into(
    new: ControllerHarness, saved: Saved, incarnation: int = 2
) -> ControllerHarness:
    """Restore like `restore`, but into an existing trainer."""
    new.plane._partitions = copy.deepcopy(saved.plane._partitions)
    new.gym.take(saved)
    found = Found(incarnation=incarnation, anchor_step=saved.anchor_step, gym=new.gym.facts())
    new.loaded = await new.rl.load(saved.records, found)
    for partition, kept in (
        (TRAIN, new.loaded.keep_train),
        (CAPTURE, new.loaded.keep_capture),
    ):
        present = await new.plane.keys(partition)
        assert set(kept) <= present.keys(), "a row that the join keeps does not exist"
        await new.plane.clear(partition, [key for key in present if key not in kept])
    for name in new.loaded.discard:
        new.gym.runs.pop(name, None)
    new.rl.open_dispatch(frozenset())
    return new


async def send_all(job: ControllerHarness) -> list[RunRequest]:
    """Send all unsent rollouts, as the pump would."""
    requests = [await job.rl.send(name) for name in list(job.rl.ledger.unsent())]
    sent = [request for request in requests if request is not None]
    for request in sent:
        job.gym.accept(_server(job, request), request)
    return sent


async def play(job: ControllerHarness, request: RunRequest, turns: int = 2) -> bool:
    """Play `turns` turns, end the rollout, and pass its result to the controller."""
    for _ in range(turns):
        await job.gym.turn(request.rollout_id)
    job.gym.end(request.rollout_id)
    return await job.rl.finish(request, job.gym.reply(request))


def _server(job: ControllerHarness, request: RunRequest) -> str:
    entry = job.rl.ledger.get(request.rollout_id)
    assert entry is not None
    return entry.server
