"""A bad sample keeps its result, an agent may overcome an error, and no outage is scored."""

from __future__ import annotations

import pytest

from tests.simulation.cases import Case, Event
from tests.simulation.jobs.cases import FLAWS, JUDGE_FLAWS, TOOL_FAULTS, JobSetup
from tests.simulation.runner import play

pytestmark = pytest.mark.xdist_group("simulation")

CATCHES = ("catches",)
OUTAGES = ["model_broken", "model_unreachable", "judge_broken", "judge_unreachable", *TOOL_FAULTS]


@pytest.mark.parametrize("flaw", FLAWS)
def test_a_bad_sample_reaches_the_trainer(simulator, flaw):
    judge = "undeclared" if flaw in JUDGE_FLAWS else "none"
    setup = JobSetup(
        tool="stateless", habits=CATCHES, judge=judge, flaw=flaw, turns=1, returns_errors=True
    )
    story = simulator(play, Case(setup), is_strict=True)
    assert story.failures == {}
    assert story.counts["bad samples kept"]


def test_a_held_failure_survives_the_loss_of_its_worker_and_then_a_crash(simulator):
    setup = JobSetup(entry="run", flaw="malformed", has_slow_tools=True, steps=3, turns=3)
    events = Event(9, "kill_server", for_s=1, pick=26), Event(16, "crash")
    story = simulator(play, Case(setup, events), is_strict=True)
    assert story.failures == {}
    assert story.counts["bad samples kept"]


def test_an_agent_that_raises_is_sampled_again_by_default(simulator):
    story = simulator(play, Case(JobSetup(flaw="malformed")), is_strict=True)
    assert (story.failures, story.counts["bad samples kept"]) == ({}, 0)


def test_a_job_continues_after_its_whole_first_step_has_failed(simulator):
    story = simulator(play, Case(JobSetup(starts_weak=True, steps=2, turns=1)), is_strict=True)
    assert (story.failures, story.counts["bad samples kept"]) == ({}, 16)


@pytest.mark.parametrize("error", ["retired", "overload", "quota"])
def test_an_agent_falls_back_to_its_second_judge(simulator, error):
    setup = JobSetup(habits=("falls_back",), judge="declared", first_judge=error, turns=1)
    assert simulator(play, Case(setup), is_strict=True).failures == {}


@pytest.mark.parametrize("model", ["policy", "judge"])
def test_an_agent_renews_its_token(simulator, model):
    setup = JobSetup(judge="undeclared", expired_token=model, turns=1)
    assert simulator(play, Case(setup), is_strict=True).failures == {}


def test_a_call_with_a_renewed_token_may_run_into_the_agents_time_limit(simulator):
    setup = JobSetup(habits=("limits_model",), flaw="model_timeout", expired_token="policy")
    assert simulator(play, Case(setup, seed=915114434), is_strict=True).failures == {}


@pytest.mark.parametrize("outage", OUTAGES)
def test_an_outage_is_not_scored(simulator, outage):
    setup = JobSetup(tool="stateless", habits=CATCHES, judge="undeclared", returns_errors=True)
    story = simulator(play, Case(setup, (Event(4, outage, for_s=5),)), is_strict=True)
    assert story.failures == {}
    assert story.counts["requests refused"]
