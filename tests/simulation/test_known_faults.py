"""Each known fault is a strict expected failure, so its row cannot outlive its repair."""

from __future__ import annotations

import pytest

from tests.simulation.cases import Case, Event
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.jobs.known_faults import KNOWN_FAULTS, set_aside
from tests.simulation.runner import play
from tests.simulation.story import Story

pytestmark = pytest.mark.xdist_group("simulation")


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a known fault")
@pytest.mark.parametrize("fault", KNOWN_FAULTS, ids=lambda fault: fault.name)
def test_a_job_does_no_harm(simulator, fault):
    assert fault.explains[0] not in simulator(play, fault.example, is_strict=True).failures


def test_each_known_fault_applies_to_its_example():
    assert [fault.name for fault in KNOWN_FAULTS if not fault.applies_to(fault.example)] == []


@pytest.mark.parametrize("entry", ["play", "stream", "run"])
def test_no_failure_of_a_simple_agent_is_expected_after_a_crash(entry):
    failures = {kind: "" for fault in KNOWN_FAULTS for kind in fault.explains}
    story = Story(0, failures=dict(failures))
    set_aside(Case(JobSetup(entry), (Event(5, "crash"), Event(9, "preempt"))), story)
    assert story.failures == failures
