"""Clocks are true. Time limits leave a pause out while a rollout only waits, and count its work."""

import asyncio
import time

import pytest

from quiesce import Job, Participant
from tests.jobs import timed_agents
from tests.jobs.model import until
from tests.jobs.run_folder import Folder
from tests.jobs.timed_agents import AWAITED, BLOCKING, CALLERS, LIMIT_S

pytestmark = pytest.mark.sampled(8)

PAUSE_S = 2 * LIMIT_S


@pytest.fixture(autouse=True)
def _model_url(model, monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")


async def until_begun(folder, count):
    await until(lambda: timed_agents.count_begun(folder) == count)


@pytest.mark.parametrize("outlasts_pause", [False, True])
async def test_a_program_is_timed_through_a_pause(model, tmp_path, outlasts_pause):
    tasks = [{"way": way, "folder": str(tmp_path)} for way in (*AWAITED, *BLOCKING)]
    async with Job(tmp_path / "job", agent=timed_agents.grader, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, len(tasks))
        async with job.engine.paused("weights"):
            await asyncio.sleep(2 * PAUSE_S)
            if not outlasts_pause:
                (tmp_path / "end").touch()
                await asyncio.sleep(LIMIT_S)
        (tmp_path / "end").touch()
        groups = await playing
    assert [one.task["way"] for [one] in groups if one.reward < 2 * PAUSE_S] == []


async def test_a_slow_program_misses_its_limit_in_a_pause(model, tmp_path):
    tasks = [{"way": way, "folder": str(tmp_path), "limit_s": PAUSE_S} for way in AWAITED]
    async with Job(tmp_path / "job", agent=timed_agents.grader, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, len(tasks))
        async with job.engine.paused("weights"):
            await asyncio.sleep(PAUSE_S + LIMIT_S)
            (tmp_path / "end").touch()
            await asyncio.sleep(LIMIT_S)
        groups = await playing
    assert {one.task["way"]: one.reward for [one] in groups} == dict.fromkeys(AWAITED, -1)


async def test_a_slow_program_misses_a_handmade_deadline_in_a_pause(model, tmp_path):
    usual = {"folder": str(tmp_path), "limit_s": PAUSE_S}
    tasks = [usual | {"way": way} for way in timed_agents.DEADLINES]
    async with Job(tmp_path / "job", agent=timed_agents.sets_deadline, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, len(tasks))
        async with job.engine.paused("weights"):
            await asyncio.sleep(PAUSE_S + LIMIT_S)
            (tmp_path / "end").touch()
            await asyncio.sleep(LIMIT_S)
        groups = await playing
    assert [one.task["way"] for [one] in groups if one.reward] == []


@pytest.mark.parametrize("limit_s", [None, 3 * PAUSE_S])
@pytest.mark.parametrize("in_thread", [False, True])
async def test_work_beside_a_held_call_counts_in_full(model, tmp_path, in_thread, limit_s):
    usual = {"folder": str(tmp_path), "limit_s": limit_s, "in_thread": in_thread}
    # A thread that has a turn must not outlive its rollout, as it would after a timeout.
    ways = [way for way in timed_agents.BACKGROUND if not (limit_s and "has called" in way)]
    tasks = [usual | {"way": way, "programs": len(ways)} for way in ways]
    model.holds = lambda prompt, turn: prompt != "free"
    async with Job(tmp_path / "job", agent=timed_agents.works_beside_call, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, 2 * len(tasks))  # the programs, and then the calls
        async with job.engine.paused("weights", generations="abort"):
            model.release()
            await asyncio.sleep(4 * PAUSE_S)
            (tmp_path / "end").touch()
            await asyncio.sleep(LIMIT_S)
        groups = await playing
    rewards = {one.task["way"]: one.reward for [one] in groups}
    assert {way: it for way, it in rewards.items() if 0 < it < 4 * PAUSE_S} == {}


async def test_a_slow_save_hides_no_work_beside_a_call_that_is_not_sent_yet(model, tmp_path):
    class Slow(Participant):
        name = "slow"
        is_armed = False

        async def drain(self, attempt):
            if self.is_armed:
                (tmp_path / "held").touch()
                await until((tmp_path / "calling").exists)
                await asyncio.sleep(LIMIT_S)

        async def cut(self, attempt):
            if self.is_armed:
                self.is_armed = False
                await asyncio.sleep(2 * PAUSE_S)
                (tmp_path / "end").touch()
                await asyncio.sleep(LIMIT_S)

    slow = Slow()
    options = {"agent": timed_agents.calls_late_beside_work, "participants": [slow]}
    async with Job(tmp_path / "job", model=model.url, **options) as job:
        playing = asyncio.create_task(job.play(1, [{"folder": str(tmp_path)}]))
        await until_begun(tmp_path, 2)
        slow.is_armed = True
        await job.save()
        [[rollout]] = await playing
    assert rollout.reward >= 2 * PAUSE_S


@pytest.mark.parametrize(
    ("agent", "held"),
    [
        (timed_agents.keeps_helpers, 1),
        (timed_agents.keeps_idle_work, 1),
        (timed_agents.calls_in_threads, 2),
    ],
)
async def test_helpers_that_idle_beside_a_held_call_use_up_no_limit(model, tmp_path, agent, held):
    model.holds = lambda prompt, turn: True
    async with Job(tmp_path, agent=agent, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, [{}]))
        await until(lambda: len(model.held) == held)
        async with job.engine.paused("weights", generations="abort"):
            model.release()
            await asyncio.sleep(timed_agents.LONG_LIMIT_S + LIMIT_S)
        [[rollout]] = await playing
    assert rollout.reward > 0
    assert not rollout.doubtful


