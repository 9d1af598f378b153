"""A small system around the real engine, with servers, lossy connections and controllers that die.

The controller calls the Gym, and the Gym calls the data plane. A `Witness`, which no engine can
see, records what really happened. The oracle of the model tests checks against that record.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from attrs import define, field

from quiesce.checks.memory import MemoryParticipant, _Call
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Unavailable
from quiesce.fsm.ports.participant import Attempt, Participant, Restore
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.tables import hold
from quiesce.storage.format.manifest import decode
from quiesce.storage.format.names import order_of
from quiesce.storage.memory.store import MemoryDisk, MemoryStore

NAMES = ("controller", "gym", "data_plane")
CALLEES = {"controller": ("gym", "data_plane"), "gym": ("data_plane",), "data_plane": ()}
HANGING_UP_S = 0.1  # A cancelled call takes this long to end.
STUBBORN_S = 2.0  # A stubborn call waits this long for its response despite being cancelled.
RELEASES = ("resume", "rollback")
HOOKS = (
    "pause", "prepare", "drain", "commit", "cut", "renew", "resume",
    "fence", "restore", "reconcile", "rollback",
)  # fmt: skip
CONFIG = EngineConfig(
    prepare_timeout_s=60,
    commit_timeout_s=60,
    cut_timeout_s=60,
    seal_timeout_s=60,
    hold_after_seal_s=20,
    resume_timeout_s=10,
    restore_timeout_s=60,
    lease_s=30,
    renew_every_s=5,
)


@define
class Witness:
    """A record of what really happened.

    history: the items of all stations after each change.
    committed, activated: the items that were written or restored, by (fence, name).
    spoiled: the fences under which something changed before all stations had committed.
    broken: descriptions of the rule violations that were observed.
    """

    stations: dict[str, Station] = field(factory=dict)
    history: list[tuple[tuple[str, ...], ...]] = field(factory=list)
    committed: dict[tuple[Fence, str], tuple[str, ...]] = field(factory=dict)
    activated: dict[tuple[Fence, str], tuple[str, ...]] = field(factory=dict)
    spoiled: set[Fence] = field(factory=set)
    broken: list[str] = field(factory=list)

    def items(self) -> tuple[tuple[str, ...], ...]:
        return tuple(tuple(self.stations[name].items) for name in NAMES)

    def observe(self) -> None:
        self.history.append(self.items())


class Station(MemoryParticipant):
    """A server: a `MemoryParticipant` with the hooks that it lacks, and with a witness."""

    witness: Witness
    calls_under_way: set[asyncio.Task[Any]]

    async def pause(self, attempt: Attempt) -> None:
        async with _Call(self, "pause"):
            pass

    async def cut(self, attempt: Attempt) -> None:
        async with _Call(self, "cut"):
            pass

    async def reconcile(self, restore: Restore) -> None:
        async with _Call(self, "reconcile"):
            pass

    async def commit(self, attempt: Attempt) -> Any:
        items = tuple(self.items)
        facts = await super().commit(attempt)
        self.witness.committed[attempt.fence, self.name] = items
        return facts

    async def resume(self, attempt: Attempt | Restore) -> None:
        before = self._activated_by
        try:
            await super().resume(attempt)
        finally:
            if self._activated_by != before:
                self.witness.activated[attempt.fence, self.name] = tuple(self.items)
                self.witness.observe()


@define
class Cable:
    """One controller's connection to the world. Once it is cut, no call or response gets through.

    fences, called: the fences and the calls that went through, in order.
    latency_s: how long each response is in flight.
    stubborn: how many cancelled calls will still wait for their response.
    """

    witness: Witness
    fences: list[Fence] = field(factory=list)
    called: list[tuple[str, str]] = field(factory=list)
    latency_s: float = 0.0
    is_cut: bool = False
    stubborn: int = 0
    barrier_held: bool = False
    under_way: list[str] = field(factory=list)

    async def carry[T](self, call: Awaitable[T]) -> T:
        """Return the result of `call`, or hang forever if the cable is cut."""
        try:
            if self.is_cut:
                await never()
            answer = await call
            await asyncio.sleep(self.latency_s)
        except Exception:
            if self.is_cut:
                await never()
            raise
        if self.is_cut:
            await never()
        return answer

    async def answer[T](self, task: asyncio.Task[T]) -> T:
        """Return the result of a remote task, which keeps running if its caller is cancelled."""
        try:
            return await self.carry(asyncio.shield(task))
        except asyncio.CancelledError:
            if task.cancelled():
                raise
            stubborn = self.stubborn > 0
            self.stubborn -= stubborn
            await asyncio.wait({task}, timeout=STUBBORN_S if stubborn else HANGING_UP_S)
            if stubborn and task.done():
                return task.result()
            raise

    @asynccontextmanager
    async def barrier(self) -> AsyncIterator[None]:
        self.barrier_held = True
        try:
            yield
        finally:
            self.barrier_held = False


async def never() -> None:
    await asyncio.get_running_loop().create_future()


class Line(Participant):
    """A controller's proxy for a station. A call continues in the station after its caller is
    gone. The rules about which station may be called when are checked here, on each call."""

    def __init__(self, station: Station, cable: Cable, everyone: dict[str, Station]) -> None:
        self.name, self.restore_step = station.name, station.restore_step
        self.called_by, self.calls = station.called_by, station.calls
        self._station, self._cable, self._everyone = station, cable, everyone

    async def call(self, hook: str, seen: Any) -> Any:
        if self._cable.is_cut:
            await never()
        self._check(hook, seen)
        self._cable.called.append((self.name, hook))
        task = asyncio.ensure_future(getattr(self._station, hook)(seen))
        self._station.calls_under_way.add(task)
        task.add_done_callback(self._ended)
        self._cable.under_way.append(hook)
        try:
            return await self._answer(task, hook)
        finally:
            self._cable.under_way.remove(hook)

    async def _answer(self, task: asyncio.Task[Any], hook: str) -> Any:
        try:
            return await self._cable.answer(task)
        except asyncio.CancelledError:
            if task.cancelled():
                raise Unavailable(f"{self.name} died during {hook}") from None
            raise

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._station.calls_under_way.discard(task)
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved, because the caller may be gone.

    def _check(self, hook: str, seen: Attempt | Restore) -> None:
        broken = self._cable.witness.broken
        # Renewals are not part of the cut. They run alongside it, and it does not wait for them.
        if self._cable.barrier_held and hook not in ("cut", "renew"):
            broken.append(f"S3: {self.name}.{hook} is called under the data-plane barrier")
        if hook not in RELEASES:
            return
        running = [call for call in self._cable.under_way if call not in (*RELEASES, "renew")]
        if running:
            broken.append(f"S6: {self.name}.{hook} begins while {running} still runs")
        silent = set().union(*seen.unreleased.values())
        for name in CALLEES[self.name]:
            callee = self._everyone[name]
            if callee.is_held and callee.active_fence == seen.fence and name not in silent:
                broken.append(f"S5: {self.name}.{hook} begins before {name} has opened")


def _through(hook: str) -> Callable[[Line, Any], Coroutine[Any, Any, Any]]:
    async def through(self: Line, seen: Any) -> Any:
        return await self.call(hook, seen)

    return through


for _hook in HOOKS:
    setattr(Line, _hook, _through(_hook))


class WiredStore:
    """A store behind a cable. `slow` maps an operation to the seconds by which it is delayed."""

    def __init__(self, store: MemoryStore, cable: Cable) -> None:
        self._store, self._cable = store, cable
        self.slow: dict[str, float] = {}

    @property
    def incarnation(self) -> int:
        return self._store.incarnation

    def __getattr__(self, operation: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        async def work(*args: Any, **kwargs: Any) -> Any:
            if operation in self.slow:
                await asyncio.sleep(self.slow[operation])
            return await getattr(self._store, operation)(*args, **kwargs)

        async def run(*args: Any, **kwargs: Any) -> Any:
            if self._cable.is_cut:
                await never()
            answer = await self._cable.carry(work(*args, **kwargs))
            if operation in ("fence", "begin_restore"):
                self._cable.fences.append(answer)
            return answer

        return run


class Controller:
    """One engine with its own store on the world's disk, and its own cable."""

    def __init__(self, world: FaultyEngineHarness, config: EngineConfig) -> None:
        self.cable = Cable(world.witness, latency_s=world.latency_s)
        self.memory = MemoryStore(world.disk)
        self.store = WiredStore(self.memory, self.cable)
        lines = [Line(station, self.cable, world.stations) for station in world.stations.values()]
        self.engine = SnapshotEngine(config, self.store, lines, barrier=self.cable.barrier)

    def lose_lock(self) -> None:
        """Make the controller lose its root while it keeps running."""
        self.memory.crash()

    def die(self) -> None:
        """Simulate the death of the process, so that nothing it does has any further effect."""
        self.cable.is_cut = True
        self.lose_lock()
        for task in self.memory._publishing:
            task.cancel()


