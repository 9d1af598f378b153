"""The job's trainer process: data plane, coordinator, controller, engine and pumps.

    python -m tests.assembled.trainer SPEC

It is a minimal but complete trainer, assembled as in examples/embed.py, with real rollout and
training loops (the pumps). When all rollouts are done, it writes `evidence.json` for the audit and
exits.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import logging
import statistics
import sys
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from attrs import frozen

from quiesce import Config, Engine, FolderStore, Participant
from quiesce.demo import local_ray
from quiesce.fsm.ports.outcome import Anchor
from quiesce.gym import receiving
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.ledger import RolloutLedger
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.training_rows import digest
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, DataPlane
from quiesce.participants.gym.client.actor import GymCoordinator, start_actor
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.client.ray_handle import as_local_actor
from quiesce.participants.gym.participant import Gym
from quiesce.participants.histories.archive import FOLDER as KEPT_ROLLOUTS
from quiesce.storage.disk import durable
from quiesce.util.shielding import shield
from tests.assembled.events import EventLog
from tests.assembled.options import (
    GENERATIONS,
    Options,
)
from tests.assembled.spec import Spec, write_atomically

BOOTSTRAP = Anchor(0, "bootstrap")  # the initial weights, before the first step
MAX_BYTES = 1 << 28
Rows = Mapping[str, Mapping[str, Any]]  # training rows by rollout
Steps = Mapping[int, Rows]  # the rows that each durable training step used, by step
UNTRAINED = frozenset({"sealed", "claimed"})


# -- checkpoints, one durable file per optimizer step ----------------------------------------------
# Each file lists the rows that its step used, so that the audit can count every training row once.
# It is written under a temporary name and then renamed, so a step is either durable or absent.


class Anchors:
    """The job trainer's checkpoints, which are the `step_<n>.json` files in `root`.

    Going back to one renames the later ones to `aside_*`.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        root.mkdir(parents=True, exist_ok=True)
        for leftover in root.glob("tmp_*"):
            durable.remove_file(leftover)

    def write(self, step: int, body: Mapping[str, Any]) -> Anchor:
        """Write a step's checkpoint durably. Repeating it with the same body is harmless.

        Raises FileExistsError if the step exists with another body, or OSError if the disk fails.
        """
        path, text = self._path(step), json.dumps(body, sort_keys=True)
        anchor = Anchor(step, hashlib.sha256(text.encode()).hexdigest())
        if durable.exists(path):
            if self._checked(step)[0] != anchor:
                raise FileExistsError(
                    f"{path} already holds a different checkpoint of step {step}. Move it away "
                    "first"
                )
            return anchor
        draft = self.root / f"tmp_{path.name}"
        draft.unlink(missing_ok=True)
        content = json.dumps({"sha256": anchor.fingerprint, "body": text})
        durable.write_file(draft, content.encode())
        durable.rename_noreplace(draft, path)
        durable.fsync_directory(self.root)
        return anchor

    def newest(self) -> Anchor:
        """Return the last durable step, or `BOOTSTRAP`. Raises ValueError for a damaged file."""
        steps = self.steps()
        return self._checked(steps[-1])[0] if steps else BOOTSTRAP

    def steps(self) -> list[int]:
        """Return the steps that have a checkpoint file, in ascending order."""
        names = (path.stem.removeprefix("step_") for path in self.root.glob("step_*.json"))
        return sorted(int(name) for name in names)

    def read(self, step: int) -> dict[str, Any]:
        """Return the content of a step's checkpoint, or raise ValueError if missing or damaged."""
        return self._checked(step)[1]

    def load(self, anchor: Anchor) -> None:
        """Go back to this checkpoint, and set later ones aside.

        Raises ValueError if it is missing, damaged or has another fingerprint.
        """
        if anchor.step and self._checked(anchor.step)[0] != anchor:
            raise ValueError(
                f"{self._path(anchor.step)} is not the checkpoint {anchor}: its fingerprint differs"
            )
        for step in self.steps():
            if step > anchor.step:
                durable.rename_noreplace(self._path(step), next(self._aside(step)))
        durable.fsync_directory(self.root)

    def _path(self, step: int) -> Path:
        """Return the path of a step's checkpoint file."""
        return self.root / f"step_{step:06}.json"

    def _aside(self, step: int) -> Iterator[Path]:
        """Yield unused `aside_*` paths to which a step's checkpoint can be renamed."""
        names = (self.root / f"aside_{step:06}_{number}.json" for number in itertools.count(1))
        return (path for path in names if not durable.exists(path))

    def _checked(self, step: int) -> tuple[Anchor, dict[str, Any]]:
        """Verify a checkpoint, and return its identity (step and SHA-256) and its content.

        Raises ValueError if the file is missing or damaged.
        """
        path = self._path(step)
        try:
            content = json.loads(durable.read_file(path, MAX_BYTES))
            text, fingerprint = content["body"], content["sha256"]
            if hashlib.sha256(text.encode()).hexdigest() != fingerprint:
                raise ValueError("its digest does not match")
            return Anchor(step, fingerprint), json.loads(text)
        except (ValueError, KeyError, TypeError, FileNotFoundError) as error:
            raise ValueError(f"{path} is missing or damaged: {error}") from error


