"""`Job`, with real worker processes."""

import asyncio
import contextlib
import os
import signal
import threading
from functools import partial

import pytest

from quiesce import BlockingJob, Job, JobError, MemoryParticipant, Refused, Saved, Tool
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.jobs.supervisor import STOP
from tests.jobs import agents
from tests.jobs.model import Model, served, until
from tests.jobs.support import descendants, expected, options, processes, saved_turns, tasks_of


def results(groups):
    return [[rollout.result for rollout in group] for group in groups]


def pid_of(server):
    [pid] = [pid for pid, name in descendants(os.getpid()).items() if name == server]
    return pid


def undisturbed(tasks, size=2):
    return [[expected(task, number) for number in range(size)] for task in tasks]


async def test_a_step_returns_rewards_results_and_labelled_tokens(model, tmp_path):
    async with Job(tmp_path, **options(model.url, workers=2)) as job:
        assert job.step == 0
        await job.play(1, tasks_of(1))
        async with job.new_weights():
            pass
        groups = await job.play(2, tasks_of(2))
        assert (
            results(await job.play(2, tasks_of(2))) == results(groups) == undisturbed(tasks_of(2))
        )
        with pytest.raises(ValueError, match="next step is 3, not 5"):
            await job.play(5, tasks_of(5))
        with pytest.raises(ValueError, match="list of one or more dicts"):
            await job.play(3, {"name": "not in a list"})
    rollout = groups[1][0]
    assert (rollout.id, rollout.task, rollout.turns) == ("p3_g0", tasks_of(2)[1], 3)
    assert rollout.reward == rollout.result["reward"]
    [sequence] = rollout.trajectories
    said = rollout.result["said"]
    assert bytes(sequence.prompt_ids + sequence.completion_ids).decode() == "".join(said[:-1])
    sampled = [
        token for token, on in zip(sequence.completion_ids, sequence.mask, strict=True) if on
    ]
    assert bytes(sampled).decode() == "".join(said[1::2])
    assert set(sequence.policy_versions) == {1}
    assert (model.repeated, descendants(os.getpid())) == (set(), {})


@pytest.mark.parametrize("loads_weights", [True, False])
async def test_a_restarted_job_warns_only_if_tokens_get_no_version(
    model, tmp_path, caplog, loads_weights
):
    async with Job(tmp_path, **options(model.url)) as job:
        await job.play(1, tasks_of(1))
        async with job.new_weights():
            pass
    async with Job(tmp_path, **options(model.url)) as job:
        if loads_weights:
            async with job.new_weights():
                pass
        [[rollout, _]] = await job.evaluate(tasks_of(2)[:1], samples=2)
    assert set(rollout.row["policy_version"]) == {0 if loads_weights else -1}
    assert ("version -1" in caplog.text) != loads_weights


@pytest.mark.parametrize("agent", [agents.add_up, agents.add_up_blocking])
async def test_a_trainer_error_is_raised_unchanged_after_a_final_save(model, tmp_path, agent):
    notes = MemoryParticipant("notes")
    given = options(model.url, agent=partial(agent, model=f"{model.url}/v1"), config={})
    if agent is agents.add_up:
        given["tools"] = {agents.TOOL: Tool(agents.counter, codec=agents.Codec(agents.totals))}
    model.holds = lambda prompt, turn: turn == 2
    with pytest.raises(ZeroDivisionError):
        async with Job(tmp_path, participants=[notes], **given) as job:
            notes.work("a note")
            playing = asyncio.create_task(job.play(1, tasks_of(1)))
            await until(lambda: len(model.held) == 4)
            playing.cancel()
            raise ZeroDivisionError
    model.release()
    notes = MemoryParticipant("notes")
    async with Job(tmp_path, participants=[notes], **given | {"workers": 2}) as job:
        groups = await job.play(1, tasks_of(1))
    assert results(groups) == undisturbed(tasks_of(1))
    assert [rollout.row["restored_at"] for group in groups for rollout in group] == [[2]] * 4
    assert all(rollout.regenerated for group in groups for rollout in group)
    assert (model.repeated, notes.items) == (set(), ["a note"])


