"""GRPO with trl, killed while it generates and while it optimizes, with and without quiesce.

    python -m tests.trl [--short] [FOLDER]     (make test-trl; FOLDER is kept for inspection)

There are three runs with the same seed. The first is undisturbed. The second is killed twice and
restored. The third is killed at the same points and has only trl's own checkpoints. Every optimizer
step must get the same input as in the first run. Then the second run deliberately goes back to
checkpoint 3. The script prints what the crashes cost, and fails if anything differs.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from attrs import frozen

from tests.docs.snippets import play
from tests.trl.probe import EXAMPLE
from tests.trl.run import Events, ExampleRun

# Checkpoints are written at steps 3, 6 and 9, so both kills lose at least one step.
GENERATING_STEP, OPTIMIZING_STEP, FIRST_CHECKPOINT, SECOND_CHECKPOINT = 5, 8, 3, 6
LOSS_TOLERANCE = 1e-6


@frozen
class Redone:
    """What an attempt repeated after a kill, and how long it took to reach new work."""

    turns: int
    tokens: int
    seconds: float


def of(kind: str, attempt: Events) -> Events:
    return [event for event in attempt if event["event"] == kind]


def redone(attempts: Sequence[Events]) -> Redone:
    """Return what the last of these attempts repeated."""
    *before, last = attempts
    known = {event["seed"] for attempt in before for event in of("turn", attempt)}
    again = [event for event in of("turn", last) if event["seed"] in known]
    new = next(event["at"] for event in of("turn", last) if event["seed"] not in known)
    (begins,) = of("begins", last)
    return Redone(len(again), sum(event["tokens"] for event in again), new - begins["at"])


def check_same(whole: Events, attempt: Events) -> int:
    """Check that each batch equals that of the undisturbed run, and return their number."""
    expected = {event["step"]: event for event in of("learns", whole)}
    learned = of("learns", attempt)
    for event in learned:
        step, other = event["step"], expected[event["step"]]
        for name, values in event["batch"].items():
            assert values == other["batch"][name], f"step {step}: {name} differ"
        off = abs(event["loss"] - other["loss"])
        assert off <= LOSS_TOLERANCE, f"step {step}: the loss is off by {off}"
    return len(learned)


def killed_and_restored(run: ExampleRun) -> list[Redone]:
    run.attempt(kill="generating", kill_step=GENERATING_STEP)
    run.attempt(kill="optimizing", kill_step=OPTIMIZING_STEP)
    run.attempt()
    resumed = [event["step"] for attempt in run.attempts for event in of("resumes", attempt)]
    assert resumed == [0, FIRST_CHECKPOINT, SECOND_CHECKPOINT], resumed
    return [redone(run.attempts[:2]), redone(run.attempts)]


def killed_without(run: ExampleRun, places: Sequence[dict[str, Any]]) -> list[Redone]:
    """Repeat the same kills, but leave each attempt only trl's last checkpoint."""
    generating, optimizing = places
    turn = {"kill_step": generating["step"], "kill_turn": generating["turn"]}
    for orders in (
        {"kill": "generating", **turn},
        {"from_step": FIRST_CHECKPOINT, "kill": "optimizing", "kill_step": optimizing["step"]},
        {"from_step": SECOND_CHECKPOINT, "last_step": optimizing["step"] + 1},
    ):
        shutil.rmtree(run.folder / "snapshots", ignore_errors=True)
        run.attempt(**orders, timer=False)
    return [redone(run.attempts[:2]), redone(run.attempts)]


def report(places: Sequence[dict[str, Any]], runs: dict[str, list[Redone]]) -> None:
    print("\n| killed | with | turns redone | tokens redone | seconds until new work |")
    print("|---|---|---|---|---|")
    for place, *costs in zip(places, *runs.values(), strict=True):
        where = f"step {place['step']}, {place['doing']}"
        for name, cost in zip(runs, costs, strict=True):
            print(f"| {where} | {name} | {cost.turns} | {cost.tokens} | {cost.seconds:.1f} |")


def report_cost(run: ExampleRun) -> None:
    """Print the cost of snapshots in an undisturbed run, and check that its reward still rises."""
    rewards = [event["reward"] for event in of("logs", run.attempts[0])]
    print("\nreward by step:", *(f"{reward:.2f}" for reward in rewards))
    assert sum(rewards[-3:]) > sum(rewards[:3]), "the reward does not move"
    attempts = (run.folder / "snapshots" / "attempts.jsonl").read_text(encoding="utf-8")
    pauses = [
        attempt["pause_s"]
        for attempt in map(json.loads, attempts.splitlines())
        if "pause_s" in attempt
    ]
    print(f"{len(pauses)} snapshots, each a pause of {statistics.median(pauses):.2f} s (median)")
    glue = (EXAMPLE / "rollouts.py").read_text(encoding="utf-8").splitlines()
    print(f"{len([line for line in glue if line.strip()])} lines of glue")


def follow_the_page(folder: Path) -> None:
    """Run the commands in docs/reference/trainer-loops.md as a reader would in a checkout.

    The pip lines are skipped, because this environment is the one that they create.
    """
    folder.mkdir()
    (folder / "examples").symlink_to(EXAMPLE.parent)
    play(
        EXAMPLE.parents[1] / "docs" / "reference" / "trainer-loops.md",
        folder,
        environment={"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        skip=lambda line: "pip" in line,
    )


def main(folder: Path, *, short: bool) -> None:
    model = Path(sys.prefix, "model")  # The Makefile has created it by running model.py.
    whole, saved, alone = (
        ExampleRun(folder / name, model) for name in ("whole", "killed", "alone")
    )

    first = whole.attempt()
    ours = killed_and_restored(saved)
    places = [event for attempt in saved.attempts for event in of("killed", attempt)]
    costs = {"quiesce": ours}
    if not short:
        costs["trl alone"] = killed_without(alone, places)
    back = saved.attempt(from_step=FIRST_CHECKPOINT, last_step=FIRST_CHECKPOINT + 2)
    assert of("resumes", back)[0]["step"] == FIRST_CHECKPOINT
    sampled = {event["step"] for event in of("turn", back)}
    assert sampled == {FIRST_CHECKPOINT + 1, FIRST_CHECKPOINT + 2}, "later steps are sampled again"

    batches = sum(check_same(first, attempt) for run in (saved, alone) for attempt in run.attempts)
    print(f"{batches} batches are those of the undisturbed run: tokens, masks, advantages, loss")
    follow_the_page(folder / "page")
    report(places, costs)
    report_cost(whole)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--short", action="store_true", help="omit the run without quiesce")
    parser.add_argument("folder", nargs="?", type=Path)
    given = parser.parse_args()
    if given.folder:
        given.folder.mkdir(parents=True)
    with TemporaryDirectory() as made:
        main((given.folder or Path(made)).resolve(), short=given.short)
