"""Rollouts that hang or kill a real worker or tool of a job."""

import asyncio
import os
import signal
from functools import partial
from itertools import product

import pytest

from quiesce import Job, Tool
from quiesce.jobs.workers import worker_monitor
from quiesce.participants.controller import recovery_steps
from tests.jobs import bad_agents
from tests.jobs.model import until
from tests.jobs.support import descendants, options

GOOD = [{"name": "plain"}, {"name": "napping", "act": "nap", "in_thread": True}]


def job_of(model, folder, agent=None, **more):
    agent = agent or partial(bad_agents.misbehave, model=model.url)
    settings = options(model.url, agent=agent, tools={}, group_size=1) | more
    return Job(folder / "job", on_error="return", **settings)


async def play_beside_good_tasks(job, model, bad):
    """Return the rollouts of the bad tasks, after checking that nothing was lost or resampled."""
    tasks = [{"name": f"bad{number}", **task} for number, task in enumerate(bad)]
    async with job:
        rollouts = [rollout for (rollout,) in await job.play(1, [*tasks, *GOOD])]
    assert [rollout.reward for rollout in rollouts[len(bad) :]] == [1, 1]
    assert not model.repeated
    assert [sum(each.trajectories[0].mask) for each in rollouts] == [2] * len(bad) + [3, 3]
    return rollouts[: len(bad)]


async def test_a_rollout_that_kills_its_worker_fails_alone(model, tmp_path, monkeypatch):
    monkeypatch.setattr(recovery_steps, "MAX_RECOVERIES", 0)
    bad = [{"act": "segfault", "in_thread": True}, {"act": "exit"}, {"act": "kill"}]
    bad += [{"act": "cancel_all"}, {"act": "hang_up"}]
    rollouts = await play_beside_good_tasks(job_of(model, tmp_path), model, bad)
    for rollout, cause in zip(
        rollouts, ["SIGSEGV", "status 3", "SIGKILL", "status 1", "SIGKILL"], strict=True
    ):
        assert rollout.end == "crash"
        assert cause in rollout.error


async def test_any_exception_ends_only_its_own_rollout(model, tmp_path, capfd):
    cases = [*product(bad_agents.AWAITED, bad_agents.ERRORS), ("group", "Failed")]
    cases += product(bad_agents.PLACES.keys() - bad_agents.AWAITED, ["SystemExit"])
    bad = [{"place": place, "error": error} for place, error in cases]
    job = job_of(model, tmp_path, partial(bad_agents.raise_after_two_turns, model=model.url))
    rollouts = await play_beside_good_tasks(job, model, bad)
    assert {rollout.end for rollout in rollouts} == {"agent_error"}
    assert "Restarting" not in capfd.readouterr().err


async def test_any_exception_of_a_tool_fails_only_its_call(model, tmp_path, capfd):
    cases = product(["agent", "gather"], bad_agents.ERRORS)
    tasks = [{"place": place, "error": error} for place, error in cases]
    tools = {bad_agents.TOOL: Tool(bad_agents.throwing_tool)}
    async with job_of(model, tmp_path, bad_agents.call_throwing_tool, tools=tools) as job:
        groups = await job.play(1, tasks)
    assert [rollout.reward for (rollout,) in groups] == [500] * len(tasks)
    assert "Restarting" not in capfd.readouterr().err


async def test_a_rollout_that_blocks_or_kills_a_tool_fails_alone(model, tmp_path):
    agent = partial(bad_agents.misbehave_in_tool, model=model.url)
    tools = {bad_agents.TOOL: Tool(bad_agents.tool)}
    job = job_of(model, tmp_path, agent, tools=tools, timeout_s=5)
    bad = [{"act": "block"}, {"act": "segfault", "in_thread": True}]
    rollouts = await play_beside_good_tasks(job, model, bad)
    assert [rollout.end for rollout in rollouts] == ["timeout", "crash"]


