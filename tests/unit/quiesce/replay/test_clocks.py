"""A rollout's clocks are true, and a restore keeps downtime out of its durations.

These tests run in virtual time, which of the clocks only `loop.time()` follows.
"""

import asyncio
import contextlib
import datetime
import itertools
import json
import time

import pytest

from quiesce import elapsed, step
from quiesce.checks import virtual_time
from quiesce.replay.catch_up import CatchUpClock
from quiesce.replay.context import current_run
from quiesce.storage.journal.journal import Beginning
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.crashing import MODEL_S, Crashes, chat

DOWN_S = 1000.0
PAUSE_S = 30.0
KINDS = pytest.mark.parametrize("kind", [None, PROCESS, CONNECTION])


def now_s():
    return asyncio.get_running_loop().time()


def lag_s():
    return asyncio.get_running_loop().real_time() - now_s()


def block(for_s):
    asyncio.get_running_loop()._now_s += for_s


def test_clocks_show_a_pause_and_elapsed_leaves_it_out(tmp_path):
    async def loop(task, http):
        began_s = now_s()
        await asyncio.sleep(10)
        return [now_s() - began_s, elapsed()]

    async def main():
        world = GymHarness(tmp_path, loop)
        running = world.start()
        await asyncio.sleep(1)
        await world.close(fence(1), drain="none")
        await asyncio.sleep(PAUSE_S)
        await world.release(fence(1))
        return (await running).json()["result"]

    assert virtual_time.run(main()) == pytest.approx([10 + PAUSE_S, 10], abs=0.1)


@KINDS
@pytest.mark.parametrize("crashes_s", [(5,), (25,), (36,), (15, 15), (36, 1)])
def test_durations_are_right_and_new_requests_have_the_true_time(tmp_path, kind, crashes_s):
    async def agent(http, life):
        began_s = now_s()
        for turn in range(4):
            lag_at_call_s = lag_s()
            await chat(http, turn)
            await asyncio.sleep(2)
        return [now_s() - began_s, elapsed(), lag_at_call_s]

    played = Crashes(tmp_path, agent, *crashes_s, kind=kind, down_s=DOWN_S)
    assert played.reply.result == pytest.approx([4 * (MODEL_S + 2), 4 * (MODEL_S + 2), 0], abs=0.1)
    assert played.tokens == [0, 1, 2, 3]


def test_every_clock_lags_alike_while_a_rollout_catches_up(tmp_path):
    def lags_s():
        wall_s = time.clock_gettime(time.CLOCK_REALTIME)
        monotonic_s = time.clock_gettime(time.CLOCK_MONOTONIC)
        dates_s = time.time(), time.time_ns() / 1e9, datetime.datetime.now().timestamp()
        others_s = time.monotonic(), time.perf_counter()
        return [*(wall_s - at_s for at_s in dates_s), *(monotonic_s - at_s for at_s in others_s)]

    async def agent(http, life):
        seen = []
        for turn in range(3):
            seen.append(lags_s())
            await chat(http, turn)
        return seen

    played = Crashes(tmp_path, agent, 25, kind=None)
    assert played.reply.result == [pytest.approx([at_s] * 5, abs=3) for at_s in (20, 10, 0)]


@pytest.mark.parametrize("kind", [None, PROCESS])
def test_time_beside_a_live_process_really_passes_again(tmp_path, kind):
    async def agent(http, life):
        has_ended = []
        current_run().processes.add("process", lambda: bool(has_ended))
        await chat(http, "beside it")
        has_ended.append(True)
        return [await chat(http, turn) for turn in range(3)]

    played = Crashes(tmp_path, agent, 35, kind=kind)
    assert played.tokens == [0, 1, 2, 3]
    assert played.took_s == pytest.approx(2 * MODEL_S, abs=1)


