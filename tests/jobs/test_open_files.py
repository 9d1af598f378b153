"""Jobs under a low limit on open files."""

import pytest

from quiesce import Job, JobError
from quiesce.jobs.checks import capacity
from tests.jobs.model import wait_until
from tests.jobs.run_folder import AGENT, Folder
from tests.jobs.support import expected, finish, options, python, tasks_of

pytestmark = pytest.mark.new_interpreters


def run_with_limits(folder, soft, hard):
    code = (
        "import resource, runpy\n"
        f"resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
        "runpy.run_module('quiesce', run_name='__main__')"
    )
    line = ("run", "tasks.jsonl", "--model", folder.model.url, "--out", "out", *AGENT)
    return python("-c", code, *line, "--concurrency", 5000, cwd=folder.path)


def test_a_run_raises_the_soft_limit_and_refuses_only_what_exceeds_the_hard_one(model, tmp_path):
    folder = Folder(tmp_path, model)
    tasks = tasks_of(1, 70, turns=1)
    folder.write(tasks)
    with run_with_limits(folder, 64, 128) as process:
        status, _, errors = finish(process)
    assert (bool(status), model.calls) == (True, {})
    assert "ulimit" in errors
    assert "Traceback" not in errors
    model.holds = lambda prompt, turn: True
    with run_with_limits(folder, 64, 512) as process:
        wait_until(lambda: len(model.held) == len(tasks) or process.poll() is not None)
        model.release()
        assert finish(process)[0] == 0
    folder.assert_complete(tasks)
    assert not model.repeated


async def test_a_job_counts_the_rollouts_that_would_play_at_once(model, tmp_path, monkeypatch):
    room_for_four = capacity.FILES_PER_PROCESS + 4 * capacity.FILES_PER_ROLLOUT
    monkeypatch.setattr(capacity, "raise_limit", lambda: room_for_four)
    tasks = tasks_of(1, 3, turns=1)
    async with Job(tmp_path / "play", **options(model.url)) as job:
        with pytest.raises(JobError, match="ulimit"):
            await job.play(1, tasks)
        with pytest.raises(JobError, match="ulimit"):
            await job.evaluate(tasks, samples=2)
        assert not model.calls
        assert (await job.play(1, tasks[:2]))[1][1].result == expected(tasks[1], 1)
    async with Job(tmp_path / "stream", **options(model.url, tasks=tasks)) as job:
        with pytest.raises(JobError, match="Playing 6 rollouts"):
            await anext(job.stream(100))
        assert len(await anext(job.stream(2, max_staleness=0))) == 2
