"""The simulation can fail, and a failure can be repeated and shrunk."""

from __future__ import annotations

from functools import partial

import pytest

from tests.simulation.cases import Case, Event, Setup, case_of
from tests.simulation.planted import BUGS, plant
from tests.simulation.runner import play, shrink

pytestmark = [pytest.mark.xdist_group("simulation"), pytest.mark.timeout(600)]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("failure", BUGS)
def test_ordinary_seeds_find_a_planted_bug(simulator, failure):
    stories = (simulator(play, case_of(seed), plant=partial(plant, failure)) for seed in range(100))
    assert any(kind.startswith(failure) for story in stories for kind in story.failures)


def test_a_seed_determines_every_request(simulator):
    first, second = (simulator(play, case_of(1), is_verbose=True) for _ in range(2))
    assert first.counts["events"]
    assert [line[:50] for line in first.lines] == [line[:50] for line in second.lines]


def test_shrinking_keeps_only_what_the_failure_needs(simulator):
    needed, failure = (Event(3, "save"), Event(9, "crash")), "wrong row: states"
    case = Case(Setup(policies=2), (Event(1, "update"), *needed))
    shrunk = simulator(shrink, case, failure, plant=partial(plant, failure))
    assert shrunk == Case(Setup(), needed)
