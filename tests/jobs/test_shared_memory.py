"""Rollouts that wait for each other finish after a crash, or get no score."""

import asyncio
import json
import os
import re
import signal
import socket

import pytest

from quiesce import FolderStore, Job, JobError, SetupError, Tool
from tests.jobs import sharing_agents
from tests.jobs.model import Model, reply_to, until, wait_until
from tests.jobs.sharing_agents import SIZE
from tests.jobs.support import descendants, finish, python, saved_turns

pytestmark = pytest.mark.sampled(14)

ASYNC_WAYS = ["event", "barrier", "condition", "queue", "polling", "leader"]
WAYS = [*ASYNC_WAYS, "thread_event", "thread_barrier", "thread_queue", "thread_polling"]


@pytest.fixture
def new_job(model, tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    usual = {
        "agent": sharing_agents.meet,
        "model": model.url,
        "group_size": SIZE,
        "on_error": "return",
        "trained_models": "policy",
        "policy_options": {"reset_cache": False},
    }
    return lambda root=tmp_path / "job", **options: Job(root, **usual | options)


@pytest.fixture
def port():
    """Return the port of a server that the job does not know."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def total(way):
    return sum(int(reply_to([f"answer {way} {member}"])) for member in range(SIZE))


def rewards(groups):
    return [[rollout.error or rollout.reward for rollout in group] for group in groups]


def hold(model, turn, member=SIZE - 1):
    """Withhold a member's reply in each group."""
    model.holds = lambda prompt, _: prompt.startswith(turn) and prompt.endswith(str(member))


def release(model):
    wait_until(lambda: not model.held)
    model.release()


async def save_with(job, model, unfinished):
    await until(lambda: len(model.held) == unfinished)
    while len(job._running.source.rl.ledger.unfinished()) > unfinished:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await job.save()


async def interrupt(job, model, play, unfinished=1):
    """End a job once all rollouts but those that the model holds have finished."""
    async with job:
        playing = asyncio.create_task(play(job))
        await save_with(job, model, unfinished)
        playing.cancel()
    release(model)


@pytest.mark.parametrize(("member", "timeout_s"), [(0, None), (SIZE - 1, 600)])
async def test_finished_members_are_replayed_after_each_restore(
    new_job, model, tmp_path, member, timeout_s
):
    tasks = [{"way": way, "steps": str(tmp_path / "steps")} for way in WAYS]
    for turn in ("rank", "last"):
        hold(model, turn, member)
        job = new_job(timeout_s=timeout_s)
        await interrupt(job, model, lambda job: job.play(1, tasks), len(tasks))
    async with new_job(timeout_s=timeout_s) as job:
        groups = await job.play(1, tasks)
    assert rewards(groups) == [[total(way)] * SIZE for way in WAYS]
    assert {rollout.turns for group in groups for rollout in group} == {3}
    assert model.repeated <= {("judge", 0)}  # Another member may now be the last to arrive.
    steps = [it for it in (tmp_path / "steps").read_text().splitlines() if "leader" not in it]
    assert len(steps) == SIZE * (len(ASYNC_WAYS) - 1)


async def test_finished_members_are_replayed_after_a_workers_crash(new_job, model):
    hold(model, "rank")
    async with new_job() as job:
        playing = asyncio.create_task(job.play(1, [{"way": way} for way in WAYS]))
        await save_with(job, model, len(WAYS))
        [worker] = [pid for pid, name in descendants(os.getpid()).items() if name == "agent/0"]
        os.kill(worker, signal.SIGKILL)
        model.release()
        assert rewards(await playing) == [[total(way)] * SIZE for way in WAYS]
    assert not [prompt for prompt, _ in model.repeated if prompt.startswith("answer")]


@pytest.mark.parametrize(("unfinished", "tells"), [(SIZE, False), (SIZE, True)])
async def test_members_get_different_places_in_whichever_order_they_arrive(
    new_job, model, unfinished, tells
):
    ways = ["event", "polling", "thread_event"]
    tasks = [{"way": way, "tells": tells} for way in ways]
    held = "" if unfinished == SIZE else SIZE - 1
    hold(model, "answer", 0)
    async with new_job(agent=sharing_agents.arrive) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: len(model.held) == len(ways))
        await asyncio.sleep(0.5)  # The others arrive first, and poll.
        model.release()
        hold(model, "rank", held)
        await until(lambda: not any(prompt.startswith("answer") for prompt, _ in model.held))
        await save_with(job, model, unfinished * len(ways))
        playing.cancel()
    release(model)
    async with new_job(agent=sharing_agents.arrive) as job:
        groups = await job.play(1, tasks)
    assert list(map(sorted, rewards(groups))) == [list(range(SIZE))] * len(ways)