async def test_a_thread_measures_a_saved_call_as_it_was(model, tmp_path):
    tasks = [{"way": way} for way in timed_agents.THREAD_CLOCKS]
    options = {"agent": timed_agents.times_call_in_thread, "model": model.url}
    model.holds = lambda prompt, turn: True
    async with Job(tmp_path, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: len(model.held) == len(tasks))
        await asyncio.sleep(4 * PAUSE_S)
        model.holds = lambda prompt, turn: prompt.startswith("held")
        await until(lambda: sum(name.startswith("held") for name, _ in model.held) == len(tasks))
        playing.cancel()
    await until(lambda: not model.held)
    model.release()
    await asyncio.sleep(LIMIT_S)
    async with Job(tmp_path, **options) as job:
        groups = await job.play(1, tasks)
    assert [one.task["way"] for [one] in groups if one.reward < 3 * PAUSE_S] == []
    assert not model.repeated


async def test_programs_that_end_in_one_pause_keep_their_own_times(model, tmp_path):
    tasks = [
        {"way": way, "folder": str(tmp_path)}
        for way in ("to_thread", "anyio", "subprocess", "polls")
    ]
    async with Job(tmp_path / "job", agent=timed_agents.two_programs, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, 2 * len(tasks))
        await asyncio.sleep(LIMIT_S)
        async with job.engine.paused("weights"):
            for name in ("half", "end"):
                (tmp_path / name).touch()
                await asyncio.sleep(PAUSE_S + LIMIT_S)
        groups = await playing
    assert [one.task["way"] for [one] in groups if one.reward < LIMIT_S / 2] == []


async def test_a_pause_uses_up_no_limit_around_a_call(model, tmp_path):
    tasks = [{"way": way, "folder": str(tmp_path)} for way in CALLERS]
    model.holds = lambda prompt, turn: prompt == "held"
    options = {"model": model.url, "group_size": 2}
    async with Job(tmp_path / "job", agent=timed_agents.caller, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, 2 * len(tasks))
        async with job.engine.paused("weights", generations="abort"):
            await asyncio.sleep(PAUSE_S)
        model.release()
        rollouts = [one for group in await playing for one in group]
    assert [one.task["way"] for one in rollouts if one.result["left_out_s"] < LIMIT_S] == []
    assert all(one.result["is_true"] for one in rollouts)


async def test_a_pause_extends_known_limits_beside_a_heartbeat(model, tmp_path):
    tasks = [{"way": way} for way in timed_agents.LIMITED]
    model.holds = lambda prompt, turn: prompt == "held"
    options = {"model": model.url, "on_error": "return"}
    async with Job(tmp_path, agent=timed_agents.limited, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: len(model.requests) >= len(tasks) and model.held)
        async with job.engine.paused("weights", generations="abort"):
            await asyncio.sleep(timed_agents.LONG_LIMIT_S + LIMIT_S)
        model.release()
        rollouts = [one for [one] in await playing]
    assert [one.reward for one in rollouts] == [1.0] * len(tasks)


