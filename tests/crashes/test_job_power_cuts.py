"""After a power cut at any write, a real job trains on the right samples and repeats no reply."""

import json
import random

import pytest

from tests import sampling
from tests.crashes.file_systems import on_each
from tests.jobs.model import Model
from tests.jobs.support import expected, finish, python, tasks_of

pytestmark = pytest.mark.timeout(7200)  # This allows for running all cases.

TRAINED = [
    [[expected(task, 0), expected(task, 1)] for task in tasks_of(step)] for step in (1, 2, 3, 4)
]


def train(model, folder):
    """Run the trainer to its end, and return all that it has trained on."""
    arguments = "-m", "tests.jobs.trainer", model.url, "blocking"
    with python(*arguments, cwd=folder, env={"WRITES_AHEAD": "1"}) as process:
        code, _, log = finish(process)
    assert code == 0, log
    return json.loads((folder / "weights.json").read_text())


@on_each("power cuts of a job")
def test_a_job_continues_after_a_power_cut(disk, sample, tried):
    used_at = {}  # For each reply, the disk's position when its agent had acted on it.

    def note_request(prompt, turn):
        used_at[prompt, turn - 1] = disk.now()
        return False

    with disk, Model().running() as model:
        model.holds = note_request
        assert train(model, disk.live) == TRAINED
        model.release()
        disk.unplug()
        for state in sample(list(disk.states(random.Random(sampling.name()))), 2):
            tried()
            model.calls.clear()
            with disk.after(state) as live:
                assert train(model, live) == TRAINED, state
            used = {call for call, at in used_at.items() if at <= state.at}
            assert not used & model.calls.keys(), state
