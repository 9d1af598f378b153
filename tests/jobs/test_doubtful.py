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


async def test_a_reply_that_passes_through_memory_marks_both_rollouts(new_job):
    shared = {
        "polling": {"way": "polling"},
        "leader ends last": {"way": "polling", "stays_s": 0.3},
        "worker ends first": {"way": "polling", "in_worker": True},
        "condition": {"way": "condition"},
        "queue": {"way": "queue"},
        "queue and own turn": {"way": "queue", "calls": True},
    }
    tasks = shared | {
        "permit": {"way": "condition", "calls": True},
        "rate limiter": {"way": "polling", "calls": True},
        "needs no model": {"way": "nothing"},
    }
    marks = {}
    async with new_job(agent=doubtful_agents.share_reply, group_size=2) as job:
        for step, (name, task) in enumerate(tasks.items(), 1):
            [group] = await job.play(step, [task | {"name": name}])
            marks[name] = [it.error or it.doubtful for it in group]
    assert marks == {name: [name in shared] * 2 for name in tasks}