async def test_a_pause_extends_a_threads_limit_around_a_call_that_begins_in_it(model, tmp_path):
    tasks = [{"way": way, "folder": str(tmp_path)} for way in ("async", "blocking")]
    options = {"model": model.url, "on_error": "return"}
    async with Job(tmp_path / "job", agent=timed_agents.calls_in_pause, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until_begun(tmp_path, len(tasks))
        async with job.engine.paused("weights"):
            (tmp_path / "end").touch()
            await asyncio.sleep(timed_agents.LONG_LIMIT_S + PAUSE_S)
        groups = await playing
    assert [(one.error, one.doubtful) for [one] in groups] == [(None, False)] * 2


async def test_real_clocks_count_the_downtime_and_keep_the_turns(model, tmp_path):
    tasks = [{"reads": False}, {"reads": True}]
    options = {"model": model.url, "tools": {"tool": timed_agents.date_tool}, "clock": "real"}
    model.holds = lambda prompt, turn: prompt.startswith("held")
    async with Job(tmp_path, agent=timed_agents.dates, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: len(model.held) == len(tasks))
        playing.cancel()
    await until(lambda: not model.held)
    model.release()
    await asyncio.sleep(PAUSE_S)
    restarted_s = time.time()
    async with Job(tmp_path, agent=timed_agents.dates, **options) as job:
        groups = await job.play(1, tasks)
    assert min(date for [one] in groups for date in one.result["seen"]) > restarted_s
    assert [(one.ran_again, one.doubtful) for [one] in groups] == [(False, False)] * 2
    assert not model.repeated


def test_a_rescoring_begins_at_the_date_of_its_rollout(model, tmp_path):
    folder = Folder(tmp_path, model)
    folder.write([{"n": 1}])
    agent = "--agent", "tests.jobs.timed_agents:clock_reading"
    folder.run(agent=agent)
    [first] = folder.results()
    time.sleep(PAUSE_S)
    rescored_s = time.time()
    folder.run("--rescore", agent=agent)
    [again] = folder.results()
    assert first["reward"] - PAUSE_S < again["reward"] < rescored_s
    assert not again["marks"]


async def test_all_clocks_agree_after_a_pause(model, tmp_path):
    ways = [*timed_agents.BOUND_CLOCKS, *timed_agents.PROCESS_STEPS]
    model.holds = lambda prompt, turn: prompt == "held"
    async with Job(tmp_path / "job", agent=timed_agents.compares_clocks, model=model.url) as job:
        playing = asyncio.create_task(job.play(1, [{"way": way} for way in ways]))
        await until(lambda: len(model.requests) >= len(ways))
        async with job.engine.paused("weights", generations="abort"):
            await asyncio.sleep(LIMIT_S)
        model.release()
        groups = await playing
    assert [one.task["way"] for [one] in groups if not one.reward] == []


@pytest.mark.parametrize("options", [{"clock": "wall"}, {"agent_options": {"clock": "real"}}])
def test_a_wrong_clock_is_refused(tmp_path, options):
    with pytest.raises(ValueError, match="clock"):
        Job(tmp_path, agent=timed_agents.grader, model="http://127.0.0.1:9/v1", **options)


async def test_a_thread_that_ends_in_the_same_pause_as_its_limit_is_replayed(model, tmp_path):
    model.holds = lambda prompt, turn: prompt == "held"
    tasks = [{"work_s": PAUSE_S}]
    options = {"agent": timed_agents.abandons_anyio_thread, "model": model.url}
    async with Job(tmp_path, **options) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: model.calls)
        await asyncio.sleep(LIMIT_S / 3)
        async with job.engine.paused("weights", generations="abort"):
            await asyncio.sleep(PAUSE_S + LIMIT_S)
        await until(lambda: model.held)
        playing.cancel()
    model.release()
    async with Job(tmp_path, **options) as job:
        [[rollout]] = await job.play(1, tasks)
    assert rollout.error is None
    assert [call[0] for call in model.calls].count("free") == 1


async def test_the_time_limit_ends_a_rollout_in_a_thread_and_spares_its_worker(model, tmp_path):
    options = {"timeout_s": 2 * PAUSE_S, "on_error": "return", "model": model.url}
    async with Job(tmp_path, agent=timed_agents.sleeps_in_anyio_thread, **options) as job:
        [before], [late] = await job.play(1, [{"work_s": 0}, {"work_s": 600}])
        [[after]] = await job.play(2, [{"work_s": 0}])
    assert late.end == "timeout"
    assert after.reward == before.reward


async def test_a_task_that_outlives_its_rollout_waits_for_a_thread_as_usual(model, tmp_path):
    async with Job(tmp_path, agent=timed_agents.leaves_anyio_thread, model=model.url) as job:
        await job.play(1, [{}])
        [[rollout]] = await job.play(2, [{}])
    assert rollout.reward == await timed_agents.waits_for_anyio_thread()


async def test_blocking_work_does_not_postpone_a_deadline(model, tmp_path):
    agent = timed_agents.sets_deadline_before_blocking_work
    async with Job(tmp_path, agent=agent, model=model.url) as job:
        [[rollout]] = await job.play(1, [{}])
    assert rollout.reward == await agent({}) == 1
