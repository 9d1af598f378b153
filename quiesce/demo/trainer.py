"""The demo's trainer process: data plane, NemoGym actor, controller, engine and pumps.

    python -m quiesce.demo.trainer SPEC

It is a minimal but complete trainer, assembled as in examples/embed.py, with real rollout and
training loops (the pumps). When all rollouts are done, it writes `evidence.json` for the audit and
exits.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from attrs import frozen

from quiesce import Config, Engine, FolderStore, Participant, Restored
from quiesce.demo import evidence, local_ray, sabotage
from quiesce.demo.anchors import BOOTSTRAP, Anchors
from quiesce.demo.effects import read_effects
from quiesce.demo.events import EventLog
from quiesce.demo.options import (
    GENERATIONS,
    LOST_AFTER_S,
    PROGRAMS,
    REWIND_BY,
    REWIND_LIFE,
    Options,
)
from quiesce.demo.pumps import TrainPump
from quiesce.demo.spec import Spec, write_whole
from quiesce.gym import receiving
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, DataPlane
from quiesce.participants.gym.client.actor import NemoGymActor, start_actor
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.client.ray_handle import in_reach
from quiesce.participants.gym.participant import Gym
from quiesce.participants.histories.archive import FOLDER as KEPT_ROLLOUTS
from quiesce.storage.folder.catalog import read_catalog


@frozen
class Plane:
    """A data plane with its participant; `sink` is where policy servers put capture rows."""

    plane: DataPlane
    participant: Participant
    sink: str
    actor: Any


class Trainer:
    """The trainer, from its start until it finishes or is killed."""

    def __init__(self, spec: Spec, plane: Plane, events: EventLog) -> None:
        self.spec, self.plane, self.events = spec, plane.plane, events
        self.barrier = AsyncBarrier()
        self.anchors = Anchors(spec.places.anchors)
        prompts = list(spec.prompts)
        if spec.options.sabotage == "skip_rollout":
            sabotage.skip_rollout(prompts)
        self.rl = RlController(
            plane.plane,
            self.barrier,
            in_reach(plane.actor),
            ListLoader(prompts),
            group_size=GENERATIONS,
            keep_rollouts=spec.places.snapshots / KEPT_ROLLOUTS,
        )
        chains = spec.options.env == PROGRAMS
        self.train = TrainPump(self.rl, self.anchors, groups_per_step=1, notes_chains=chains)
        # Training may lag by as many groups as fit into the rollouts in flight, plus two.
        ahead = spec.options.concurrency // GENERATIONS + 2
        self.pump = RolloutPump(
            self.rl, concurrency=spec.options.concurrency, max_open_groups=ahead
        )
        self.engine = Engine(
            Config.from_mapping(_config(spec.options)),
            FolderStore(spec.places.snapshots),
            [Gym([plane.actor]), plane.participant, Controller(self.rl)],
            barrier=self.barrier,
            anchor=lambda: None if self.rl.committing else self.train.anchor,
        )

    async def live(self) -> None:
        """Restore, run to the end, and write the evidence."""
        restored = await self._restore()
        self._tell(restored)
        write_whole(self.spec.places.started(self.spec.life), "")
        async with self.engine.running(), asyncio.TaskGroup() as group:
            telling = group.create_task(self._tell_states())
            training = group.create_task(self.train.run(steps=self.spec.options.groups - 1))
            await self.pump.run()
            await training
            async with self.engine.exclusive("the end of the run"):
                telling.cancel()
                # The last step may have become durable during a save, when no rows are cleared.
                await self.rl.tend()
            # Leaving `exclusive` has taken the final snapshot of the run.
        await self._leave_evidence()
        await self.engine.close()

    async def _restore(self) -> Restored:
        """Restore a snapshot if there is one, load its checkpoint, and report the result."""
        begun = time.monotonic()
        restored = await self.engine.restore(snapshot=self._chosen(), if_none="start")
        self.train.load(restored.anchor or BOOTSTRAP)
        facts = restored.facts.get("controller", {})
        if restored.snapshot is not None:
            self.events.write(
                "restored",
                snapshot=restored.snapshot,
                took_s=time.monotonic() - begun,
                continued=len(facts["continued"]),
                started_over=len(facts["started_over"]),
                not_started=len(facts["not_started"]),
                answered=len(facts["answered"]) + len(facts["kept"]),
            )
            onto = ", ".join(restored.facts["gym"]["servers"])
            kind = "note" if self.spec.options.restore_onto else "detail"
            self.events.write(kind, text=f"  The servers are now {onto}.")
        return restored

    def _chosen(self) -> str | None:
        """Return the older snapshot that --rewind goes back to in this start, or None."""
        if not self.spec.options.rewind or self.spec.life != REWIND_LIFE:
            return None
        newest, *older = read_catalog(self.spec.places.snapshots).eligible
        chosen = older[REWIND_BY - 1]
        text = f"  Going back on purpose from {newest} to {chosen}."
        self.events.write("note", text=text)
        return chosen

    # -- reporting -----------------------------------------------------------------------------

    def _tell(self, restored: Restored) -> None:
        """Report what happens to each rollout that the killed process had begun."""
        decisions = list(restored.facts.get("controller", {}).get("decisions", ()))
        for step, rows in self._steps().items():
            decisions += [f"{name}: trained in step {step}, kept" for name in rows]
        known = {decision.partition(":")[0] for decision in decisions}
        begun = sorted({effect.rollout for effect in read_effects(self.spec.places.effects)})
        decisions += [
            f"{name}: starts over, began after the snapshot" for name in begun if name not in known
        ]
        for decision in decisions:
            self.events.write("detail", text=decision)

    async def _tell_states(self) -> None:
        """Write an event for each rollout state change and training step, until cancelled."""
        told: dict[str, tuple[str, int]] = {}
        step = self.rl.step
        while True:
            heard = self.rl.bell.heard()
            for entry in self.rl.ledger.entries():
                state = SHOWN.get(entry.state)
                if state is not None and told.get(entry.rollout_id) != (state, entry.attempt_index):
                    told[entry.rollout_id] = (state, entry.attempt_index)
                    self._tell_state(entry.rollout_id, entry.attempt_index, state)
            while step < self.rl.step:  # The ledger forgets trained rollouts.
                step += 1
                rows = self.anchors.read(step)["rows"]
                for name in rows:
                    self._tell_state(name, told.get(name, ("", 0))[1], "trained")
                self.events.write("step", step=step, rows=len(rows))
            await heard.wait()

    def _tell_state(self, rollout: str, run: int, state: str) -> None:
        """Write an event that says that a rollout's run has entered this state."""
        self.events.write("rollout", rollout=rollout, run=run, state=state)

    # -- the end -------------------------------------------------------------------------------

    async def _leave_evidence(self) -> None:
        """Write the final state as JSON, for the audit in the supervisor's process."""
        await self._sabotage()
        rows = await self.plane.get_rows(TRAIN, await self.plane.keys(TRAIN))
        capture = await self.plane.keys(CAPTURE)
        drawn = self.spec.rollouts
        found = evidence.gather(drawn, self.rl.ledger, rows, self._steps(), capture)
        if self.spec.options.sabotage == "double_rollout":
            sabotage.double_rollout(found["finished"])
        found["rows_of"] = evidence.rows_of(drawn, found)
        write_whole(self.spec.places.evidence, json.dumps(found))

    def _steps(self) -> dict[int, dict[str, Any]]:
        """Return the rows that each checkpointed step trained on, by step."""
        return {step: self.anchors.read(step)["rows"] for step in self.anchors.steps()}

    async def _sabotage(self) -> None:
        """Delete a training row or add a stray one, if --sabotage says so."""
        for damage in (sabotage.drop_row, sabotage.stray_row):
            if damage.__name__ == self.spec.options.sabotage:
                text = sabotage.told(damage.__name__, await damage(self.plane))
                self.events.write("note", text=text)