# -- evidence for the audit ------------------------------------------------------------------------


def gather(
    drawn: Iterable[str], ledger: RolloutLedger, rows: Rows, steps: Steps, capture: Iterable[str]
) -> dict[str, Any]:
    """Collect the final state, from which the job checks that no rollout was lost or duplicated.

    `drawn` has the ids of all rollouts of the job. `rows` has the training rows and `capture` the
    keys of the per-call token rows that are still stored. Trained rollouts are read from the
    checkpoints in `steps`, and other finished ones from `ledger`, the controller's table of
    rollouts.
    """
    entries, captured = list(ledger.entries()), sorted(capture)
    trained = [(name, row) for step in steps.values() for name, row in step.items()]
    used = [(name, row["result"]) for name, row in trained]
    waiting = [entry.rollout_id for entry in entries if entry.state in UNTRAINED]
    finished = [*used, *((name, _result(rows.get(name))) for name in waiting)]
    return {
        "finished": [_finish(name, result) for name, result in finished],
        "rewards": {name: result["reward"] for name, result in finished},
        "dropped": _dropped(set(drawn) - {name for name, _ in used}, ledger),
        "rows": sorted(rows),
        "trained": {str(step): sorted(step_rows) for step, step_rows in steps.items()},
        "capture": captured,
        "capture_named": sorted({key for entry in entries for key in entry.rows}),
    }


def _dropped(untrained: set[str], ledger: RolloutLedger) -> list[str]:
    """Return the `untrained` rollouts that the controller dropped, or [] if that is unclear.

    `ledger`, the controller's table of rollouts, knows how many groups were dropped, but not which.
    The rollouts that are missing from it are returned only if they form exactly that many groups.
    """
    here = {entry.rollout_id for entry in ledger.entries() if entry.state != "dropped"}
    missing = sorted(untrained - here)
    groups = {name.partition("_")[0] for name in missing}
    return missing if len(groups) == sum(ledger.totals.dropped.values()) else []


def _result(row: Mapping[str, Any] | None) -> Mapping[str, Any]:
    """Return a row's result, or an empty one if the row is missing, which the audit reports."""
    if row is None:
        return {"turns": 0, "token": "", "reward": 0.0}
    result: dict[str, Any] = json.loads(row["result"])
    return result


def _finish(rollout: str, result: Mapping[str, Any]) -> dict[str, Any]:
    """Return a finished rollout's id, its number of turns and its last logged tool call's id."""
    info = result.get("info", result)  # NeMo Gym puts such extra fields under "info".
    return {"rollout": rollout, "turns": info["turns"], "token": info["token"]}


# -- the training loop -----------------------------------------------------------------------------