async def test_a_server_that_gets_the_stop_signal_sends_no_error_to_an_agent(model, tmp_path):
    model.holds = lambda prompt, turn: turn == 2
    async with Job(tmp_path, **options(model.url, config={})) as job:
        playing = asyncio.create_task(job.play(1, tasks_of(1)))
        await until(lambda: len(model.held) == 4)
        os.kill(pid := pid_of("policy/0"), STOP)
        await until(lambda: pid not in processes())
        model.release()
        assert results(await playing) == undisturbed(tasks_of(1))
        assert job.costs["start_overs"] == 0


async def test_a_weight_update_waits_for_a_policy_server_that_restarts(model, tmp_path):
    def kill_policy_server():
        """Kill the server, and keep it down for longer than a control request is retried."""
        pid = pid_of("policy/0")
        os.kill(supervisor := processes()[pid][0], signal.SIGSTOP)
        os.kill(pid, signal.SIGKILL)
        asyncio.get_running_loop().call_later(2, os.kill, supervisor, signal.SIGCONT)

    async with Job(tmp_path, **options(model.url, config={})) as job:
        await job.play(1, tasks_of(1))
        kill_policy_server()
        async with job.new_weights():
            kill_policy_server()
        groups = await job.play(2, tasks_of(2))
    assert results(groups) == undisturbed(tasks_of(2))
    assert {v for group in groups for one in group for v in one.row["policy_version"]} == {1}


async def test_a_policy_server_that_missed_an_update_resets_its_cache_on_recovery(model, tmp_path):
    with Model().running() as other:
        given = options(
            model.url,
            model=[model.url, other.url],
            policy_options={"pause_routes": "vllm"},
            config={},
        )
        async with Job(tmp_path, **given) as job:
            await job.engine.hand_over("policy/1")
            async with job.new_weights():
                pass
            assert model.cache_resets > other.cache_resets == 0
            os.kill(pid_of("policy/1"), signal.SIGKILL)
            while (await job._runtime.gym.recover()).lost:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert other.cache_resets == 1


@pytest.mark.sampled(2)
@pytest.mark.parametrize("victim", ["agent/0", "policy/0", "localhost-9/0", "the supervisor"])
async def test_a_server_that_dies_is_restarted(model, tmp_path, victim):
    model.holds = lambda prompt, turn: turn == 2
    async with Job(tmp_path, **options(model.url)) as job:
        playing = asyncio.create_task(job.play(1, tasks_of(1)))
        await until(lambda: len(model.held) == 4 and saved_turns(tmp_path) == [2] * 4)
        pids = {name: pid for pid, name in descendants(os.getpid()).items()}
        os.kill(pids.get(victim) or processes()[pids["agent/0"]][0], signal.SIGKILL)
        model.release()
        assert results(await playing) == undisturbed(tasks_of(1))
    assert {turn for _, turn in model.repeated} <= {2}


async def test_a_daemon_that_a_tool_has_started_ends_with_the_job(model, tmp_path):
    async with Job(tmp_path, **options(model.url, agent=agents.start_daemon)) as job:
        [[rollout, _]] = await job.play(1, [{}])
        assert rollout.result["pid"] in processes()
        with pytest.raises(ValueError, match="has no reward"):
            _ = rollout.reward
    assert rollout.result["pid"] not in processes()


async def test_the_job_goes_back_to_the_checkpoint_that_the_trainer_has(model, tmp_path):
    async with Job(tmp_path, **options(model.url, step=10)) as job:
        for step in (11, 12):
            await job.play(step, tasks_of(step))
            assert isinstance(await job.checkpoint(partial(asyncio.sleep, 0)), Saved)
    async with Job(tmp_path, **options(model.url)) as job:
        assert job.step == 12
        await job.play(13, tasks_of(13))
        await job.checkpoint(list)
    async with Job(tmp_path, **options(model.url, step=11)) as job:
        assert results(await job.play(12, tasks_of(12))) == undisturbed(tasks_of(12))
    assert {prompt[:3] for prompt, _ in model.repeated} == {"s12"}
    with pytest.raises(SnapshotRejected):
        async with Job(tmp_path, **options(model.url, step=3)):
            pass


