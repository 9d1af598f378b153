"""The simulation detects bugs, and a failure can be reproduced and shrunk."""

from __future__ import annotations

from functools import partial

import pytest

from tests.simulation.cases import Case, Event, Setup, parts_case
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.planted import BUGS, JOB_BUGS, plant
from tests.simulation.runner import play, shrink

pytestmark = [pytest.mark.xdist_group("simulation"), pytest.mark.timeout(600)]


RESTORE = Event(3, "save"), Event(9, "crash")
EVENTS = {
    "wrong row: token_ids": (),
    "wrong row: states": RESTORE,
    "wrong row: policy_version": (Event(3, "update", for_s=1),),
    "start-over": (Event(6, "restart"),),
    "a snapshot silently lacks a rollout": RESTORE,
    "left out of a snapshot": (Event(6, "restart"), Event(6, "save")),
    "a healthy server was held": (Event(6, "freeze", for_s=100), Event(6, "save")),
    "no last snapshot": (Event(6, "kill", for_s=50), Event(6, "save_before", for_s=30)),
    "left behind": (),
}
CRASH = (Event(8, "crash"),)
JOB_CASES = {
    "wrong result: tool output": Case(JobSetup(tool="codec", turns=3), CRASH),
    "wrong versions": Case(JobSetup(steps=2)),
    "wrong reward": Case(JobSetup("run")),
    "wrong tokens": Case(JobSetup(evaluates=True, forks=True)),
    "stale tokens": Case(JobSetup("stream", steps=2, max_staleness=0)),
    "samples are missing": Case(JobSetup("stream", steps=2)),
    "repeated work: model": Case(JobSetup("run", turns=3), CRASH),
    "a bad sample is discarded": Case(JobSetup(habits=("catches",), flaw="model_500", turns=1)),
    "wrong result: model status 500": Case(
        JobSetup(habits=("catches",)), (Event(4, "model_broken", for_s=5),)
    ),
    "slow job": Case(JobSetup()),
}


@pytest.mark.sampled(5)
@pytest.mark.parametrize("failure", BUGS | JOB_BUGS)
def test_the_oracle_finds_a_planted_bug(simulator, failure):
    case = JOB_CASES.get(failure) or Case(events=EVENTS[failure])
    assert simulator(play, case).failures == {}
    found = simulator(play, case, plant=partial(plant, failure)).failures
    assert any(kind.startswith(failure) for kind in found), found


@pytest.mark.parametrize("case", [parts_case(1), Case(JobSetup(), CRASH)], ids=["parts", "job"])
def test_a_seed_determines_every_request(simulator, case):
    first, second = (simulator(play, case, is_verbose=True) for _ in range(2))
    assert first.counts["events"]
    assert [line[:50] for line in first.lines] == [line[:50] for line in second.lines]


def test_shrinking_keeps_only_what_the_failure_needs(simulator):
    failure = "wrong row: states"
    case = Case(Setup(policies=2), (Event(1, "update"), *RESTORE))
    shrunk = simulator(shrink, case, failure, plant=partial(plant, failure))
    assert shrunk == Case(Setup(), RESTORE)
