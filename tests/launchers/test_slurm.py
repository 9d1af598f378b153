"""examples/launchers/train.sbatch under a real Slurm."""

import tempfile
from pathlib import Path

import pytest

from tests.jobs.support import finish, python, saved_turns
from tests.launchers.slurm import Slurm
from tests.launchers.support import (
    EXAMPLES,
    ROLLOUTS_PER_STEP,
    arguments,
    hold_last_turn,
    is_held,
    steps_in,
)

pytestmark = [pytest.mark.launchers, pytest.mark.timeout(900)]
SAVED = [2] * ROLLOUTS_PER_STEP


@pytest.fixture
def slurm():
    # Slurm's sockets need a short path.
    with tempfile.TemporaryDirectory() as folder, Slurm(Path(folder)).running() as running:
        yield running


@pytest.fixture
def job(model, slurm, tmp_path):
    """Yield the id of a job that is in the middle of step 2."""
    hold_last_turn(model, step=2)
    log = tmp_path / "log"
    script = "train.sbatch", *arguments(tmp_path, model)
    job = slurm.run("sbatch", "--parsable", f"--output={log}", *script, cwd=EXAMPLES)
    slurm.wait_until(lambda: is_held(model, step=2) or slurm.field(job, "State") == "FAILED")
    assert is_held(model, step=2), log.read_text()
    yield job
    print(log.read_text())


def test_a_preempted_job_is_requeued_and_repeats_no_turn(model, slurm, job, tmp_path):
    urgent = slurm.run("sbatch", "--parsable", "--partition=high", "--wrap=sleep infinity")
    slurm.wait_until(lambda: slurm.field(urgent, "State") == "RUNNING")
    assert slurm.wait_for_end(job) == "PENDING"
    assert saved_turns(tmp_path / "rollouts") == SAVED
    slurm.wait_until(lambda: not model.held)
    model.release()
    slurm.run("scancel", urgent)
    slurm.wait_until(lambda: slurm.field(job, "State") != "PENDING")
    assert slurm.wait_for_end(job) == "COMPLETED"
    assert model.repeated == set()
    with python("train.py", *arguments(tmp_path / "undisturbed", model), cwd=EXAMPLES) as process:
        expected = steps_in(finish(process)[1])
    assert len(expected) == 3
    assert steps_in((tmp_path / "log").read_text()) == expected


def test_a_job_near_its_time_limit_saves_and_requeues_itself(slurm, job, tmp_path):
    slurm.run("scontrol", "update", "PartitionName=low", "State=DOWN")  # Keep the job queued.
    slurm.run("scontrol", "update", f"JobId={job}", "EndTime=now+150")
    assert slurm.wait_for_end(job) == "PENDING"
    assert saved_turns(tmp_path / "rollouts") == SAVED


def test_a_cancelled_job_saves_and_stays_cancelled(slurm, job, tmp_path):
    slurm.run("scancel", job)
    assert slurm.wait_for_end(job) == "CANCELLED"
    assert saved_turns(tmp_path / "rollouts") == SAVED
