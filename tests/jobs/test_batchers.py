"""A conversation that passes between rollouts marks them, whatever has carried it."""

import asyncio
import hashlib
import os
import signal

import pytest

from quiesce import Job
from tests.jobs.batching_agents import (
    assistant,
    batched,
    fans_out,
    independent,
    moves,
    one_by_one,
    ordinary,
    paired,
    prompts,
    user,
)
from tests.jobs.model import reply_to, until
from tests.jobs.support import descendants

UNSEEN_WAITS = ("polling", "semaphore", "lock")
LEADERS = {
    "alternating": [0, 1, 0],
    "leader ends first": [0, None],
    "follower ends first": [None, 0],
}


@pytest.fixture
def pairs(model, tmp_path, monkeypatch):
    monkeypatch.setenv("MODEL_URL", model.url)
    usual = {"model": model.url, "group_size": 2, "on_error": "return"}
    return lambda agent, **options: Job(tmp_path / "job", agent=agent, **usual | options)


@pytest.fixture
def long_replies(monkeypatch):
    def say(texts):
        return f"I think that it is {hashlib.sha256(texts[-1].encode()).hexdigest()}, or not."

    monkeypatch.setattr("tests.jobs.model.reply_to", say)


def marks(groups):
    return [[it.error or it.uncertain_turns for it in group] for group in groups]


async def kill_worker(job, model, held):
    await until(lambda: len(model.held) == held)
    await job.save()
    [worker] = [pid for pid, name in descendants(os.getpid()).items() if name == "agent/0"]
    os.kill(worker, signal.SIGKILL)
    model.release()


@pytest.mark.parametrize("way", ["event", "condition", "queue", "polling"])
async def test_a_conversation_that_another_rollout_serves_marks_both(pairs, way):
    tasks = [{"name": name, "way": way, "leaders": leaders} for name, leaders in LEADERS.items()]
    async with pairs(batched) as job:
        assert marks(await job.play(1, tasks)) == [[True, True]] * len(tasks)


async def test_a_single_prompt_that_another_rollout_serves_marks_both(pairs):
    async with pairs(prompts) as job:
        for step, way in enumerate(["event", "condition"], 1):
            assert marks(await job.play(step, [{"way": way}])) == [[True, True]], way


async def test_a_prompt_with_the_task_of_another_rollout_marks_both(pairs):
    found = {}
    async with pairs(paired, group_size=1) as job:
        for step, way in enumerate(UNSEEN_WAITS, 1):
            usual = {"way": way, "shows": "task"}
            tasks = [usual | {"leads": not n, "question": f"What is {n} + 7?"} for n in range(2)]
            found[way] = marks(await job.play(step, tasks))
    assert found == {way: [[True], [True]] for way in UNSEEN_WAITS}


@pytest.mark.parametrize("shows", ["plan", "observation", "answer", "late_answer", "nothing"])
async def test_a_batcher_within_a_group_marks_both(pairs, long_replies, shows):
    found = {}
    async with pairs(paired) as job:
        for step, way in enumerate(UNSEEN_WAITS, 1):
            task = {"way": way, "shows": shows, "question": "What is 1 + 7?"}
            [found[way]] = marks(await job.play(step, [task]))
    assert found == {way: [True, True] for way in UNSEEN_WAITS}


async def slow_batches(job, model, ways, requests=4):
    """Play a group for each way, with a model that takes a while for its first batch."""
    found = {}
    for step, way in enumerate(ways, 1):
        model.holds = lambda prompt, _: prompt == "Move."
        before = len(model.requests)
        playing = asyncio.create_task(job.play(step, [{"way": way}]))
        await until(lambda count=before + requests: len(model.requests) >= count)
        await asyncio.sleep(0.3)
        model.release()
        [found[way]] = marks(await playing)
    return found


async def test_a_batch_that_shows_nothing_of_its_follower_marks_both(pairs, model):
    in_thread = "thread's condition", "thread's semaphore", "thread's polling"
    ways = [*UNSEEN_WAITS, "queue", *in_thread]
    async with pairs(moves) as job:
        assert await slow_batches(job, model, ways) == {way: [True, True] for way in ways}


async def test_a_batcher_that_sends_one_prompt_at_a_time_marks_both(pairs, model):
    async with pairs(one_by_one) as job:
        assert await slow_batches(job, model, ["polling"], requests=3) == {"polling": [True, True]}


async def test_a_batch_beside_a_sibling_at_work_or_at_a_permit_stays_unmarked(pairs, model):
    ways = ["permit", "thread's permit", "sleep", "program"]
    async with pairs(fans_out) as job:
        assert await slow_batches(job, model, ways) == {way: [False, False] for way in ways}


async def test_batches_that_take_turns_at_a_semaphore_stay_unmarked(pairs):
    async with pairs(fans_out, group_size=8) as job:
        groups = await job.play(1, [{"way": "permit"}] * 8)
    assert marks(groups) == [[False] * 8] * 8


async def test_independent_single_prompts_stay_unmarked(pairs, long_replies):
    questions = [f"What is {n} + 7?" for n in range(3)]
    tasks = [
        {"question": it, "hint": questions[n - 1].swapcase()} for n, it in enumerate(questions)
    ]
    async with pairs(independent) as job:
        assert marks(await job.play(1, tasks)) == [[False, False]] * len(tasks)


async def test_the_mark_survives_a_kill(pairs, model):
    task = {"name": "killed", "way": "polling", "leaders": [0, None], "ends_alone": True}
    model.holds = lambda prompt, _: prompt == "alone"
    async with pairs(batched) as job:
        playing = asyncio.create_task(job.play(1, [task]))
        await until(lambda: sum(len(body["messages"]) == 1 for *_, body in model.requests) >= 4)
        await kill_worker(job, model, held=1)
        assert marks(await playing) == [[True, True]]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_rollouts_with_equal_turns_of_their_own_stay_unmarked(pairs, model, is_killed):
    tasks = [{"way": way} for way in ("semaphore", "barrier", "sleep", "few-shot")]
    tasks += [{"way": way, "forgets": True} for way in ("semaphore", "sleep")]
    history = [user("sleep 0"), assistant(reply_to(["sleep 0"]))]
    model.holds = lambda prompt, turn: is_killed and (prompt, turn) == ("barrier 0", 2)
    async with pairs(ordinary) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        if is_killed:
            await kill_worker(job, model, held=1)
        groups = await playing
        groups += await job.play(2, [{"way": "continued", "history": history}])
    assert marks(groups) == [[False, False]] * 7
