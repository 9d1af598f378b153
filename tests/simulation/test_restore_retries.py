"""A job tries a failed restore again, but not forever."""

from __future__ import annotations

import pytest

from quiesce import Refused
from quiesce.jobs.lifecycle.gym import JobGym
from tests.simulation.cases import Case, Event
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.runner import play

pytestmark = pytest.mark.xdist_group("simulation")


@pytest.mark.parametrize(("entry", "step"), [("play", "restore"), ("run", "resume")])
def test_a_server_may_die_during_the_restore(simulator, entry, step):
    events = Event(4, "crash"), Event(5, "kill_server", after=step, pick=2)
    assert simulator(play, Case(JobSetup(entry), events), is_strict=True).failures == {}


def refuse_every_restore():
    async def refuse(*_):
        raise Refused("broken", "It never works.")

    JobGym.restore = refuse


def test_a_restore_that_always_fails_stops_the_job(simulator):
    case = Case(JobSetup(), (Event(4, "crash"),))
    story = simulator(play, case, is_strict=True, plant=refuse_every_restore)
    assert list(story.failures) == ["the program stops: RestoreFailed"]
