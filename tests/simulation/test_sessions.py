"""A job whose tools are in a call at every save gets the same samples after a kill (H24)."""

from __future__ import annotations

import pytest

from quiesce.servers.resource.sessions import SessionsPart
from tests.simulation.cases import Case, Event
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.runner import play

pytestmark = pytest.mark.xdist_group("simulation")


def save_old_exports():
    """Make each session that is in a call lag behind its journal."""
    first = {}
    real = SessionsPart._boundary_before_call

    def oldest(part, name, session):
        return first.setdefault(session, real(part, name, session))

    SessionsPart._boundary_before_call = oldest


@pytest.mark.parametrize(
    ("tool", "plant"), [("replay", None), ("codec", None), ("codec", save_old_exports)]
)
def test_a_job_continues_after_crashes_in_mid_call(simulator, tool, plant):
    setup = JobSetup(tool=tool, has_slow_tools=True, tool_error=500)
    case = Case(setup, (Event(13, "crash"), Event(19, "crash")))
    assert simulator(play, case, is_strict=True, plant=plant).failures == {}