SHOWN = {"sealed": "finished", "claimed": "finished", "trained": "trained", "dropped": "dropped"}


def _config(options: Options) -> dict[str, Any]:
    """Return the engine's configuration for these demo options."""
    return {
        "snapshot_attempt_interval_s": options.interval_s,
        "prepare_timeout_s": 60.0,
        "drain": options.drains,
        "lease_s": 30.0,
        "renew_every_s": 5.0,
        # --rewind needs older snapshots.
        "keep_latest": 8 if options.rewind else 2,
    }


def _servers(spec: Spec) -> list[GymServer]:
    """Return the kind, name and URL of each Gym server in this start of the job."""
    return [GymServer(kind, name, spec.url(name)) for name, kind in spec.servers.items()]


def _of_the_actor(spec: Spec) -> dict[str, Any]:
    """Return the keyword arguments for the `NemoGymActor`."""
    sooner = {"lost_after_s": LOST_AFTER_S} if spec.options.lose else {}
    return {"run_token": spec.run_token, **sooner}


@asynccontextmanager
async def transfer_queue(spec: Spec) -> AsyncIterator[Plane]:
    """Start a local Ray with the real TransferQueue, and the NemoGym actor as a Ray actor."""
    import ray

    from quiesce.participants.transfer_queue.cluster import start
    from quiesce.participants.transfer_queue.participant import TransferQueue

    local_ray.start(Path(spec.ray_folder))
    # Start the actor first, so that its process starts in parallel with TransferQueue's.
    actor = start_actor(_servers(spec), spec.token, **_of_the_actor(spec))
    plane = start(2)
    if spec.options.gym_python is None:
        address = ray.get_runtime_context().gcs_address
        yield Plane(plane, TransferQueue(plane), f"tq:{address}", actor)
    else:  # Servers on another Python cannot join this Ray cluster.
        async with receiving(plane, spec.token, spec.ports["sink"]) as url:
            yield Plane(plane, TransferQueue(plane), f"memory:{url}", actor)
    plane.close()
    ray.shutdown()


@asynccontextmanager
async def memory(spec: Spec) -> AsyncIterator[Plane]:
    """Start a data plane in this process, which the policy server reaches over HTTP."""
    from quiesce.participants.data_plane.memory import MemoryDataPlane
    from quiesce.participants.data_plane.participant import DataPlanePart

    plane = MemoryDataPlane()
    port = spec.ports["sink"]
    actor = NemoGymActor(_servers(spec), spec.token, **_of_the_actor(spec))
    async with receiving(plane, spec.token, port) as url:
        yield Plane(plane, DataPlanePart(plane), f"memory:{url}", actor)


async def main(path: Path) -> None:
    """Start the data plane and run the trainer, configured by the spec file at `path`."""
    spec = Spec.load(path)
    places = spec.places
    events = EventLog(places.events)
    opening = transfer_queue if spec.options.data_plane == "transfer_queue" else memory
    begun = time.monotonic()
    async with opening(spec) as plane:
        events.write(
            "process",
            process=f"data plane ({spec.options.data_plane})",
            did="started",
            took_s=time.monotonic() - begun,
        )
        write_whole(places.sink, plane.sink)
        await in_reach(plane.actor).until_up(spec.options.deadline_s)
        await Trainer(spec, plane, events).live()


def log_to_stderr() -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(name)s %(levelname)s %(message)s")
    logging.getLogger("httpx").setLevel("WARNING")


if __name__ == "__main__":
    log_to_stderr()
    asyncio.run(main(Path(sys.argv[1])))
