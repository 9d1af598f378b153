"""The part of the oracle that restores snapshots on another cluster and checks their rollouts."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

from attrs import define
from msgspec import structs

from quiesce import Participant, QuiesceError
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.story import Story
from tests.simulation.trainer import Disk, SimulatedTrainer, until_death

# The documented reasons for which a snapshot may leave out a rollout that has turns.
LIMITS = {"not_parked": "a call outlasted the save", "two_owners": "two replicas had a rollout"}
OTHER_COUNTS = ((1, 1, 1), (3, 1, 2))
MAX_RESTORED = 3  # This limits the snapshots that are restored per case.


@define
class Cut:
    """The open rollouts at one cut.

    Attributes:
        turns: The number of model replies that each unfinished rollout had received.
        finished: The finished rollouts whose rows had not been trained on.
    """

    turns: dict[str, int]
    finished: list[str]
    had_faults: bool
    had_deadline: bool
    root: Path | None = None


class Witness(Participant):
    """A participant that records what each snapshot must contain."""

    name = "witness"

    def __init__(self, trainer: SimulatedTrainer, cuts: dict[str, Cut]) -> None:
        self._trainer, self._cuts = trainer, cuts

    async def cut(self, attempt):
        rl, cluster = self._trainer.rl, self._trainer.cluster
        turns = {
            entry.rollout_id: max(
                cluster.wire.turns.get((entry.rollout_id, entry.lineage, rl.incarnation), 0),
                int((entry.expect_call or "0").removeprefix("call-")),
            )
            for entry in rl.ledger.entries()
            if entry.unfinished
        }
        finished = [entry.rollout_id for entry in rl.ledger.entries() if entry.needs_row]
        had_faults, had_deadline = bool(cluster.troubled_at_s), bool(attempt.answer_timeout_s)
        self._cuts[attempt.snapshot_id] = Cut(turns, finished, had_faults, had_deadline)
        return {}


def keep_copies(root: Path, cuts: dict[str, Cut]) -> None:
    """Copy each new snapshot into a root of its own, before it is pruned."""
    for path in root.glob("snapshot_*"):
        if (cut := cuts.get(path.name)) is not None and cut.root is None:
            cut.root = root.parent / path.name
            cut.root.mkdir(0o700)
            shutil.copy(root / "root.json", cut.root)
            shutil.copytree(root / "lineage", cut.root / "lineage")
            shutil.copytree(path, cut.root / path.name, copy_function=os.link)


async def check_snapshots(cluster: SimulatedCluster, cuts: dict[str, Cut]) -> None:
    story, published = cluster.story, {name: cut for name, cut in cuts.items() if cut.root}
    story.counts["snapshots"] += len(published)
    left_out = {name: _left_out(story, name, cut) for name, cut in published.items()}
    telling = [name for name, cut in published.items() if any(cut.turns.values()) or cut.finished]
    telling.sort(key=lambda name: (not published[name].had_faults, story.duration_s(1, name)))
    for number, name in enumerate(telling[:MAX_RESTORED]):
        counts = zip(("agents", "policies", "tools"), OTHER_COUNTS[number % 2], strict=True)
        other = SimulatedCluster(
            cuts[name].root, structs.replace(cluster.setup, **dict(counts)), story
        )
        await _check_restore(other, name, cuts[name], left_out[name])


def _left_out(story: Story, snapshot: str, cut: Cut) -> set[str]:
    facts = json.loads((cut.root / snapshot / "manifest.json").read_text())["facts"]
    reasons = {name: why for it in facts.values() for name, why in it.get("restarts", {}).items()}
    for name, why in reasons.items():
        if cut.turns.get(name) and why in LIMITS:
            story.meet_limit(f"left out of a snapshot: {LIMITS[why]}", f"{snapshot}: {name}")
        elif cut.turns.get(name) and cut.had_faults and cut.had_deadline:
            story.meet_limit("left out of a snapshot: it had not moved by the deadline", name)
        elif cut.turns.get(name):
            story.fail(f"left out of a snapshot: {why}", f"{snapshot}: {name}")
    return set(reasons)


async def _check_restore(
    cluster: SimulatedCluster, snapshot: str, cut: Cut, left_out: set[str]
) -> None:
    story = cluster.story
    for name in cluster.setup.servers:
        cluster.start(name)
    trainer = SimulatedTrainer(cluster, Disk(), lambda trainer: [Witness(trainer, {})])
    story.counts["snapshots restored"] += 1
    try:
        await until_death(trainer.process, trainer.restore(snapshot=snapshot))
    except QuiesceError as error:
        story.fail("a snapshot does not restore", f"{snapshot}: {error!r}")
        return
    finally:
        trainer.process.kill()
        cluster.kill_all()
    for name in cut.finished:
        if (entry := trainer.rl.ledger.get(name)) is None or not entry.needs_row:
            story.fail("a snapshot lacks a finished rollout", f"{snapshot}: {name}")
    given_up = {it.rpartition("_")[0] for it in left_out} if cluster.setup.bad_prompt else ()
    for name, turns in cut.turns.items():
        entry = trainer.rl.ledger.get(name)
        is_named = name in left_out or name.rpartition("_")[0] in given_up
        if turns and not is_named and (entry is None or entry.expect == "fresh"):
            story.fail("a snapshot silently lacks a rollout", f"{snapshot}: {name}: {entry}")