def test_fast_restore_skips_that_time_too(tmp_path):
    async def agent(http, life):
        current_run().processes.add("process", lambda: False)
        return [[await chat(http, turn) for turn in range(4)], elapsed()]

    played = Crashes(tmp_path, agent, 35, kind=CONNECTION, options={"fast_restore": True})
    assert played.reply.result == [[0, 1, 2, 3], pytest.approx(4 * MODEL_S, abs=1)]
    assert played.took_s == pytest.approx(MODEL_S, abs=1)


def test_blocking_work_counts_once(tmp_path):
    async def agent(http, life):
        began_s = now_s()
        for turn in range(3):
            block(7)
            await chat(http, turn)
        return now_s() - began_s

    played = Crashes(tmp_path, agent, 45, kind=None)
    assert played.reply.result == pytest.approx(3 * (MODEL_S + 7), abs=0.1)
    assert "ran_again" not in played.reply.resumptions


@pytest.mark.parametrize("reads_clock", [False, True])
def test_a_slow_restore_starts_over_only_if_the_rollout_measures_time(tmp_path, reads_clock):
    slow_starts = [60]

    async def agent(http, life):
        began_s = now_s() if reads_clock else 0
        if life and slow_starts:
            block(slow_starts.pop())
        for turn in range(3):
            await chat(http, turn)
        return now_s() - began_s if reads_clock else None

    played = Crashes(tmp_path, agent, 25, kind=None)
    assert played.reply.result == (pytest.approx(3 * MODEL_S, abs=0.1) if reads_clock else None)
    assert ("ran_again" in played.reply.resumptions) == reads_clock
    assert played.tokens == [0, 1, 2]


@KINDS
def test_a_call_that_was_given_up_is_not_answered_sooner_after_a_crash(tmp_path, kind):
    class QuickAfterCrash(Crashes):
        def new_model(self, prompts):
            model = Crashes.new_model(prompts)
            if prompts:
                model.before = lambda _: asyncio.sleep(0)
            return model

    async def agent(http, life):
        has_won = False
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(chat(http, "late"), MODEL_S / 2)
            has_won = True
        await chat(http, "next")
        await chat(http, "last")
        return has_won

    assert QuickAfterCrash(tmp_path, agent, 20, kind=kind).reply.result is False


@KINDS
def test_a_budget_gives_as_many_turns_as_without_a_crash(tmp_path, kind):
    async def agent(http, life):
        began_s = now_s()
        for turn in itertools.count():
            if now_s() - began_s > 45:
                return turn
            await chat(http, turn)
        return None

    assert Crashes(tmp_path, agent, 25, 15, kind=kind, down_s=DOWN_S).reply.result == 5


@pytest.mark.parametrize("in_thread", [False, True])
async def test_readings_are_true_and_are_not_recorded(tmp_path, in_thread):
    def count_wrong():
        wrong = 0
        for _ in range(10_000):
            before_ns = time.clock_gettime_ns(time.CLOCK_REALTIME)
            at_ns = time.time_ns()
            wrong += not before_ns <= at_ns <= time.clock_gettime_ns(time.CLOCK_REALTIME)
        return wrong

    async def loop(task, http):
        return await asyncio.to_thread(count_wrong) if in_thread else count_wrong()

    reply = await GymHarness(tmp_path, loop).run(with_journal=True)
    assert reply.result == 0
    assert len(json.dumps(reply.journal)) < 2000


def test_elapsed_works_in_a_step_and_outside_a_rollout(tmp_path):
    async def agent(http, life):
        await chat(http, "first")
        return step(elapsed)()

    assert Crashes(tmp_path, agent, kind=None).reply.result == pytest.approx(MODEL_S, abs=0.1)
    assert time.monotonic() <= elapsed() <= time.monotonic()


def test_a_pause_does_not_make_a_restore_late():
    real_s = held_s = 0.0
    clock = CatchUpClock(Beginning("seed", 0, 0), lambda: real_s, lambda: held_s)
    clock.plan(skippable_s=100, logged_s=100)
    clock.begin()
    clock.is_observed = True
    real_s += 60
    clock.skip_to(100)
    assert clock.is_late
    held_s += 60
    assert not clock.is_late
