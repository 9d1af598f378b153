"""What a job does with failed rollouts, and with evaluations that it did not finish."""

import asyncio

import pytest
from attrs import evolve

from quiesce import Job, Refused, RolloutsFailed, SetupError
from quiesce.fsm.tables.rollout import POLICIES
from quiesce.jobs.playing.side_rollouts import _SidePump
from tests.jobs import agents
from tests.jobs.model import until
from tests.jobs.support import expected, options, tasks_of


async def test_retries_mark_resampled_rollouts_and_lose_no_other(model, tmp_path):
    url = f"{model.url}/v1"
    seen = set()

    async def agent(task):
        if task["name"] == "flaky" and not seen:
            seen.add("flaky")
            raise ValueError("a malformed reply")
        return await agents.add_up(task, model=url)

    good, flaky, bad = {"name": "good"}, {"name": "flaky"}, {"name": "bad", "fails": 0}
    given = options(model.url, agent=agent, group_size=1, max_start_overs=1, on_error="retry")
    async with Job(tmp_path, **given) as job:
        with pytest.raises(Refused, match=r"(?s)task 0 of step 1.*is broken.*in _episode"):
            await job.play(1, [bad, good, flaky])
        groups = await job.play(1, [flaky, good])
        assert [(it.attempts, it.resampled) for [it] in groups] == [(2, 1), (1, 0)]
        assert [it.result for [it] in groups] == [expected(flaky, 0), expected(good, 0)]
        assert {prompt for prompt, _ in model.repeated} == {"bad/0"}
        with pytest.raises(RolloutsFailed, match="task 1 of the evaluation") as raised:
            await job.evaluate([good, bad])
    [finished], [failed] = raised.value.groups
    assert (finished.result, failed.end, failed.turns) == (expected(good, 0), "agent_error", 3)


@pytest.fixture
def stops_like_a_run(monkeypatch):
    """Have a job stop for failures that follow a turn, as `quiesce run` does."""
    monkeypatch.setitem(POLICIES, "return", evolve(POLICIES["return"], trusts_samples=False))


@pytest.mark.usefixtures("stops_like_a_run")
async def test_rollouts_keep_their_turns_and_sessions_over_a_repair(model, tmp_path):
    url = f"{model.url}/v1"
    repaired = tmp_path / "repaired"

    async def agent(task):
        await agents.add_up(task, model=url)
        repaired.stat()
        return (await agents.client.post(f"{agents.TOOL}/add", json={"n": 0})).json()["total"]

    tasks = tasks_of(1, 30)
    given = options(model.url, agent=agent, group_size=1, concurrency=2, on_error="return")
    async with Job(tmp_path / "job", **given) as job:
        for tried in (10, 20):
            with pytest.raises(SetupError, match="FileNotFoundError"):
                await job.play(1, tasks)
            assert len(model.calls) == tried * 3
    repaired.touch()
    async with Job(tmp_path / "job", **given) as job:
        groups = await job.play(1, tasks)
    assert [it.reward for [it] in groups] == [expected(task, 0)["reward"] for task in tasks]
    assert not model.repeated


@pytest.mark.usefixtures("stops_like_a_run")
@pytest.mark.parametrize("has_journals", [True, False])
async def test_invalid_rewards_are_computed_again_after_a_repair(model, tmp_path, has_journals):
    url = f"{model.url}/v1"
    repaired = tmp_path / "repaired"

    async def agent(task):
        result = await agents.add_up(task, model=url)
        return result if repaired.exists() else {"reward": "high"}

    tasks = tasks_of(1, 8, turns=1)
    given = options(model.url, agent=agent, group_size=1, on_error="return", max_start_overs=0)
    async with Job(tmp_path / "job", keep_rollouts=has_journals, **given) as job:
        for _ in range(2):
            with pytest.raises(SetupError, match="high"):
                await job.play(1, tasks)
        repaired.touch()
        groups = await job.play(1, tasks)
    assert [it.result for [it] in groups] == [expected(task, 0) for task in tasks]
    attempts = sorted(it.attempts for [it] in groups)
    # The second start samples one again, in case the model was the cause.
    assert attempts == sorted(model.calls.values()) == ([1] * 7 + [2] if has_journals else [3] * 8)


@pytest.mark.parametrize("has_checkpoint", [True, False])
async def test_an_evaluation_continues_unless_its_weights_are_lost(model, tmp_path, has_checkpoint):
    tasks = tasks_of(9)

    async def train(job):
        if not job.step:
            await job.play(1, tasks_of(1, 1))
        async with job.new_weights():
            pass

    model.holds = lambda prompt, turn: prompt.startswith("s9") and turn == 2
    async with Job(tmp_path, **options(model.url)) as job:
        await train(job)
        if has_checkpoint:
            await job.checkpoint()
        evaluating = asyncio.create_task(job.evaluate(tasks))
        await until(lambda: len(model.held) == 2)
    await asyncio.gather(evaluating, return_exceptions=True)
    await until(lambda: not model.held)
    model.release()
    async with Job(tmp_path, **options(model.url)) as job:
        await train(job)
        groups = await job.evaluate(tasks)
    assert [it.result for [it] in groups] == [expected(task, 0) for task in tasks]
    assert len(model.repeated) == (0 if has_checkpoint else 4)


async def test_a_sweep_that_skips_finished_models_adopts_no_other_models_turns(model, tmp_path):
    tasks = tasks_of(9, 1)
    async with Job(tmp_path, **options(model.url)) as job:
        await job.evaluate(tasks)
        model.version = 1
        model.holds = lambda prompt, turn: turn == 2
        evaluating = asyncio.create_task(job.evaluate(tasks))
        await until(lambda: model.held)
    await asyncio.gather(evaluating, return_exceptions=True)
    await until(lambda: not model.held)
    model.release()
    async with Job(tmp_path, **options(model.url)) as job:
        for version in (1, 2):
            model.version = version
            await job.evaluate(tasks)
            assert set(model.versions.values()) == {version}


async def test_waiting_evaluations_cost_nothing_and_block_no_paused_one(
    model, tmp_path, monkeypatch
):
    polled = []
    waiting = _SidePump._waiting
    monkeypatch.setattr(_SidePump, "_waiting", lambda *it: polled.append(it[0]) or waiting(*it))
    tasks = tasks_of(9, 6, turns=1)
    model.holds = lambda prompt, turn: prompt.startswith("s9")
    async with Job(tmp_path, **options(model.url, concurrency=2)) as job:
        earlier = asyncio.gather(*(job.evaluate([task]) for task in tasks))
        await until(lambda: len(model.held) == 2 and len(set(polled)) == 6)
        polled.clear()
        async with job.engine.paused("evaluation", generations="abort"):
            [[paused]] = await job.evaluate([{"name": "paused"}])
        assert paused.result == expected({"name": "paused"}, 0)
        assert len(set(polled)) == 1
        model.release()
        assert [it.result for [[it]] in await earlier] == [expected(task, 0) for task in tasks]


@pytest.mark.parametrize("wrong", [{"on_error": "skip"}, {"timeout_s": 0}, {"timeout_s": "soon"}])
def test_a_wrong_option_is_refused_at_once(tmp_path, wrong):
    with pytest.raises(ValueError, match=next(iter(wrong))):
        Job(tmp_path, **options("http://127.0.0.1:1", **wrong))