async def test_finished_members_arrive_before_a_replay_that_needs_no_wait(new_job, model):
    tasks = [{"way": way} for way in ("event", "thread_event")]
    agent = sharing_agents.arrive_last
    hold(model, "answer")
    async with new_job(agent=agent) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: len(model.held) == len(tasks))
        await asyncio.sleep(0.5)  # The others arrive first.
        model.release()
        hold(model, "rank")
        await until(lambda: not any(prompt.startswith("answer") for prompt, _ in model.held))
        await save_with(job, model, len(tasks))
        playing.cancel()
    release(model)
    async with new_job(agent=agent) as job:
        groups = await job.play(1, tasks)
    assert [last for *_, last in rewards(groups)] == [SIZE - 1] * len(tasks)


async def test_rollouts_that_share_a_background_worker_continue(new_job, model):
    agent = sharing_agents.log_calls
    hold(model, "rank", "")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, [{}]), SIZE)
    async with new_job(agent=agent) as job:
        [group] = await job.play(1, [{}])
    assert [(rollout.reward, rollout.attempts) for rollout in group] == [(1, 1)] * SIZE


async def test_a_group_that_has_met_does_not_start_twice_in_one_memory(new_job, model):
    agent = sharing_agents.vote
    hold(model, "rank", "")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, [{}]), SIZE)
    async with new_job(agent=agent) as job:
        assert rewards(await job.play(1, [{}])) == [[SIZE] * SIZE]


@pytest.mark.parametrize("unfinished", [1, SIZE])
async def test_rollouts_that_share_only_a_permit_continue(new_job, model, unfinished):
    tasks = [{"way": way} for way in ("semaphore", "thread", "limiter")]
    agent = sharing_agents.take_turns
    hold(model, "rank", "" if unfinished == SIZE else SIZE - 1)
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks), unfinished * 3)
    async with new_job(agent=agent) as job:
        groups = await job.play(1, tasks)
    assert rewards(groups) == [[1] * SIZE] * len(tasks)
    assert not model.repeated


async def test_a_member_that_polls_beside_a_connection_does_not_time_out(new_job, model, port):
    tasks = [{"way": "polling", "port": port}]
    agent = sharing_agents.poll_after_connecting
    hold(model, "answer")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    async with new_job(agent=agent, timeout_s=5) as job:
        assert rewards(await job.play(1, tasks)) == [[0, 0, total("polling")]]


async def test_a_call_for_the_group_may_fall_to_a_finished_member(new_job, model):
    tasks = [{"way": "leader", "deadlock_s": 5}]
    hold(model, "last")
    await interrupt(new_job(), model, lambda job: job.evaluate(tasks, samples=SIZE))
    async with new_job() as job:
        assert rewards(await job.evaluate(tasks, samples=SIZE)) == [[total("leader")] * SIZE]
    assert not model.repeated


async def test_finished_rollouts_of_other_groups_are_replayed_in_a_deadlock(new_job, model):
    tasks = [{"way": "barrier", "generation": member} for member in range(SIZE)]
    hold(model, "rank")
    await interrupt(new_job(group_size=1), model, lambda job: job.play(1, tasks))
    async with new_job(group_size=1) as job:
        assert rewards(await job.play(1, tasks)) == [[total("barrier")]] * SIZE
    assert not model.repeated


async def test_a_rollout_whose_peers_cannot_come_back_gets_no_reward(new_job, model):
    tasks = [{"way": "barrier", "generation": member, "deadlock_s": 1} for member in range(SIZE)]
    hold(model, "rank")
    await interrupt(new_job(group_size=1), model, lambda job: job.play(1, tasks))
    async with new_job(group_size=1, keep_rollouts=False) as job:
        with pytest.raises(SetupError, match=r"p2_g0 has no sample.*still_stuck"):
            await job.play(1, tasks)


def test_a_killed_run_replays_finished_samples(model, tmp_path):
    ways = ["event", "thread_barrier"]
    (tmp_path / "tasks.jsonl").write_text("".join(f'{{"way": "{way}"}}\n' for way in ways))
    command = ["-m", "quiesce", "run", "tasks.jsonl", "--model", model.url, "-n", SIZE]
    command += ["--agent", "tests.jobs.sharing_agents:meet", "--out", "out"]
    hold(model, "rank")
    with python(*command, cwd=tmp_path, env={"MODEL_URL": model.url}):
        wait_until(lambda: model.held and saved_turns(tmp_path / "out") == [1, 1])
    release(model)
    with python(*command, cwd=tmp_path, env={"MODEL_URL": model.url}) as process:
        assert finish(process)[0] == 0
    rows = map(json.loads, (tmp_path / "out/results.jsonl").read_text().splitlines())
    assert sorted(row["reward"] for row in rows) == sorted([*map(total, ways)] * SIZE)
    assert not model.repeated