class FaultyEngineHarness:
    """Three stations, a disk that survives all crashes, and the current controller."""

    def __init__(self, config: EngineConfig = CONFIG, latency_s: float = 0.0) -> None:
        self.config, self.latency_s = config, latency_s
        self.disk = MemoryDisk()
        self.stations = {
            "controller": Station("controller", calls={"gym"}, restore_step="load_controller"),
            "gym": Station("gym"),
            "data_plane": Station("data_plane", called_by={"gym"}, restore_step="load_data_plane"),
        }
        self.witness = Witness(self.stations)
        self.witness.observe()
        for station in self.stations.values():
            station.witness, station.calls_under_way = self.witness, set()
        self.controllers: list[Controller] = []  # This includes dead ones, whose tasks still wait.
        self.new_controller()

    @property
    def controller(self) -> Controller:
        """The current controller."""
        return self.controllers[-1]

    @property
    def engine(self) -> SnapshotEngine:
        return self.controller.engine

    def new_controller(self) -> Controller:
        self.controllers.append(Controller(self, self.config))
        return self.controller

    # -- what happens to stations ----------------------------------------------------------------

    def work(self, name: str, item: str) -> bool:
        done = self.stations[name].work(item)
        self.witness.observe()
        return done

    def move(self, name: str, item: str) -> None:
        self._spoil(name)
        self.stations[name].move(item)
        self.witness.observe()

    def crash(self, name: str) -> None:
        self._spoil(name)
        station = self.stations[name]
        for task in station.calls_under_way:
            task.cancel()
        station.crash()
        self.witness.observe()

    def _spoil(self, name: str) -> None:
        """Spoil the current fence if parts are written both before and after this change, since
        they would not describe a single instant (S4)."""
        station, committed = self.stations[name], self.witness.committed
        fence = station.active_fence
        if fence is None or station.phase not in (hold.HELD, hold.COMMITTED):
            return
        if any((fence, other) not in committed for other in NAMES):
            self.witness.spoiled.add(fence)

    # -- what is there ---------------------------------------------------------------------------

    def held(self) -> list[str]:
        return [name for name in NAMES if self.stations[name].is_held]

    def snapshots(self) -> list[str]:
        return sorted(self.disk.snapshots)

    def saved_items(self, snapshot: str) -> tuple[tuple[str, ...], ...]:
        """Return each station's items, read from the snapshot's bytes on the disk."""
        files = self.disk.snapshots[snapshot]
        return tuple(
            tuple(json.loads(line)["item"] for line in files[f"{name}/items.jsonl"].splitlines())
            for name in NAMES
        )

    def problems_of(self, snapshot: str) -> list[str]:
        """Return a published snapshot's problems, judged by the witness's record (S4, F2)."""
        files = self.disk.snapshots[snapshot]
        missing = [name for name in NAMES if f"{name}/items.jsonl" not in files]
        if missing:
            return [f"{snapshot} is published without the part of {missing}"]
        fence = decode(files["manifest.json"]).fence
        items = self.saved_items(snapshot)
        problems = []
        if (fence.incarnation, fence.sequence) != order_of(snapshot):
            problems.append(f"{snapshot} was written under {fence}")
        if items != tuple(self.witness.committed.get((fence, name)) for name in NAMES):
            problems.append(f"{snapshot} holds {items}, not what was committed under its fence")
        if items not in self.witness.history:
            problems.append(f"{snapshot} holds {items}, which was never true at one instant")
        if fence in self.witness.spoiled:
            problems.append(f"S4: {snapshot} is published though something moved under its holds")
        return problems
