"""A power cut while `quiesce run` ends and releases its log loses no result or conversation."""

import random

import pytest

from quiesce.rollouts import read
from tests import sampling
from tests.crashes.file_systems import on_each
from tests.jobs.model import Model
from tests.jobs.run_folder import Folder
from tests.jobs.support import tasks_of

pytestmark = pytest.mark.timeout(7200)  # This allows for running all cases.


@on_each("power cuts of a run")
def test_a_run_that_was_ending_is_complete_after_a_power_cut(disk, sample, tried):
    last_request_at = 0

    def note_request(prompt, turn):
        nonlocal last_request_at
        last_request_at = disk.now()
        return False

    with disk, Model().running() as model:
        folder = Folder(disk.live, model)
        folder.write(tasks := tasks_of("", 2))
        folder.kill_at_turn(2)
        model.holds = note_request
        assert folder.run()[0] == 0
        model.release()
        disk.unplug()
        states = disk.states(random.Random(sampling.name()))
        for state in sample([state for state in states if state.at > last_request_at], 2):
            tried()
            model.calls.clear()
            with disk.after(state) as live:
                folder = Folder(live, model)
                folder.write(tasks)
                has_log = any(folder.out.glob("snapshot_*/data_plane/rows-*.log"))
                assert folder.run()[0] == 0, state
                folder.assert_complete(tasks)
                assert [history.turns for history in read(folder.out)] == [3, 3], state
            assert {turn for _, turn in model.calls} <= ({2} if has_log else set()), state