async def test_tokens_after_a_failed_update_have_no_version(model, tmp_path):
    async with Job(tmp_path, **options(model.url)) as job:
        with contextlib.suppress(ConnectionError):
            async with job.new_weights():
                with pytest.raises(ValueError, match="weights are changing"):
                    await job.evaluate(tasks_of(1))
                raise ConnectionError
        [[rollout, _]] = await job.play(1, tasks_of(1, 1))
    assert rollout.row["policy_version"] == [-1] * 3


async def test_a_failing_agent_costs_only_its_own_group(model, tmp_path):
    tasks = [{"name": "good"}, {"name": "bad", "fails": 1}]
    async with Job(tmp_path, **options(model.url, max_start_overs=0, on_error="retry")) as job:
        for _ in range(2):
            with pytest.raises(Refused, match="gave_up"):
                await job.play(1, tasks)
        assert job.step == 0
        with pytest.raises(JobError, match="this task is broken"):
            await job.evaluate(tasks[1:], samples=2)
    assert not any(prompt.startswith("good") for prompt, _ in model.repeated)


async def test_evaluations_and_forks_run_alongside_training(model, tmp_path):
    async with Job(tmp_path, **options(model.url)) as job:
        outcomes = []
        job.engine.listen(outcomes.append)
        held_out = tasks_of("eval", 20)
        evaluated, groups = await asyncio.gather(
            job.evaluate(held_out, samples=2), job.play(1, tasks_of(1, 8))
        )
        assert (results(evaluated), results(groups)) == (
            undisturbed(held_out), undisturbed(tasks_of(1, 8)),
        )  # fmt: skip
        parent = groups[0][0]
        same, other = await job.fork(parent, turn=1, actions=[None, "0"])
        async with job.engine.paused("evaluation"):
            assert results(await job.evaluate(tasks_of("x", 1))) == undisturbed(tasks_of("x", 1), 1)
        with pytest.raises(ValueError, match="no rollout p99_g0"):
            await job.fork("p99_g0")
    assert [type(one).__name__ for one in outcomes if type(one).__name__ == "Aborted"] == []
    assert (same.result, same.row["shared"]) == (parent.result, [1, 0, 0])
    assert same.trajectories == parent.trajectories
    assert other.result["said"][:4] == [*parent.result["said"][:3], "0"]
    assert model.calls["s1t0/0", 0] == 1