def advantages(rewards: Sequence[float]) -> list[float]:
    """Return each reward's distance from its group's mean, in standard deviations."""
    mean, spread = statistics.fmean(rewards), statistics.pstdev(rewards)
    return [0.0 if spread == 0 else (reward - mean) / spread for reward in rewards]


class TrainPump:
    """Runs one optimizer step at a time. The policy version equals the step number.

    Args:
        groups_per_step: How many complete groups a step uses. The last step uses what is left.
    """

    def __init__(self, rl: RlController, anchors: Anchors, *, groups_per_step: int) -> None:
        if groups_per_step < 1:
            raise ValueError(f"groups_per_step must be at least 1, not {groups_per_step}")
        self.rl, self.anchors, self.groups_per_step = rl, anchors, groups_per_step
        self.anchor = anchors.newest()

    def load(self, anchor: Anchor | None) -> None:
        """Load the checkpoint `anchor` of the restored snapshot, or the newest one if None (R6).

        Raises ValueError if the checkpoint is missing or damaged, has another fingerprint, or is of
        another step than the restored rollouts.
        """
        if anchor is not None:
            self.anchors.load(anchor)
        self.anchor = self.anchors.newest()
        if self.anchor.step != self.rl.step:
            raise ValueError(
                f"the checkpoint is from step {self.anchor.step}, but the restored rollouts are "
                f"at step {self.rl.step}. Restore the snapshot that belongs to this checkpoint"
            )

    async def run(self, steps: int | None = None) -> None:
        """Train until the checkpoint of step `steps` is written, or the rollouts run out."""
        while steps is None or self.rl.step < steps:
            notified = self.rl.bell.next_event()
            step, groups = self.rl.step + 1, self._next_groups()
            if groups == 0:
                return
            if await self.rl.claim(step, groups) is None:
                await notified.wait()
            else:
                await self._train(step)

    def _next_groups(self) -> int:
        """Return how many groups of rollouts the next step trains on, or 0 if none are left."""
        if not self.rl.loader.exhausted:
            return self.groups_per_step
        return min(self.groups_per_step, self.rl.open_groups)

    async def _train(self, step: int) -> None:
        """Pretend to train on the step's rows, and commit the step by writing its checkpoint."""
        rows = await self.rl.rows(step)
        body = learn(step, rows, self.anchor)

        async def write_anchor() -> None:
            """Write the checkpoint in a thread, and wait for it even if cancelled."""
            writing = asyncio.ensure_future(asyncio.to_thread(self.anchors.write, step, body))
            try:
                self.anchor = await shield(writing)
            finally:
                await asyncio.wait({writing})  # No checkpoint may appear after a cancellation.

        await self.rl.commit(step, write_anchor)


def learn(step: int, rows: Mapping[str, Mapping[str, Any]], before: Anchor) -> dict[str, Any]:
    """Simulate a training step on `rows`, and return the content of its checkpoint.

    Each row's digest, advantage and result are included, so that the job can check that it was
    trained on once. `before` is the previous checkpoint.
    """
    groups: dict[str, list[str]] = {}
    for rollout_id, row in rows.items():
        groups.setdefault(row["group"], []).append(rollout_id)
    used = {}
    for members in groups.values():
        values = advantages([rows[rollout_id]["reward"] for rollout_id in members])
        for rollout_id, advantage in zip(members, values, strict=True):
            row = rows[rollout_id]
            result = json.loads(row["result"])
            used[rollout_id] = {"digest": digest(row), "advantage": advantage, "result": result}
    return {"step": step, "version": step, "parent": before.fingerprint, "rows": used}


