"""A crash changes no race, no timeout and no duration (W9). Time is virtual."""

import asyncio
import itertools
import json
import random

import pytest

from quiesce import elapsed
from quiesce.checks import virtual_time
from quiesce.gym import step
from quiesce.servers.agent.calls import OutgoingCalls
from quiesce.storage.journal.unrecorded import PROCESS
from tests.gym_protocol import reply_of
from tests.gym_world import GymHarness, fence
from tests.harness.model import MockModel, choice
from tests.unit.quiesce.replay.crashing import Crashes, chat

KINDS = pytest.mark.parametrize("kind", [None, PROCESS])


class Timed(Crashes):
    """Its model takes as many seconds as the last word of the prompt says."""

    @staticmethod
    def new_model(prompts):
        async def before(request):
            prompt = json.loads(await request.body())["messages"][0]["content"]
            await asyncio.sleep(float(prompt.split()[-1]))

        return MockModel(lambda _: choice("7", 7), before=before)


class FirstIsSlow(Crashes):
    @staticmethod
    def new_model(prompts):
        async def before(_):
            prompts.append("")
            await asyncio.sleep(100 if len(prompts) == 1 else 10)

        return MockModel(lambda _: choice("7", 7), before=before)


# -- random programs -------------------------------------------------------------------------------

WAITS = ["call", "call", "call", "sleep", "step"]
FORMS = ["sequence", "order", "race", "limit", "poll"]


def program(rng, depth):
    """Return a tree of waits. Its times are so irregular that none are equal."""
    form = rng.choice(WAITS + 2 * FORMS if depth else WAITS)
    parts = [program(rng, depth - 1) for _ in range(2 * (form in FORMS))]
    return form, round(rng.uniform(2, 20), 3), rng.choice([0, 0, 3]), parts


@step
async def work(for_s):
    await asyncio.sleep(for_s)


async def play(http, form, for_s, hops, parts):
    for _ in range(hops):
        await asyncio.sleep(0)
    match form:
        case "call":
            await chat(http, for_s)
        case "sleep":
            await asyncio.sleep(for_s)
        case "step":
            await work(for_s)
        case "sequence":
            return [await play(http, *part) for part in parts]
        case "limit":
            try:
                return await asyncio.wait_for(play(http, *parts[0]), for_s)
            except TimeoutError:
                return "late"
        case _:
            return await play_beside(http, form, for_s, parts)
    return for_s


async def play_beside(http, form, for_s, parts):
    tasks = [asyncio.create_task(play(http, *part)) for part in parts]
    try:
        if form == "order":
            return [await task for task in asyncio.as_completed(tasks)]
        for polls in itertools.count():
            limit_s = for_s / 3 if form == "poll" else None
            done, _ = await asyncio.wait(tasks, timeout=limit_s, return_when="FIRST_COMPLETED")
            if done:
                return [polls, done.pop().result()]
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.sampled(12)
@KINDS
@pytest.mark.parametrize("seed", range(60))
def test_a_random_program_ends_as_without_crashes(tmp_path_factory, kind, seed):
    rng = random.Random(seed)
    parts = [program(rng, 2), program(rng, 2), program(rng, 0)]

    async def agent(http, life):
        return [await play(http, *part) for part in parts], elapsed()

    def reply(*crashes_s):
        return Timed(tmp_path_factory.mktemp("job"), agent, *crashes_s, kind=kind, down_s=50).reply

    calm = reply()
    seen, took_s = calm.result
    crashed = reply(rng.uniform(1, took_s), rng.uniform(0.1, 15))
    assert crashed.result == [seen, pytest.approx(took_s, abs=0.6)]
    assert crashed.turns == calm.turns


# -- equal requests --------------------------------------------------------------------------------


async def is_in_time(http, prompt):
    try:
        await asyncio.wait_for(chat(http, prompt), 30)
    except TimeoutError:
        return False
    return True


async def chat_on(http, turns):
    for turn in range(turns):
        await chat(http, f"{turn} of {turns}")


@KINDS
@pytest.mark.parametrize("crashes_s", [(55,), (55, 20), (55, 35)])
def test_the_reply_to_a_retry_does_not_answer_the_call_that_timed_out(tmp_path, kind, crashes_s):
    async def agent(http, life):
        tries = [await is_in_time(http, "same") for _ in range(2)]
        await chat_on(http, 6)
        return tries, round(elapsed())

    assert FirstIsSlow(tmp_path, agent, *crashes_s, kind=kind).reply.result == [[False, True], 100]


@KINDS
def test_a_race_of_equal_requests_keeps_its_winner(tmp_path, kind):
    async def agent(http, life):
        tasks = {asyncio.create_task(chat(http, "same")): name for name in "ab"}
        [winner], [loser] = await asyncio.wait(tasks, return_when="FIRST_COMPLETED")
        loser.cancel()
        await chat_on(http, 2)
        return tasks[winner]

    assert FirstIsSlow(tmp_path, agent, 25, kind=kind).reply.result == "b"


def test_a_timeout_counts_once_after_two_crashes(tmp_path):
    async def agent(http, life):
        first = await is_in_time(http, "same")
        await chat_on(http, 6)
        return first, await is_in_time(http, "same")

    assert FirstIsSlow(tmp_path, agent, 45, 45).reply.result == [False, True]


def test_a_timeout_recurs_although_the_journal_lacks_its_time(tmp_path, monkeypatch):
    async def agent(http, life):
        with monkeypatch.context() as patch:
            if not life:  # as in release 0.4.0
                patch.setattr(OutgoingCalls, "note_times", lambda *_: None)
            has_won = await is_in_time(http, "hard")
        await chat_on(http, 2)
        return has_won

    assert FirstIsSlow(tmp_path, agent, 45).reply.result is False


# -- other rollouts --------------------------------------------------------------------------------


def test_a_replay_that_queues_behind_live_rollouts_does_not_time_out(tmp_path):
    def new_world():
        slot = asyncio.Semaphore(1)

        async def loop(task, http):
            async with asyncio.timeout(task["limit_s"]):
                for turn in range(11):
                    async with slot:
                        await chat(http, f"{turn} 10")

        return GymHarness(tmp_path, loop, Timed.new_model([]))

    async def main():
        tasks = {f"p{n}_g0": {"limit_s": 2000 if n else 200} for n in range(4)}
        world = new_world()
        runs = []
        for name, task in tasks.items():  # The first has nine turns before the others begin.
            runs.append(world.start(name, task=task, attempt_index=0, incarnation=1))
            await asyncio.sleep(0.1 if len(runs) > 1 else 95)
        saved = await world.save(fence(2, 1), drain="none")
        for server in world.servers.values():
            server.activate(2)
        await world.release(fence(2, 1))
        await asyncio.wait(runs)
        world = new_world()
        await world.stage(fence(1, 2), *saved)
        await world.release(fence(1, 2))
        again = {"attempt_index": 1, "incarnation": 2, "expect": "continuation"}
        calls = {
            it.rollout_id: it.last_committed_model_call_id for it in saved[1]["agent"].continuations
        }
        return await asyncio.gather(
            *[world.start(it, task=tasks[it], expect_call=calls[it], **again) for it in tasks]
        )

    replies = map(reply_of, virtual_time.run(main()))
    assert [(reply.error, reply.turns) for reply in replies] == [(None, 11)] * 4
