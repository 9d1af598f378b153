"""A job marks the turns that it cannot attribute, and not those of ordinary agents (W77)."""

import pytest

from quiesce import Job
from tests.jobs import doubtful_agents
from tests.jobs.doubtful_agents import LATE, TIMELY


@pytest.fixture
def new_job(model, tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    return lambda **options: Job(tmp_path / "job", model=model.url, on_error="return", **options)


@pytest.mark.parametrize("in_thread", [False, True])
async def test_any_timer_may_be_a_deadline(new_job, in_thread):
    ways = [*LATE, *TIMELY]
    async with new_job(agent=doubtful_agents.wait_for_reply) as job:
        groups = await job.play(1, [{"way": way, "in_thread": in_thread} for way in ways])
    marks = {way: it.error or it.doubtful for way, [it] in zip(ways, groups, strict=True)}
    assert marks == {way: way in LATE for way in ways}
