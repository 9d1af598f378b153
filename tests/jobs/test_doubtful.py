"""A job marks the turns that it cannot attribute, and not those of ordinary agents."""

import pytest

from quiesce import Job
from tests.jobs import doubtful_agents
from tests.jobs.doubtful_agents import LATE, TIMELY
from tests.jobs.run_folder import Folder


@pytest.fixture
def new_job(model, tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    return lambda **options: Job(tmp_path / "job", model=model.url, on_error="return", **options)


@pytest.mark.parametrize("in_thread", [False, True])
async def test_any_timer_may_be_a_deadline(new_job, in_thread):
    ways = [*LATE, *TIMELY]
    marks = {}
    async with new_job(agent=doubtful_agents.wait_for_reply) as job:
        # Each plays alone, because parallel calls beside a polling rollout are marked as a batch.
        for step, way in enumerate(ways, 1):
            [[rollout]] = await job.play(step, [{"way": way, "in_thread": in_thread}])
            marks[way] = rollout.error or rollout.doubtful
    assert marks == {way: way in LATE for way in ways}


async def test_a_reply_that_passes_through_memory_marks_both_rollouts(new_job):
    shared = {
        "follower ends late": {"way": "polling", "lingers_s": 1},
        "polling": {"way": "polling"},
        "leader ends last": {"way": "polling", "stays_s": 0.3},
        "worker ends first": {"way": "polling", "in_worker": True},
        "condition": {"way": "condition"},
        "queue": {"way": "queue"},
        "queue and own turn": {"way": "queue", "calls": True},
    }
    tasks = shared | {
        "permit": {"way": "condition", "calls": True},
        "slow rate limiter": {"way": "polling", "calls": True, "lingers_s": 1},
        "rate limiter": {"way": "polling", "calls": True},
        "needs no model": {"way": "nothing"},
    }
    marks = {}
    async with new_job(agent=doubtful_agents.share_reply, group_size=2) as job:
        for step, (name, task) in enumerate(tasks.items(), 1):
            [group] = await job.play(step, [task | {"name": name}])
            marks[name] = [it.error or it.doubtful for it in group]
    assert marks == {name: [name in shared] * 2 for name in tasks}


async def test_a_leader_is_marked_if_its_follower_fails(new_job):
    async with new_job(agent=doubtful_agents.share_reply, group_size=2) as job:
        for step, way in enumerate(["polling", "condition"], 1):
            [[leader, follower]] = await job.play(
                step, [{"name": way, "way": way, "fails": True, "lingers_s": 0.01}]
            )
            assert follower.error
            assert leader.uncertain_turns
        [[first, second]] = await job.play(3, [{"name": "", "way": "polling", "setup_fails": True}])
    assert second.error
    assert not first.doubtful


async def test_at_the_limit_of_its_wait_a_result_is_marked_where_followers_are_usual(new_job):
    slow = {"lingers_s": 2}
    tasks = [{}, slow, *[{"calls": True, "lingers_s": 0.2}] * 3, slow | {"calls": True}]
    marks = []
    async with new_job(agent=doubtful_agents.share_reply, group_size=2) as job:
        for step, task in enumerate(tasks, 1):
            usual = {"name": step, "way": "polling", "extra_wait_s": 0}
            [[leader, _]] = await job.play(step, [task | usual])
            marks.append(leader.uncertain_turns)
    assert (marks[1], marks[-1]) == (True, False)


@pytest.mark.parametrize("flags", [(), ("--token-ids",)])
def test_quiesce_run_fails_a_call_of_unknown_origin_only_if_it_collects_tokens(
    model, tmp_path, monkeypatch, flags
):
    monkeypatch.setenv("MODEL_URL", model.url)
    folder = Folder(tmp_path, model)
    folder.write([{"n": 1}])
    folder.run(*flags, agent=("--agent", "tests.jobs.doubtful_agents:asks_without_context"))
    [result] = folder.results()
    assert ("UncapturedModelCall" in (result["error"] or "")) == bool(flags)
    assert ("uncertain_turns" in result["marks"]) == (not flags)
