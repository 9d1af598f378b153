"""After a rollout has given up on a hung tool call, saves and weight updates continue."""

from __future__ import annotations

from functools import partial

import pytest

import quiesce
from quiesce.servers.resource import shared_calls
from tests.simulation.cases import Case, Event
from tests.simulation.jobs.cases import JobSetup
from tests.simulation.runner import play

pytestmark = pytest.mark.xdist_group("simulation")


def hang_one_command(isolation):
    real = JobSetup.task

    def task(setup, name, seed):
        made = real(setup, name, seed)
        if name == "task0":
            made["commands"][0][-1][0]["takes_s"] = 1e6
        return made

    JobSetup.task = task
    quiesce.Tool = partial(quiesce.Tool, isolation=isolation)
    shared_calls.MIN_LIMIT_S = 1.0


@pytest.mark.parametrize("mode", ["replay", "shared"])
def test_a_crash_after_a_hung_call_loses_no_turns(simulator, mode):
    is_shared = mode == "shared"
    setup = JobSetup(tool="codec" if is_shared else mode, habits=("limits_tool",), steps=2)
    plant = partial(hang_one_command, "shared" if is_shared else "per_session")
    story = simulator(play, Case(setup, (Event(62, "crash"),)), is_strict=True, plant=plant)
    assert (story.counts["events"], story.failures) == (1, {})
