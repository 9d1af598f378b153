"""The comparison's training contenders at a tiny size. No test asserts on a timing."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
from attrs import asdict

from benchmarks.child import child
from benchmarks.comparison import training
from benchmarks.comparison.figures import blocks, outcomes
from benchmarks.comparison.scenario import Sample, Scenario

pytestmark = pytest.mark.slow

# The steps alone sleep for over 9 s, so the kill comes before the end on any machine.
TINY = Scenario(
    steps=6,
    groups_per_step=1,
    group_size=2,
    turns=3,
    max_turns=8,
    train_s=80,
    kills=1,
    kill_every_s=300,
    speedup=50,
)


async def test_every_contender_trains_on_the_right_rollouts_and_fills_the_tables() -> None:
    contenders = (training.JOB, training.RESTARTS, training.KEEPS, training.DROPS)
    rows = await training.training(TINY, contenders)
    assert [row["kills"] for row in rows] == [1] * 4 + [0] * 4
    *waiting, _ = outcomes(rows)
    assert (
        len({runs.mean("needed_tokens") for one in waiting for runs in (one.killed, one.calm)}) == 1
    )
    assert [one.calm.tokens_wasted for one in waiting] == [0, 0, 0]
    assert [one.killed.long_trained for one in waiting] == [1, 1, 1]
    tables = blocks({"training": {"machine": "", "setup": asdict(TINY), "rows": rows}})
    assert all(contender.name in tables["headline"] for contender in contenders)


@pytest.mark.parametrize(
    ("contender", "first_calls"),
    [
        (training.RESTARTS, [2, 2, 2, 2]),
        (training.KEEPS, [1, 1, 1, 1]),
        (training.KEEPS_GROUPS, [1, 1, 1, 1]),
    ],
    ids=["restarts", "keeps", "keeps-groups"],
)
async def test_only_the_restarting_loop_plays_steps_after_its_checkpoint_again(
    contender: training.Contender, first_calls: list[int], tmp_path: Path
) -> None:
    """The kill comes after the last step, and no step has a checkpoint."""
    scenario = Scenario(steps=2, groups_per_step=1, group_size=2, checkpoint_every=3, speedup=100)
    model = training.CountingModel(scenario)
    module = f"benchmarks.comparison.{contender.module}"
    async with model.served():
        given = {"model": model.url, "scenario": asdict(scenario), "options": contender.options}
        for _ in range(2):
            async with child(module, tmp_path, **given) as process:
                weights = await process.call("run")
        begun = Counter(call.rollout for call in model.calls if call.turn == 0)
    training.check(contender, scenario, [Sample(*sample) for sample in weights])
    assert [begun[rollout] for rollout in range(4)] == first_calls