async def test_a_shared_batcher_survives_batches_that_differ(new_job, model):
    hold(model, "last", "")
    agent = sharing_agents.use_batcher
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, [{}]), SIZE)
    async with new_job(agent=agent) as job:
        groups = await job.play(1, [{}])
    turns = "answer", "rank", "last"
    expected = [sum(int(reply_to([f"{turn} {n}"])) for turn in turns) for n in range(SIZE)]
    assert rewards(groups) == [expected]
    assert all(prompt.startswith("judge") for prompt, _ in model.repeated)


@pytest.mark.parametrize("kind", ["tool", "other_host", "same_host"])
async def test_a_batchers_call_outlives_the_rollout_that_started_it(new_job, model, kind):
    with Model().running() as other:
        judge = model if kind == "same_host" else other
        model.holds = other.holds = lambda prompt, _: (
            prompt == "judge" or (prompt == "owner" and ("judge", 0) not in judge.held)
        )
        tools = {judge.url: Tool(mode="stateless")} if kind == "tool" else None
        async with new_job(agent=sharing_agents.leave_batcher, group_size=2, tools=tools) as job:
            playing = asyncio.create_task(job.play(1, [{"judge": judge.url}]))
            await until(lambda: sum(body["model"] == "judge" for *_, body in judge.requests) == 2)
            judge.release()
            assert rewards(await playing) == [[int(reply_to([it])) for it in ("owner", "judge")]]


@pytest.mark.parametrize("obstacle", ["effects", "changes", "no_archive", "unsigned"])
async def test_a_group_that_cannot_be_replayed_starts_over_in_new_memory(
    new_job, model, tmp_path, obstacle
):
    ways = ["event", "polling", "thread_barrier"]
    fields = {obstacle: str(tmp_path / obstacle)} if obstacle in ("effects", "changes") else {}
    limit = "stuck_s" if obstacle == "unsigned" else "deadlock_s"
    tasks = [{"way": way, limit: 2, **fields} for way in ways]

    def job_with_obstacle():
        store = FolderStore(tmp_path / "job", key=b"k" * 32 if obstacle == "unsigned" else None)
        return new_job(store, keep_rollouts=obstacle != "no_archive")

    def play(job):
        return job.evaluate(tasks, samples=SIZE) if obstacle == "no_archive" else job.play(1, tasks)

    hold(model, "rank")
    await interrupt(job_with_obstacle(), model, play, len(ways))
    for file in (tmp_path / "job/rollouts").glob("*.jsonl"):
        file.write_bytes(re.sub(rb',"signature":.*', b"}", file.read_bytes()))
    async with job_with_obstacle() as job:
        groups = await play(job)
    assert rewards(groups) == [[total(way)] * SIZE for way in ways]
    assert {rollout.turns for group in groups for rollout in group} == {3}
    assert obstacle in ("no_archive", "unsigned") or not model.repeated


@pytest.mark.parametrize(
    ("way", "timeout_s"), [("event", 5), ("patience", None), ("deadline", None)]
)
async def test_a_time_limit_that_expires_for_lack_of_a_member_is_not_scored(
    new_job, model, tmp_path, way, timeout_s
):
    tasks = [{"way": way, "effects": str(tmp_path / "effects"), "wakes": timeout_s is None}]
    agent = sharing_agents.hand_over
    hold(model, "answer")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    async with new_job(agent=agent, timeout_s=timeout_s) as job:
        assert rewards(await job.play(1, tasks)) == [[0, 0, total(way)]]
    assert (tmp_path / "effects").read_text().count("0") == 2


async def test_a_group_starts_over_only_once_for_a_wait_of_its_own(new_job, model, tmp_path):
    tasks = [{"way": way, "effects": str(tmp_path / way)} for way in ("patience", "deadline")]
    agent = sharing_agents.wait_alone
    hold(model, "rank")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks), len(tasks))
    async with new_job(agent=agent) as job:
        groups = await job.play(1, tasks)
        assert job.costs["start_overs"] == SIZE * len(tasks)
    assert rewards(groups) == [[1] * SIZE] * len(tasks)


@pytest.mark.parametrize("way", ["polling", "thread polls", "step is cancelled"])
async def test_a_member_that_gives_up_its_wait_starts_its_group_over(new_job, model, tmp_path, way):
    tasks = [{"way": way, "effects": str(tmp_path / "effects")}]
    agent = sharing_agents.give_up
    hold(model, "answer")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    async with new_job(agent=agent, timeout_s=20) as job:
        [[*_, last]] = await job.play(1, tasks)
    assert (last.reward, last.ran_again) == (SIZE, True)