async def test_a_crash_counts_even_if_the_next_run_gets_other_replies(model, tmp_path):
    task = {"name": "first", "act": "segfault", "marker": str(tmp_path / "marker")}
    async with job_of(model, tmp_path) as job:
        [[rollout]] = await job.play(1, [task])
    assert rollout.end == "crash"
    assert bytes(rollout.trajectories[0].prompt_ids).startswith(b"first")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "bad",
    [
        [{"act": "block"}],
        [{"act": "hold_gil", "in_thread": True}],
        [{"act": "swallow_thrice"}, {"act": "swallow_always"}],
    ],
    ids=["block", "hold_gil", "swallow"],
)
async def test_a_time_limit_ends_a_rollout_that_cannot_be_cancelled(model, tmp_path, bad):
    rollouts = await play_beside_good_tasks(job_of(model, tmp_path, timeout_s=5), model, bad)
    assert {rollout.end for rollout in rollouts} == {"timeout"}


async def test_an_agent_that_catches_its_time_limit_keeps_its_reward(model, tmp_path, capfd):
    async with job_of(model, tmp_path, bad_agents.wait_forever, timeout_s=0.1) as job:
        [[caught], [uncaught]] = await job.play(1, [{"partial": 0.5}, {}])
    assert caught.reward == 0.5
    assert uncaught.end == "timeout"
    assert "RunFailed" not in capfd.readouterr().err


async def test_a_time_limit_ends_a_blocking_call_inside_async_def(model, tmp_path):
    model.holds = lambda prompt, turn: prompt != "Say OK."  # A frozen model would be an outage.
    agent = partial(bad_agents.call_blocking, model=model.url)
    async with job_of(model, tmp_path, agent, timeout_s=0.5) as job:
        [[rollout]] = await job.play(1, [{}])
    assert rollout.end == "timeout"


async def test_a_spinning_thread_is_interrupted_after_its_time_limit(model, tmp_path):
    async with job_of(model, tmp_path, bad_agents.spin, timeout_s=1) as job:
        [[rollout]] = await job.play(1, [{"marker": str(tmp_path / "marker")}])
        await until((tmp_path / "marker").exists)
    assert rollout.end == "timeout"


async def test_no_rollout_is_charged_while_another_blocks_the_event_loop(model, tmp_path):
    async with job_of(model, tmp_path, bad_agents.block_briefly, timeout_s=10) as job:
        groups = await job.play(1, [{}] * 24)
    assert [rollout.error for (rollout,) in groups] == [None] * 24


async def test_a_blocked_worker_is_lost_only_once_it_is_stopped(model, tmp_path, monkeypatch):
    task = {"name": "first", "act": "block", "marker": str(tmp_path / "marker")}
    async with job_of(model, tmp_path, workers=2) as job:
        liveness = job._runtime.gym._liveness
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: len(model.calls) == 2)
        busy = []
        while not busy:
            await asyncio.sleep(0.1)
            busy = [name for name in ("agent/0", "agent/1") if await liveness.is_busy(name)]
        while not (liveness.is_silent(busy[0]) and liveness.replacements(busy[0])):
            await liveness.ping(["agent/0", "agent/1"], 1.0)
        await asyncio.sleep(0.6)  # Its silence must outlast the grace below.
        others = liveness.instances.keys() - busy
        assert await liveness.declare_unreachable_lost(0.1, 0.5, others) == []

        pids = {name: pid for pid, name in descendants(os.getpid()).items()}
        os.kill(pids[busy[0]], signal.SIGSTOP)
        monkeypatch.setattr(worker_monitor, "BUSY_FOR_S", 1.0)
        while not liveness.lost:
            await liveness.declare_unreachable_lost(0.1, 0.5, others)
        assert liveness.lost == {*busy}
        os.kill(pids[busy[0]], signal.SIGKILL)
        [[rollout]] = await playing
    assert rollout.reward == 1
