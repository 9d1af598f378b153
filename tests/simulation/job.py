"""Runs one case of a job with servers, from its start to the oracle's checks."""

from __future__ import annotations

import asyncio
from pathlib import Path

from quiesce import InvariantError, QuiesceError, Saved, SnapshotRejected
from quiesce.controller import CAPTURE, TRAIN
from tests.harness.processes import OWN
from tests.simulation import events, oracle, snapshots
from tests.simulation.cases import Case, Event
from tests.simulation.cluster import TRAINER, SimulatedCluster
from tests.simulation.story import Story, now_s
from tests.simulation.trainer import Disk, SimulatedTrainer, until_death
from tests.simulation.watch import Watch

FINISH_S = 900.0  # This counts from the last fault. A job without faults takes under a minute.
CLEAN_UP_S = 80.0


class SimulatedJob:
    """A cluster, and a scheduler that restarts its trainer.

    Attributes:
        unwanted: The prompts that the trainer has dropped on purpose.
    """

    trainer: SimulatedTrainer

    def __init__(self, root: Path, case: Case, story: Story, *, is_verbose: bool) -> None:
        self.case, self.story = case, story
        self.cluster, self.disk = (
            SimulatedCluster(root, case.setup, story, is_verbose=is_verbose),
            Disk(),
        )
        self.watch, self.unwanted = Watch(self), set[int]()
        self._cuts: dict[str, snapshots.Cut] = {}
        self._inherited = set[str]()
        self._events, self._starting, self._process = [], None, OWN.get()

    async def play(self) -> None:
        cluster = self.cluster
        for name in cluster.setup.servers:
            cluster.start(name)
        self.restart_trainer(0)
        await asyncio.sleep(0.2)
        for event in self.case.events:
            self.schedule(event)
        is_done = await self._until_done()
        oracle.check_rows(cluster, self.disk)
        if is_done:
            oracle.check_training(self.trainer, self.unwanted)
            await asyncio.sleep(CLEAN_UP_S)
            await until_death(self.trainer.process, self.trainer.engine.save())
            await oracle.check_leftovers(self.trainer, self._inherited)
        else:
            waiting = [(it.rollout_id, it.state) for it in self.trainer.rl.ledger.entries()]
            self.story.fail("the job does not end", f"ready: {self.trainer.is_ready}, {waiting}")
        self.trainer.process.kill()
        cluster.kill_all()
        snapshots.keep_copies(cluster.root, self._cuts)
        await snapshots.check_snapshots(cluster, self._cuts)

    async def _until_done(self) -> bool:
        end_s = max((event.at_s for event in self.case.events), default=0) + FINISH_S
        while now_s() < end_s:
            await asyncio.sleep(5)
            if any(not task.done() for task in self._events if task.get_name() in events.FAULTS):
                continue
            self.cluster.tool_delays_s.clear()
            self._revive(keep_dead_replicas=self.trainer.is_ready)
            is_calm = all(task.done() for task in (*self._events, self._starting))
            if is_calm and self.trainer.is_done:
                for task in self._events:
                    task.result()
                return True
        return False

    def _revive(self, *, keep_dead_replicas: bool) -> None:
        """Restart dead servers. A service needs one live replica, and a restore needs them all."""
        cluster = self.cluster
        for name in cluster.setup.servers:
            replicas = [it for it in cluster.setup.servers if it[:-2] == name[:-2]]
            is_needed = all(cluster.process(it).state == "dead" for it in replicas)
            if cluster.process(name).state == "dead" and (is_needed or not keep_dead_replicas):
                self.story.tell(f"{name} is revived")
                cluster.start(name)

    # -- events --------------------------------------------------------------------------------

    def in_background(self, work) -> asyncio.Task:
        """Run a coroutine outside of the processes that can be killed."""
        return self._process.start(work)

    def schedule(self, event: Event) -> None:
        self._events.append(self.in_background(self._happen(event)))
        self._events[-1].set_name(event.kind)

    def server(self, name: str) -> str:
        """Map the server name in an event to a server that exists in the current setup."""
        service, _, number = name.partition("/")
        replicas = [it for it in self.cluster.setup.servers if it.startswith(service)]
        if name == TRAINER:
            return name
        return replicas[int(number) % len(replicas)] if replicas else self.server("agent/0")

    def older_snapshot(self, pick: int) -> dict[str, str]:
        names = sorted(path.name for path in self.cluster.root.glob("snapshot_*"))
        return {"snapshot": names[pick % len(names)]} if names else {}

    async def _happen(self, event: Event) -> None:
        await self.cluster.wire.until_due(event)
        self.story.tell(f"EVENT {event.kind} {self.server(event.server)} {event}")
        self.story.counts["events"] += 1
        if event.kind in events.FAULTS:
            await events.FAULTS[event.kind](self, event)
        elif self.trainer.is_ready and not self.trainer.process.killed:
            try:
                await until_death(self.trainer.process, events.OPERATIONS[event.kind](self, event))
            except Exception as error:  # noqa: BLE001  An operation has a typed outcome, or queues.
                self.story.fail(f"{event.kind} raised {type(error).__name__}", error)

    # -- the trainer's processes ---------------------------------------------------------------

    def restart_trainer(self, after_s: float, **choice) -> None:
        if self._starting is not None:
            self.trainer.process.kill()
            self.trainer.is_ready = False
            self._starting.cancel()
            snapshots.keep_copies(self.cluster.root, self._cuts)
        self._starting = self.in_background(self._keep_starting(after_s, choice))

    def restore_in_place(self, choice: dict[str, str]) -> None:
        self.trainer.is_ready = False
        self._starting = self.in_background(self._keep_starting(0, choice, is_running=True))

    async def _keep_starting(self, after_s: float, choice: dict, *, is_running=False) -> None:
        await asyncio.sleep(after_s)
        while True:
            if not is_running:
                self.trainer = SimulatedTrainer(self.cluster, self.disk, self._witnesses)
                self.trainer.engine.listen(self._on_outcome)
            try:
                await until_death(self.trainer.process, self._start(self.trainer, choice))
                return
            except (QuiesceError, ValueError) as error:
                self.story.tell(f"the restore has failed: {error}")
                was_pruned = choice and not (self.cluster.root / choice["snapshot"]).exists()
                is_final = isinstance(error, SnapshotRejected | InvariantError | ValueError)
                if is_final and not was_pruned:
                    self.story.fail(f"restore raised {type(error).__name__}", error)
            self.trainer.process.kill()
            choice, is_running = {}, False
            await asyncio.sleep(10)

    async def _start(self, trainer: SimulatedTrainer, choice: dict) -> None:
        if (await trainer.restore(**choice)).snapshot is None:
            self._inherited |= {
                *await trainer.plane.keys(CAPTURE),
                *await trainer.plane.keys(TRAIN),
            }
        await trainer.begin()

    def _witnesses(self, trainer: SimulatedTrainer):
        return [snapshots.Witness(trainer, self._cuts)]

    def _on_outcome(self, outcome) -> None:
        self.story.counts[type(outcome).__name__] += 1
        names = ("snapshot", "cause", "reason", "detail")
        details = [getattr(outcome, name) for name in names if hasattr(outcome, name)]
        self.story.tell(f"{type(outcome).__name__} {' '.join(map(str, details))}")
        if isinstance(outcome, Saved):
            snapshots.keep_copies(self.cluster.root, self._cuts)
