"""A setting that both entry points have takes the same text, and has the same effect."""

import asyncio

import pytest

from quiesce import Job
from tests.jobs.run_folder import Folder

AGENT = "tests.jobs.test_shared_settings:sleeper"


async def sleeper(task):
    await asyncio.sleep(task["sleep_s"])
    return 1.0


@pytest.mark.parametrize("entry_point", ["job", "run"])
async def test_durations_and_configuration_keys(tmp_path, model, entry_point):
    folder = Folder(tmp_path, model)
    tasks = [{"sleep_s": 3600}]
    if entry_point == "job":
        settings = {"timeout_s": "0.01m", "config": {"keep_latest": "1"}}
        async with Job(folder.out, agent=AGENT, model=model.url, **settings) as job:
            [[rollout]] = await job.play(1, tasks)
        error = rollout.error
        with pytest.raises(ValueError, match="keep_latest"):
            Job(folder.out, agent=AGENT, model=model.url, config={"keep_latest": "0"})
    else:
        folder.write(tasks)
        flags = "--timeout", "0.01m", "--config", "keep_latest=1", "--con", "1"
        await asyncio.to_thread(folder.run, *flags, agent=("--agent", AGENT))
        error = folder.results()[0]["error"]
        code, _, err = await asyncio.to_thread(folder.run, "--config", "keep_latest=0")
        assert (code, "keep_latest" in err) == (2, True)
    assert "0.6 s" in error
