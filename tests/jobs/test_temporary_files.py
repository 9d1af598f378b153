"""A job deletes the temporary files of its killed and stopped runs, and no others."""

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from tests.jobs import agents
from tests.jobs.crashing import a_worker, job_in, playing
from tests.jobs.model import until
from tests.jobs.support import wait_until_gone


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    (folder := tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


def job_with_notes(folder, model):
    agent = partial(agents.add_up_with_notes, model=f"{model.url}/v1")
    return job_in(folder, model, agent=agent, workers=1)


def folders_with_notes(temporary):
    return {path.parent for path in temporary.rglob("notes")}


async def test_after_a_kill_only_the_files_of_results_are_left(model, tmp_path, temporary):
    async with job_with_notes(tmp_path / "job", model) as job, playing(job, model) as play:
        os.kill(worker := a_worker(), signal.SIGKILL)
        wait_until_gone([worker])
        model.release()
        groups = await play
    named = {Path(group[0].result["folder"]) for group in groups}
    assert folders_with_notes(temporary) == named
    assert set(temporary.glob("q?????????[a-z2-7]*")) == {folder.parent for folder in named}


async def test_a_job_leaves_the_files_of_another_job(model, tmp_path, temporary):
    async with job_with_notes(tmp_path / "first", model) as job, playing(job, model) as play:
        os.kill(a_worker(), signal.SIGKILL)
        await until(lambda: len(folders_with_notes(temporary)) == 8)
        async with job_with_notes(tmp_path / "second", model):
            pass
        assert len(folders_with_notes(temporary)) == 8
        assert not play.done()
    assert not folders_with_notes(temporary)
