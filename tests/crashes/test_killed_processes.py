"""Sends SIGKILL to each process of a job, at each labelled point of a save, a restore and the work
in between. The processes and sockets are real, and the data plane is in the trainer's memory.

The killed process is restarted. A restore must then choose the newest published snapshot, and every
rollout must end as if nothing had been killed.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("gymnasium", reason="the job uses parts of the demo (extra demo)")

from quiesce import storage
from quiesce.storage.folder.maintenance import read_catalog
from tests.crashes.support import Sample, Tried
from tests.kills import matrix
from tests.kills.job import SubprocessJob
from tests.kills.processes import SERVERS

Jobs = Callable[..., SubprocessJob]
# This allows for all cases on a busy machine. The only timers that tests wait for are leases.
pytestmark = pytest.mark.timeout(300)

BEFORE_THE_COMMIT = ("prepare.asked", "drain.asked")
# Short timeouts for the one test that lets leases and deadlines expire.
SHORT = {
    "prepare_timeout_s": 2.0,
    "commit_timeout_s": 2.0,
    "resume_timeout_s": 1.0,
    "resume_attempts": 2,
    "lease_s": 3.0,
    "renew_every_s": 0.5,
}


@pytest.fixture
def jobs(tmp_path: Path) -> Iterator[Jobs]:
    """Yield a function that starts a job with the given engine settings and saves a snapshot."""
    started: list[SubprocessJob] = []

    def start(**engine: Any) -> SubprocessJob:
        job = SubprocessJob(tmp_path, **engine)
        started.append(job)
        job.start("model", *SERVERS, "trainer")
        job.saves()
        return job

    yield start
    for job in started:
        job.stop()


def test_the_matrix_covers_every_crash_point_in_storage() -> None:
    """A newly labelled crash point must be added to the matrix."""
    sources = Path(storage.__file__).parent.rglob("*.py")
    labels = {
        label for path in sources for label in re.findall(r'point\("(\w+)"\)', path.read_text())
    }
    known = {*matrix.OF_A_TRAINER, matrix.GOING_BACK, matrix.OF_A_BUCKET}
    assert {f"disk.{label}" for label in labels} == {
        place for place in known if place.startswith("disk.")
    }


@pytest.mark.tries("trainer killed")
def test_the_job_is_restored_after_the_trainer_is_killed(
    jobs: Jobs, sample: Sample, tried: Tried
) -> None:
    """The controller and coordinator die with it. The servers keep their holds and runs."""
    job = jobs()
    for place in sample(matrix.OF_A_TRAINER, 5):
        job.places["trainer"].wait_for(place)
        job.dies("trainer")
        tried()
        if place not in matrix.OTHERWISE:
            assert len(job.unpublished()) == (place in matrix.BEFORE_PUBLISHED), place
        job.restores()
    job.finish()


@pytest.mark.tries("trainer killed in a restore")
def test_the_job_is_restored_after_the_trainer_is_killed_in_a_restore(
    jobs: Jobs, sample: Sample, tried: Tried
) -> None:
    """The next trainer restores the same snapshot. A decision to go back is final as soon as it is
    on disk (R5, R9)."""
    job = jobs()
    job.saves()
    trainer = job.places["trainer"]
    trainer.wait_for("disk.sealed")  # This leaves a draft for the next trainer to clean up.
    job.dies("trainer")
    newest, before, *_ = read_catalog(job.folder.root).eligible
    for place in (matrix.SWEEPING, *sample(matrix.RESTORING, 2), matrix.GOING_BACK):
        goes_back = place == matrix.GOING_BACK
        if goes_back:
            job.folder.chosen.write_text(before, encoding="utf-8")
        trainer.wait_for(place)
        job.start_trainer()
        job.dies("trainer")
        tried()
        assert job.newest() == (before if goes_back else newest), place
    job.folder.chosen.unlink()
    job.restores()
    job.finish()


@pytest.mark.tries("Gym server killed")
@pytest.mark.parametrize("server", SERVERS)
def test_the_job_is_restored_after_a_server_is_killed(
    jobs: Jobs, server: str, sample: Sample, tried: Tried
) -> None:
    """The server restarts empty. The interrupted save fails or is complete, and the next one works.
    An interrupted restore fails with an error, and the next one works. No server activates a
    restore that one of them has lost (R1)."""
    job = jobs()
    for place in sample(matrix.OF_A_SERVER[server], 2):
        job.places[server].wait_for(place)
        job.dies(server)
        tried()
        job.start(server)
        job.saves()
        job.kill("trainer")
        job.restores()
    for place in sample(matrix.OF_A_SERVER_IN_A_RESTORE, 1):
        job.kill("trainer")
        job.places[server].wait_for(place)
        job.start_trainer()
        job.dies(server)
        tried()
        job.start(server)
        job.restores()
    job.finish()


@pytest.mark.tries("process stopped")
def test_a_process_stopped_until_the_leases_expire_aborts_the_save(
    jobs: Jobs, sample: Sample, tried: Tried
) -> None:
    """The save is aborted, even if the stopped process wakes up and finds that save's messages
    still queued. If the trainer never comes back, all servers resume (H3)."""
    job = jobs(**SHORT)
    places = *BEFORE_THE_COMMIT, "commit.asked"
    asked = [(server, place) for server in SERVERS for place in places]
    for server, place in sample(asked, 1):
        job.stops(server, place)
        tried()
        job.aborts()
        job.processes.send(server, signal.SIGCONT)
        job.saves()
    for place in sample(("save.drain.late", "save.commit.late", "save.cut.late"), 1):
        job.stops("trainer", place)
        tried()
        job.until(job.everyone_runs, "the leases were over")
        job.processes.send("trainer", signal.SIGCONT)
        job.aborts()
        job.saves()
    job.places["trainer"].wait_for("save.commit.late")
    job.dies("trainer")
    job.until(job.everyone_runs, "the leases were over")
    job.restores()
    job.finish()