async def test_a_running_rollout_can_be_forked(model, tmp_path):
    model.holds = lambda prompt, turn: turn == 2
    async with Job(tmp_path, **options(model.url, group_size=1)) as job:
        playing = asyncio.create_task(job.play(1, tasks_of(1, 1)))
        await until(lambda: model.held)
        [fork] = await job.fork("p0_g0", actions=["0"])
        model.release()
        [[parent]] = await playing
    assert fork.result["said"][:6] == [*parent.result["said"][:5], "0"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("max_staleness", [0, 1, 2])
async def test_a_stream_waits_for_a_slow_group_when_it_is_due(model, tmp_path, max_staleness):
    tasks = tasks_of("", 11)
    model.holds = lambda prompt, turn: prompt == "st0/0" and turn == 1
    steps = []
    async with Job(tmp_path, **options(model.url, tasks=tasks)) as job:
        stream = job.stream(2, max_staleness=max_staleness)

        async def update():
            # Set the version directly, because a pause would wait for the blocked model call.
            job._running.source.set_version(job.step)

        for _ in range(max_staleness):
            steps.append(await anext(stream))
            await update()
        due = asyncio.ensure_future(anext(stream))
        admitted = 2 * (2 * max_staleness + 1)
        await until(lambda: sum(turn == 2 for _, turn in model.calls) == 2 * admitted - 1)
        await asyncio.sleep(0.3)
        assert not due.done()
        model.release()
        steps.append(await due)
        assert "st0" in [group[0].task["name"] for group in steps[-1]]
        await update()
        async for groups in stream:
            steps.append(groups)
            await update()
    assert list(map(len, steps)) == [2, 2, 2, 2, 2, 1]
    everything = [group for groups in steps for group in results(groups)]
    assert sorted(map(str, everything)) == sorted(map(str, undisturbed(tasks)))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("count", [8, 100])
async def test_a_broken_agent_does_not_use_up_the_data_set(model, tmp_path, count):
    tasks = tasks_of(1, count, turns=0)
    given = options(model.url, tasks=tasks, max_start_overs=0)
    with pytest.raises(JobError, match="ZeroDivisionError"):
        async with Job(tmp_path, **given | {"agent": lambda task: 1 / 0}) as job:
            await anext(job.stream(20))
    async with Job(tmp_path, **given) as job:
        steps = await train_on(job, job.stream(20))
    assert sorted(names(steps)) == sorted(task["name"] for task in tasks)


async def train_on(job, stream, until_step=None):
    """Return the groups of each step."""
    steps = {}
    async with job.new_weights():
        pass
    async for groups in stream:
        steps[job.step] = groups
        async with job.new_weights():
            pass
        if job.step == until_step:
            break
    return steps


def names(steps):
    return [group[0].task["name"] for groups in steps.values() for group in groups]


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("per_step", "max_staleness", "changes"),
    [(2, 1, {}), (9, 1, {}), (4, 0, {}), (4, 1, {"group_size": 3}), (4, 1, {"step": 6})],
)
async def test_a_stream_restarted_with_other_settings_yields_each_task_once_and_not_stale(
    model, tmp_path, per_step, max_staleness, changes
):
    tasks = tasks_of("", 26, turns=1)
    given = options(model.url, tasks=tasks)
    async with Job(tmp_path, **given) as job:
        trained = await train_on(job, job.stream(4), until_step=1)
        await job.checkpoint(list)
        later = await train_on(job, job.stream(4), until_step=3)
    if "step" in changes:  # That checkpoint has the later steps, and three that the job never saw.
        trained |= later
    async with Job(tmp_path, **given | changes) as job:
        steps = await train_on(job, job.stream(per_step, max_staleness=max_staleness))
    assert sorted(names(trained) + names(steps)) == sorted(task["name"] for task in tasks)
    for step, groups in steps.items():
        assert {len(group) for group in groups} == {changes.get("group_size", 2)}
        oldest = min(one.row["policy_version"][0] for group in groups for one in group)
        assert oldest >= step - 1 - max_staleness


async def test_saved_groups_are_not_reused_for_another_group_size_or_kind_of_job(model, tmp_path):
    async with Job(tmp_path, **options(model.url)) as job:
        await job.play(1, tasks_of(1))
    with pytest.raises(SnapshotRejected, match=r"saved by job\.play"):
        async with Job(tmp_path, **options(model.url, tasks=tasks_of(1))):
            pass
    async with Job(tmp_path, **options(model.url, group_size=3)) as job:
        assert results(await job.play(1, tasks_of(1))) == undisturbed(tasks_of(1), 3)


async def test_a_trainer_that_plays_ahead_must_pass_its_step(model, tmp_path):
    async with Job(tmp_path, **options(model.url)) as job:
        await job.play(1, tasks_of(1))
        await asyncio.create_task(job.play(2, tasks_of(2)))
        with pytest.raises(ValueError, match="Pass step="):
            await job.checkpoint(list)
        async with job.new_weights(step=1):
            pass
        with pytest.raises(ValueError, match="Pass step="):
            await job.checkpoint(list)
        await job.checkpoint(list, step=1)
        [[rollout, _]] = await job.play(3, tasks_of(3, 1))
        assert rollout.row["policy_version"] == [1] * 3
    async with Job(tmp_path, **options(model.url)) as job:
        assert results(await job.play(2, tasks_of(2))) == undisturbed(tasks_of(2))
    assert model.repeated == set()


