"""A job that crashes has the same rows, weights and model calls as one that never crashes."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from attrs import evolve

from quiesce import Config
from quiesce.testing import check_loop
from tests.crashes.parity.checking import check, whole
from tests.crashes.parity.learners import PLANS
from tests.crashes.parity.played import play, tools
from tests.crashes.parity.runs import Crash, run
from tests.harness.job import CONFIG

pytestmark = pytest.mark.timeout(900)  # Without sampling, one test runs a hundred jobs.
# The total turns of each plan's job. Its weights are a digest of rows, so new columns change these.
ALL_TURNS = {"beside": 36, "ahead": 35, "by turns": 37}
TURNS = [(name, turn) for name, turns in ALL_TURNS.items() for turn in range(turns + 1)]
CONFIGS = [
    evolve(CONFIG, drain=drain, release_at=release_at)
    for drain in ("calls", "none")
    for release_at in ("publish", "cut")
]
# At these delays, the reply is in flight to the agent, has arrived, or the next call has begun.
AFTER_S = (0.0, 0.003, 0.2)
WAYS = [
    (config, Crash(turns=0, after_s=after_s, lost=lost, dies=dies))
    for config in CONFIGS
    for after_s in AFTER_S
    for lost in (0, 2)
    for dies in ("trainer", "everything", "everything, moves")
]
Sample = Callable[[Any, int], list[Any]]


def test_the_loop_alone_is_restored_exactly() -> None:
    """If the loop is not restored exactly, no job that uses it can be."""
    task = {"say": "hello", "generation": 0, "alone": False}
    services = [partial(tools, name) for name in ("dice", "notes", "judge")]
    says = [
        '{"sides": 6, "more": true}',
        '{"sides": 20, "more": true}',
        '{"sides": 4, "more": false}',
    ]
    check_loop(play, task, model=says, servers=services)


@pytest.mark.parametrize("name", PLANS)
def test_the_baseline_job_is_deterministic(name: str) -> None:
    """The other tests compare against this job. It has short and long rollouts, and gives the same
    results with different message latencies."""
    lengths = [row["turns"] for row in whole(PLANS[name]).rows.values()]
    assert (sum(lengths), {1, 2, 5} - set(lengths)) == (ALL_TURNS[name], set())
    check(run(PLANS[name], seed=2))


@pytest.mark.tries("job crashed at a turn's end")
@pytest.mark.sampled(15)
@pytest.mark.parametrize(("name", "turn"), TURNS)
def test_a_crash_at_any_turn_changes_no_result(
    name: str, turn: int, sample: Sample, tried: Callable[[], None]
) -> None:
    for config, crash in sample(WAYS, 1):
        check(run(PLANS[name], [evolve(crash, turns=turn)], config))
        tried()


@pytest.mark.tries("job crashed three times")
@pytest.mark.parametrize("name", PLANS)
def test_three_crashes_change_no_result(
    name: str, sample: Sample, tried: Callable[[], None]
) -> None:
    """The crashes happen at random points, including during a save and during a restore."""
    for seed in sample(range(50), 2):
        config, crashes = three(random.Random(seed))
        check(run(PLANS[name], crashes, config, seed))
        tried()


def three(chance: random.Random) -> tuple[Config, list[Crash]]:
    config, _ = chance.choice(WAYS)
    crashes = [
        evolve(
            chance.choice(WAYS)[1],
            turns=chance.randrange(7),
            saves=chance.randrange(4),
            in_save_s=chance.choice([None, chance.uniform(0, 0.06), chance.uniform(0, 3)]),
            in_restore_s=chance.choice([None, chance.uniform(0, 0.06), chance.uniform(0, 3)]),
        )
        for _ in range(3)
    ]
    return config, crashes


@pytest.mark.tries("snapshot restored twice")
@pytest.mark.parametrize("name", PLANS)
def test_restoring_one_snapshot_twice_changes_no_result(
    name: str, sample: Sample, tried: Callable[[], None]
) -> None:
    turns = 4 if name == "by turns" else 10  # No checkpoint may fall between the two crashes.
    for config, crash in sample(WAYS, 2):
        crashes = [evolve(crash, turns=turns), evolve(crash, turns=3, saves=0, lost=0)]
        done = run(PLANS[name], crashes, config)
        first, second = (restart.cut for restart in done.restarts)
        assert first == second is not None
        check(done)
        tried()
