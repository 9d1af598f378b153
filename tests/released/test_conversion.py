"""Opening what a release has stored alters none of it, and a kill at that time loses nothing."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quiesce.run.results_file import RESULTS_FILE
from tests.released import kept, named, unpack
from tests.released.jobs import Recording, finish_and_check, read_lines, running
from tests.released.model import Model

# Any unpickler of real classes raises this audit event.
READ_WITHOUT_PICKLES = """
import os, sys
from quiesce.cli import main

sys.addaudithook(lambda event, _: event == "pickle.find_class" and os._exit(99))
for command in ("list", "show", "verify", "rollouts"):
    assert main([command, "job"]) == 0, command
assert main(["report", "job", "--out", "report.html"]) == 0
"""
KILL_WHILE_ADDING_COLUMNS = """
import os, signal
from pathlib import Path
from quiesce.run.results_file import ResultsFile
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary

results = ResultsFile(Path("job"), BatchSummary(samples=2))
os.fsync = lambda _: os.kill(os.getpid(), signal.SIGKILL)
results.add([RolloutResult(id="", task_index=99, sample=n, status="ok", task="") for n in (0, 1)])
"""


def contents(folder: Path, pattern: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.glob(pattern) if path.is_file()}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("point", ["begun", "manifest_written", "renamed"])
@pytest.mark.parametrize("archive", kept("jobs/play.*"), ids=named)
@pytest.mark.usefixtures("forked_interpreters")
def test_a_job_survives_a_kill_before_its_first_new_snapshot_is_durable(
    archive: Path, point: str, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    before = contents(tmp_path, "job/snapshot_*/**/*")
    recording = Recording.read(tmp_path)
    model = Model()
    model.max_turns = 0
    with running(tmp_path, recording.command, model, QUIESCE_CRASH_AT=point) as job:
        job.wait_for(lambda: job.process.poll() or len(model.held) >= len(recording.held))
        job.process.send_signal(signal.SIGUSR1)
        job.finish(-signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError):  # Its servers may have noticed already.
            os.killpg(job.process.pid, signal.SIGKILL)
    assert before.items() <= contents(tmp_path, "job/snapshot_*/**/*").items()
    if not (step_log := tmp_path / "job" / "steps.jsonl").read_bytes():
        step_log.unlink()  # Release 0.2.0 logged no steps, so the log cannot be complete.
    finish_and_check(tmp_path)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("archive", kept("jobs/run.*")[:2], ids=named)
@pytest.mark.usefixtures("forked_interpreters")
def test_a_run_survives_a_kill_while_its_results_get_new_columns(
    archive: Path, tmp_path: Path
) -> None:
    unpack(archive, tmp_path)
    results = tmp_path / "job" / RESULTS_FILE
    before = results.read_bytes()
    exit_code = subprocess.call([sys.executable, "-c", KILL_WHILE_ADDING_COLUMNS], cwd=tmp_path)
    assert exit_code == -signal.SIGKILL
    assert results.with_name(f"{RESULTS_FILE}.tmp").exists()
    assert results.read_bytes() == before
    finish_and_check(tmp_path)
    assert len({frozenset(line) for line in read_lines(results)}) == 1


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "archive", [*kept("jobs/play.*"), *kept("jobs/run.*"), *kept("jobs/local_log.*")], ids=named
)
def test_reading_commands_write_nothing_and_load_no_pickle(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    before = contents(tmp_path, "job/**/*")
    subprocess.run([sys.executable, "-c", READ_WITHOUT_PICKLES], cwd=tmp_path, check=True)
    assert contents(tmp_path, "job/**/*") == before
