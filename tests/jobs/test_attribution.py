"""A late reply is a turn, and a job raises for turns that it cannot attribute."""

import pytest

from quiesce import Job, JobError
from tests.jobs import attribution_agents
from tests.jobs.run_folder import Folder


@pytest.fixture
def new_job(model, tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    return lambda **options: Job(tmp_path / "job", model=model.url, **options)


async def test_a_late_reply_is_a_turn(new_job):
    tasks = [{"way": way} for way in attribution_agents.LATE]
    async with new_job(agent=attribution_agents.gets_late_reply) as job:
        groups = await job.play(1, tasks)
    assert [(one.reward, one.turns, one.doubtful) for [one] in groups] == [(1, 2, False)] * 3


@pytest.mark.parametrize("agent", ["uses_batcher", "leads_or_follows"])
async def test_a_step_raises_if_one_rollout_calls_the_model_for_another(new_job, agent):
    async with new_job(agent=getattr(attribution_agents, agent), group_size=2) as job:
        with pytest.raises(JobError, match="UncapturedModelCall"):
            await job.play(1, [{}])


@pytest.mark.parametrize("flags", [(), ("--token-ids",)])
def test_quiesce_run_fails_a_call_of_unknown_origin_only_if_it_collects_tokens(
    model, tmp_path, monkeypatch, flags
):
    monkeypatch.setenv("MODEL_URL", model.url)
    folder = Folder(tmp_path, model)
    folder.write([{"n": 1}])
    folder.run(*flags, agent=("--agent", "tests.jobs.attribution_agents:asks_without_context"))
    [result] = folder.results()
    assert ("UncapturedModelCall" in (result["error"] or "")) == bool(flags)