async def test_a_short_wait_finds_what_finished_members_have_shared(new_job, model):
    tasks = [{"way": way} for way in ("polls", "times out", "no wait")]
    agent = sharing_agents.wait_briefly
    hold(model, "answer")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks), len(tasks))
    async with new_job(agent=agent) as job:
        assert rewards(await job.play(1, tasks)) == [[0, 0, SIZE]] * len(tasks)
    assert not model.repeated


@pytest.mark.parametrize(("way", "has_effects"), [("event", True), ("thread_event", False)])
async def test_a_step_that_waits_for_a_lost_member_starts_its_group_over(
    new_job, model, tmp_path, way, has_effects
):
    effects = {"effects": str(tmp_path / way)} if has_effects else {}
    tasks = [{"way": way, "stuck_s": 1, **effects}]
    agent = sharing_agents.wait_in_step
    hold(model, "answer")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    async with new_job(agent=agent) as job:
        assert rewards(await job.play(1, tasks)) == [[0, 0, total(way)]]


async def test_a_step_that_waits_for_a_server_is_not_stuck(new_job, model, tmp_path):
    tasks = [
        {"way": "judge", "deadlock_s": 0.5, "stuck_s": 0.5, "effects": str(tmp_path / "effects")}
    ]
    agent = sharing_agents.wait_in_step
    hold(model, "answer")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    hold(model, "judge", "")
    async with new_job(agent=agent) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await until(lambda: model.held)
        await asyncio.sleep(2)
        model.release()
        assert rewards(await playing) == [[0, 0, int(reply_to(["judge"]))]]
    assert not model.repeated


async def test_a_member_that_hangs_again_in_a_new_group_times_out(new_job, model, tmp_path):
    tasks = [{"way": "event", "effects": str(tmp_path / "effects")}]
    agent = sharing_agents.wait_alone
    hold(model, "rank")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    async with new_job(agent=agent, timeout_s=6) as job:
        [group] = await job.play(1, tasks)
    assert [rollout.end for rollout in group] == ["result", "result", "timeout"]


async def test_a_task_that_a_replayed_member_leaves_has_no_effect(new_job, model, tmp_path):
    tasks = [{"effects": str(tmp_path / "effects")}]
    agent = sharing_agents.leave_task
    hold(model, "rank")
    await interrupt(new_job(agent=agent), model, lambda job: job.play(1, tasks))
    async with new_job(agent=agent) as job:
        assert rewards(await job.play(1, tasks)) == [[1] * SIZE]
    assert not (tmp_path / "effects").exists()


async def test_an_agent_that_hangs_by_itself_still_times_out(new_job, model):
    hold(model, "rank")
    await interrupt(new_job(agent=sharing_agents.hang), model, lambda job: job.play(1, [{}]))
    async with new_job(agent=sharing_agents.hang, timeout_s=4) as job:
        [group] = await job.play(1, [{}])
    assert [rollout.end for rollout in group] == ["result", "result", "timeout"]
    assert not model.repeated


@pytest.mark.parametrize(
    ("way", "limit"),
    [
        ("task", None),
        ("thread", "deadlock_s"),
        ("step", "stuck_s"),
        ("watchdog", "deadlock_s"),
        ("connection", "stuck_s"),
    ],
)
async def test_an_evaluation_that_needs_a_paused_rollout_is_refused(
    new_job, model, port, way, limit
):
    task = {"name": "train", "way": way, "port": port} | ({limit: 1} if limit else {})
    hold(model, "train", "")
    timeout_s = None if limit else 6
    async with new_job(agent=sharing_agents.take_place, group_size=1, timeout_s=timeout_s) as job:
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: model.held)
        asyncio.get_running_loop().call_later(1, model.release)
        async with job.engine.paused("evaluation"):
            with pytest.raises(JobError, match="paused"):
                await job.evaluate([task])
        assert rewards(await playing) == rewards(await job.evaluate([task]))


async def test_an_evaluation_that_gives_up_on_a_shared_queue_is_refused(model, new_job):
    task = {"name": "train"}
    hold(model, "train", "")
    async with new_job(agent=sharing_agents.take_from_pool, group_size=1) as job:
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: model.held)
        async with job.engine.paused("evaluation", generations="abort"):
            with pytest.raises(JobError, match="paused"):
                await job.evaluate([task])
        model.release()
        await playing


async def test_an_evaluation_that_times_out_is_refused_unless_it_has_made_a_call(
    model, new_job, tmp_path
):
    task = {"name": "train", "lock": str(tmp_path / "shared")}
    hold(model, "train", "")
    async with new_job(agent=sharing_agents.take_file, group_size=1, timeout_s=6) as job:
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: model.held)
        async with job.engine.paused("evaluation", generations="abort"):
            with pytest.raises(JobError, match="paused"):
                await job.evaluate([task])
            [[slow]] = await job.evaluate([task | {"lock": str(tmp_path / "own")}])
        model.release()
        await playing
    assert slow.end == "timeout"