# -- the process -----------------------------------------------------------------------------------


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
        self.rl = RlController(
            plane.plane,
            self.barrier,
            plane.actor,
            ListLoader(spec.prompts),
            group_size=GENERATIONS,
            keep_rollouts=spec.places.snapshots / KEPT_ROLLOUTS,
        )
        self.train = TrainPump(self.rl, self.anchors, groups_per_step=1)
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
        """Restore, train to the end, and write the final state for the audit."""
        await self._restore()
        write_atomically(self.spec.places.started(self.spec.life), "")
        async with self.engine.running(), asyncio.TaskGroup() as group:
            training = group.create_task(self.train.run(steps=self.spec.options.groups - 1))
            await self.pump.run()
            await training
            async with self.engine.exclusive("the end of the run"):
                # The last step may have become durable during a save, when no rows are cleared.
                await self.rl.tend()
            # Leaving `exclusive` has taken the final snapshot of the run.
        await self._write_evidence()
        await self.engine.close()

    async def _restore(self) -> None:
        """Restore a snapshot if there is one, load its checkpoint, and report the result."""
        restored = await self.engine.restore(if_none="start")
        self.train.load(restored.anchor or BOOTSTRAP)
        facts = restored.facts.get("controller", {})
        if restored.snapshot is not None:
            self.events.write(
                "restored",
                snapshot=restored.snapshot,
                continued=len(facts["continued"]),
                started_over=len(facts["started_over"]),
                not_started=len(facts["not_started"]),
                answered=len(facts["answered"]) + len(facts["kept"]),
            )

    # -- the end -------------------------------------------------------------------------------

    async def _write_evidence(self) -> None:
        """Write the final state as JSON, which the job's supervisor checks for lost work."""
        rows = await self.plane.get_rows(TRAIN, await self.plane.keys(TRAIN))
        capture = await self.plane.keys(CAPTURE)
        drawn = self.spec.rollouts
        found = gather(drawn, self.rl.ledger, rows, self._steps(), capture)
        write_atomically(self.spec.places.evidence, json.dumps(found))

    def _steps(self) -> dict[int, dict[str, Any]]:
        """Return the rows that each checkpointed step trained on, by step."""
        return {step: self.anchors.read(step)["rows"] for step in self.anchors.steps()}


def _config(options: Options) -> dict[str, Any]:
    """Return the engine's configuration for these job options."""
    return {
        "snapshot_attempt_interval_s": options.interval_s,
        "prepare_timeout_s": 60.0,
        "drain": "calls",
        "lease_s": 30.0,
        "renew_every_s": 5.0,
    }


def _servers(spec: Spec) -> list[GymServer]:
    """Return the kind, name and URL of each Gym server in this start of the job."""
    return [GymServer(kind, name, spec.url(name)) for name, kind in spec.servers.items()]


@asynccontextmanager
async def transfer_queue(spec: Spec) -> AsyncIterator[Plane]:
    """Start a local Ray with the real TransferQueue, and the coordinator as a Ray actor."""
    import ray

    from quiesce.participants.transfer_queue.cluster import start
    from quiesce.participants.transfer_queue.participant import TransferQueue

    local_ray.start(Path(spec.ray_folder))
    # Start the actor first, so that its process starts in parallel with TransferQueue's.
    actor = start_actor(_servers(spec), spec.token, run_token=spec.run_token)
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
    actor = GymCoordinator(_servers(spec), spec.token, run_token=spec.run_token)
    async with receiving(plane, spec.token, port) as url:
        yield Plane(plane, DataPlanePart(plane), f"memory:{url}", actor)


async def main(path: Path) -> None:
    """Start the data plane and run the trainer, configured by the spec file at `path`."""
    spec = Spec.load(path)
    places = spec.places
    events = EventLog(places.events)
    opening = transfer_queue if spec.options.data_plane == "transfer_queue" else memory
    async with opening(spec) as plane:
        write_atomically(places.sink, plane.sink)
        await as_local_actor(plane.actor).until_up(spec.options.deadline_s)
        await Trainer(spec, plane, events).live()


def log_to_stderr() -> None:
    logging.basicConfig(level="INFO", format="%(asctime)s %(name)s %(levelname)s %(message)s")
    logging.getLogger("httpx").setLevel("WARNING")


if __name__ == "__main__":
    log_to_stderr()
    asyncio.run(main(Path(sys.argv[1])))