def test_a_blocking_job_streams_while_its_trainer_blocks(model, tmp_path):
    threads, tasks = [], tasks_of("", 4)
    with BlockingJob(tmp_path, **options(model.url, tasks=tasks)) as job:
        for _ in job.stream(2):
            asyncio.run(until(lambda: len(model.calls) == 4 * 2 * 3))
            with job.new_weights():
                pass
            job.checkpoint(lambda: threads.append(threading.current_thread()))
        assert job.step == 2
        [[rollout]] = job.evaluate(tasks[:1])
        assert [fork.result for fork in job.fork(rollout, 2, n=1)] == [rollout.result]
        with pytest.raises(ValueError, match=r"job\.stream"):
            job.play(3, tasks)
    assert threads == [threading.current_thread()] * 2
    with pytest.raises(ValueError, match="has ended"):
        job.evaluate(tasks)


async def test_model_urls_with_a_path_and_urls_of_running_tools_are_preserved(model, tmp_path):
    with Model().running() as second, served(agents.counter) as tool:
        urls = [f"{model.url}/api/v1", f"{second.url}/api/v1/"]
        given = options(urls, agent=partial(agents.add_up, model=urls[0]), api_key="a-long-key")
        tasks = tasks_of(1, 12, tool=tool)
        async with Job(tmp_path, **given | {"tools": {"counter": tool}}) as job:
            groups = await job.play(1, tasks)
    assert results(groups) == undisturbed(tasks)
    assert all(rollout.turns == 3 for group in groups for rollout in group)
    for server in (model, second):
        sent = {(path, headers["authorization"]) for path, headers, _ in server.requests}
        assert sent == {("/api/v1/chat/completions", "Bearer a-long-key")}


async def test_a_task_keeps_its_own_field_named_generation(model, tmp_path):
    async with Job(tmp_path, **options(model.url, agent=lambda task: task)) as job:
        groups = await job.play(1, [{"generation": "mine"}, {}])
    assert results(groups) == [[{"generation": "mine"}] * 2, [{"generation": n} for n in (0, 1)]]


async def test_a_server_that_cannot_start_is_named_with_the_cause(model, tmp_path):
    with pytest.raises(JobError, match=r"sql/0 could not start.*No module named 'no_such_module'"):
        async with Job(tmp_path, **options(model.url, tools={"sql": "no_such_module:app"})):
            pass
    assert descendants(os.getpid()) == {}
    async with Job(tmp_path, **options(model.url)):
        with pytest.raises(OSError, match=str(os.getpid())):
            async with Job(tmp_path, **options(model.url)):
                pass


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"agent": lambda llm, http, task: 0}, r"takes \(llm, http, task\)"),
        ({"agent": 7}, "An agent is a function"),
        ({"agent": partial(agents.add_up, model=threading.Event())}, "Cannot send the agent"),
        ({"model": "localhost:8000"}, "must start with http"),
        ({"model": "http://host/v1/chat/completions"}, "base URL"),
        ({"model": []}, "URL is missing"),
        ({"tools": [agents.counter]}, "`tools` must be a dict"),
        ({"tools": {"policy": agents.counter}}, "cannot name a tool"),
        ({"tools": {"sql": 3}}, "must be an ASGI app"),
        ({"tools": {"http://host:1": agents.counter}}, "both at"),
        ({"tools": {"sql": Tool(agents.counter, replicas=0)}}, "at least 1 replica"),
        ({"tools": {"sql": Tool(agents.counter, codec=agents.Codec({}))}}, "a copy of its app's"),
        ({"group_size": 0}, "group_size"),
        ({"workers": "2"}, "workers"),
        ({"config": {"drian": "none"}}, "did you mean 'drain'"),
        ({"api_key": "key\n"}, "line break"),
    ],
)
def test_a_wrong_argument_is_refused_before_anything_starts(tmp_path, changes, problem):
    with pytest.raises(ValueError, match=problem):
        Job(tmp_path / "run", **options("http://host:1") | changes)
    assert not (tmp_path / "run").exists()
