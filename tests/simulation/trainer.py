"""One process of the trainer, written against the public API as the manual shows it."""

from __future__ import annotations

import asyncio
import contextlib
import copy
from functools import partial

from attrs import define, field

from quiesce import Anchor, AsyncBarrier, Config, Engine, FolderStore, PauseFailed, Refused
from quiesce.controller import Controller, DataPlanePart, ListLoader, RlController, RolloutPump
from quiesce.gym import Gym, GymCoordinator, GymServer
from tests.gym_support import relays_to
from tests.harness.network import url_of
from tests.harness.processes import Process
from tests.simulation.cases import Setup
from tests.simulation.cluster import TOKEN, TRAINER, SimulatedCluster
from tests.simulation.story import now_s

GROUP_SIZE, TRAIN_S = 2, 3.0
FIRST = Anchor(0, "first")
KINDS = {"agent": "agent", "policy": "policy", "tools": "resource"}


@define
class Update:
    """One weight update.

    Attributes:
        was_held: The pause reported that all participants stayed held until it ended.
        told: The policy server processes that confirmed the new version.
    """

    began_s: float
    ended_s: float
    was_held: bool = False
    told: set[Process] = field(factory=set)


@define
class Disk:
    """The state that survives a restart of the trainer.

    Attributes:
        checkpoints: Maps each checkpoint's fingerprint to its trained groups and their rows.
    """

    checkpoints: dict[str, list[tuple[str, dict]]] = field(factory=lambda: {FIRST.fingerprint: []})
    updates: list[Update] = field(factory=list)


def tasks_of(setup: Setup) -> list[dict]:
    return [
        {
            "prompt": prompt,
            "turns": setup.turns + prompt % 2,
            "style": setup.style,
            "is_bad": setup.bad_prompt and not prompt and setup.style != "program",
        }
        for prompt in range(setup.prompts)
    ]


async def until_death(process: Process, work):
    """Run a coroutine in that process. Return None if the process dies first."""
    task, died = process.start(work), asyncio.get_running_loop().create_future()
    process.at_death.append(lambda: died.done() or died.set_result(None))
    await asyncio.wait([task, died], return_when=asyncio.FIRST_COMPLETED)
    return task.result() if task.done() else None


class DeferredRows(DataPlanePart):
    """Checks and writes a plane in memory after the release, as `LogPart` does with its index."""

    async def cut(self, attempt):
        at_cut = copy.copy(self)  # It shares the record of what earlier snapshots hold.
        at_cut.plane = self.plane.clone()
        self._restored = {}
        return await attempt.after_release(partial(DataPlanePart.cut, at_cut, attempt))


class SimulatedTrainer:
    def __init__(self, cluster: SimulatedCluster, disk: Disk, witnesses=lambda _: ()) -> None:
        self.cluster, self.disk, setup = cluster, disk, cluster.setup
        self.process = cluster.trainer_process = Process(TRAINER)
        self.anchor, self.is_ready, self.working = FIRST, False, None
        servers = [GymServer(KINDS[it.split("/")[0]], it, url_of(it)) for it in setup.servers]
        lost_after_s, lease_s = (20, 15) if setup.is_impatient else (60, 60)
        self.actor = GymCoordinator(
            servers, TOKEN, run_token=TOKEN, transport=cluster.wire, lost_after_s=lost_after_s,
            fan_out=relays_to(servers, cluster.wire, TOKEN) if setup.has_relays else None,
        )  # fmt: skip
        self.plane, barrier, loader = cluster.new_plane(), AsyncBarrier(), tasks_of(setup)
        self.rl = RlController(
            self.plane, barrier, self.actor, ListLoader(loader),
            group_size=GROUP_SIZE, max_start_overs=3,
        )  # fmt: skip
        store = FolderStore(cluster.root)
        # The kernel releases a process's file lock when the process dies.
        self.process.at_death.append(store._root.release)
        config = Config(
            prepare_timeout_s=40, lease_s=lease_s, renew_every_s=lease_s / 3, restore_timeout_s=40,
            drain=setup.drain, release_at=setup.release_at, keep_latest=3,
        )  # fmt: skip
        rows = DeferredRows if setup.has_relays else DataPlanePart
        parts = [Gym([self.actor]), rows(self.plane), Controller(self.rl)]
        self.engine = Engine(
            config, store, [*parts, *witnesses(self)], barrier=barrier, anchor=lambda: self.anchor
        )

    @property
    def is_done(self) -> bool:
        return self.is_ready and self.rl.loader.exhausted and not self.rl.open_groups

    async def restore(self, **choice):
        self.is_ready = False
        if self.working is not None:
            self.working.cancel()
            await asyncio.wait([self.working])
        restored = await self.engine.restore(if_none="start", **choice)
        self.anchor = restored.anchor or FIRST
        return restored

    async def begin(self) -> None:
        if self.cluster.model.version:
            await self.update(load_s=None)
        self.working, self.is_ready = asyncio.create_task(self._work()), True

    async def update(self, load_s: float | None) -> None:
        """Load new weights. With `load_s=None`, only set the version of the current weights."""
        cluster, update = self.cluster, None
        with contextlib.suppress(PauseFailed):
            async with self.engine.paused("weights", generations=cluster.setup.generations) as held:
                update = Update(now_s(), now_s() + (load_s or 0))
                self.disk.updates.append(update)
                if load_s is not None:
                    await asyncio.sleep(load_s)
                    cluster.model.version += 1
                lost = (await self.actor.outlook()).lost
                policies = [it for it in cluster.setup.servers if "policy" in it and it not in lost]
                processes = set(map(cluster.process, policies))
                with contextlib.suppress(Refused):
                    await held.set_policy_version(cluster.model.version)
                    update.told = processes
            update.was_held = held.lost is None

    async def _work(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._pump())
                group.create_task(self._train())
        except ExceptionGroup as errors:
            if not self.process.killed:
                self.cluster.story.fail("the trainer raised", repr(errors))

    async def _pump(self) -> None:
        pump = RolloutPump(self.rl, concurrency=100, max_open_groups=2)
        while True:
            await pump.run()
            await asyncio.sleep(2)  # A fork or a prompt that was put back may come later.

    async def _train(self) -> None:
        rl, setup = self.rl, self.cluster.setup
        while True:
            step, changed = self.anchor.step + 1, rl.bell.next_event()
            if (groups := await rl.claim(step, 1)) is None:
                await changed.wait()
                continue
            trained = groups[0], await rl.rows(step)
            await asyncio.sleep(TRAIN_S)

            async def write_checkpoint(step=step, trained=trained) -> None:
                checkpoints = self.disk.checkpoints
                name = f"weights-{len(checkpoints)}"
                checkpoints[name] = [*checkpoints[self.anchor.fingerprint], trained]
                self.anchor = Anchor(step, name)

            saving = self.engine.exclusive("step") if setup.save_each_step else None
            async with saving or contextlib.nullcontext():
                await rl.commit(step, write_checkpoint)
                self.cluster.story.tell(f"step {step} has trained on {groups[0]}")
                if setup.update_each_step:
                    await self.update(load_s=2.0)
