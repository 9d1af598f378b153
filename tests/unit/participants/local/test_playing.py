import asyncio
import threading

import numpy as np
import pytest

from quiesce.local import play, recorded
from quiesce.participants.local.playing import OWNERS
from tests.unit.participants.local.job import TURNS, Dice, job_attempt


async def saved_at(store, seconds, loop=lambda living: living.game()):
    """Play a rollout to its end, saving once after `seconds`, and return its result."""
    async with job_attempt(store) as first:
        playing = first.play(lambda: loop(first))
        await asyncio.sleep(seconds)
        await first.save()
        return await playing


@pytest.mark.parametrize("calls", range(2 * TURNS + 1))
async def test_a_rollout_continues_after_its_last_saved_call(store, calls):
    before = await saved_at(store, calls + 0.5)
    async with job_attempt(store) as second:
        after = await second.play()
    assert after[: calls + 2] == before[: calls + 2]
    assert len(second.asked) == TURNS - (calls + 1) // 2
    assert Dice.moves == TURNS - calls // 2
    assert OWNERS == {}


async def test_a_rollout_survives_one_kill_after_another(store):
    asked = []
    for _ in range(TURNS):
        async with job_attempt(store) as living:
            living.play()
            await asyncio.sleep(2.5)
            await living.save()
        asked.append(living.asked[0])
    async with job_attempt(store) as last:
        seen = await last.play()
    assert last.asked == []
    assert asked == [seen[:2], seen[:4], seen[:6]]


async def test_a_save_holds_no_rollout(store):
    async with job_attempt(store) as living:
        await living.engine.save(then="stay_paused")
        assert len(await asyncio.wait_for(living.play(), 60)) == 2 + 2 * TURNS


async def test_siblings_and_equal_calls_keep_their_own_replies(store):
    async def twice(living):
        return await asyncio.gather(living.model("same", 2), living.model("same", 1))

    async def both(living):
        return [await living.play(lambda: twice(living), member=member) for member in (0, 1)]

    async with job_attempt(store) as first:
        before = await both(first)
        await first.save()
    async with job_attempt(store) as second:
        assert await both(second) == before
    assert second.asked == []


async def test_parallel_tasks_keep_their_own_replies_whichever_comes_first(store, caplog):
    async def branch(living, name, seconds):
        await living.model(name, seconds)
        return await living.game()

    async def loop(living):
        return await asyncio.gather(branch(living, "slow", 9), branch(living, "fast", 1))

    before = await saved_at(store, 99, loop)
    async with job_attempt(store) as second:
        assert await second.play(lambda: loop(second)) == before
    assert (second.asked, caplog.messages) == ([], [])


@pytest.mark.parametrize("seconds", range(8))
async def test_a_task_may_go_live_while_another_still_replays(store, caplog, seconds):
    async def loop(living):
        return await asyncio.gather(living.game(seconds=5), living.game(seconds=0.25))

    await saved_at(store, seconds + 0.1, loop)
    async with job_attempt(store) as second:
        await second.play(lambda: loop(second))
    assert caplog.messages == []


async def test_tasks_of_the_run_that_started_over_leave_no_trace(store):
    async def loop(living, prompt):
        async def beside():
            return [await living.model(prompt, 20), await living.model("then")]

        return await asyncio.gather(beside(), living.game(prompt))

    await saved_at(store, 9, lambda living: loop(living, "old"))
    async with job_attempt(store) as second:
        after = await second.play(lambda: loop(second, "new"))
        await second.save()
    assert second.asked.count("then") == 1
    async with job_attempt(store) as third:
        assert await third.play(lambda: loop(third, "new")) == after


async def test_mutating_a_reply_does_not_change_the_recorded_reply(store):
    async def appends(_):
        reply = await recorded("x", lambda: asyncio.sleep(0, [1]))
        reply.append(2)
        return reply

    assert await saved_at(store, 1, appends) == [1, 2]
    async with job_attempt(store) as second:
        assert await second.play(lambda: appends(second)) == [1, 2]


async def test_a_call_in_flight_is_repeated_while_a_parallel_session_is_restored(store, caplog):
    async def beside(living):
        return await asyncio.gather(living.game(), living.model("slow", 100))

    game, _ = await saved_at(store, 50, beside)
    async with job_attempt(store) as second:
        assert (await second.play(lambda: beside(second)))[0] == game
    assert (second.asked, caplog.messages) == (["slow"], [])


async def test_without_a_session_a_changed_loop_keeps_the_matching_calls(store, caplog):
    async def talks(living, second):
        return [await living.model("first"), await living.model(second)]

    before = await saved_at(store, 9, lambda living: talks(living, "old"))
    async with job_attempt(store) as second:
        after = await second.play(lambda: talks(second, "new"))
    assert (after[0], second.asked) == (before[0], ["new"])
    assert "saved replies are not used" in caplog.text


async def test_the_order_of_keys_does_not_change_a_request(store):
    def asks(living, request):
        return asyncio.gather(living.model(request), living.model({"bias": {7: 1.0}}))

    before = await saved_at(store, 9, lambda living: asks(living, {"a": 1, "b": 2}))
    async with job_attempt(store) as second:
        assert await second.play(lambda: asks(second, {"b": 2, "a": 1})) == before


@pytest.mark.parametrize(
    ("changed", "why"),
    [({"prompt": "roll"}, "Dice.step is not called as"), ({"turns": 1}, "it ends earlier")],
)
async def test_a_loop_that_diverges_from_its_saved_session_starts_over(store, caplog, changed, why):
    async def forgiving(living):
        try:
            return await living.game(**changed)
        except BaseException:  # noqa: BLE001
            return "swallowed"

    before = await saved_at(store, 9)
    async with job_attempt(store) as second:
        after = await second.play(lambda: forgiving(second))
        await second.save()
    assert after[1] != before[1]
    assert f"g/0 starts over: {why}" in caplog.text
    async with job_attempt(store) as third:
        assert await third.play(lambda: forgiving(third)) == after


async def test_a_changed_task_drops_the_history(store, caplog):
    before = await saved_at(store, 9)
    async with job_attempt(store) as second:
        assert (await second.play(task={"level": np.arange(2)}))[1] != before[1]
    assert "another task" in caplog.text


class Away(Exception):
    def __init__(self, *, status):
        super().__init__("away")
        self.status = status


class Flaky:
    def __init__(self, failures):
        self.failures = failures

    async def generate(self):
        await asyncio.sleep(1)
        self.failures -= 1
        if self.failures >= 0:
            raise Away(status=503)
        return "card"

    async def retries(self):
        try:
            return await recorded("x", self.generate)
        except Away as error:
            return f"{error} {error.status}", await recorded("x", self.generate)


async def test_a_failure_that_the_loop_survived_is_raised_again(store):
    await saved_at(store, 9, lambda _: Flaky(1).retries())
    async with job_attempt(store) as second:
        assert await second.play(Flaky(9).retries) == ("away 503", "card")


async def test_a_failure_that_ended_the_loop_loses_no_saved_turn(store):
    async def loop(living, failures):
        return await living.model("first"), await recorded("x", Flaky(failures).generate)

    async with job_attempt(store) as first:
        with pytest.raises(Away):
            await first.play(lambda: loop(first, 1))
        await first.save()
    async with job_attempt(store) as second:
        assert (await second.play(lambda: loop(second, 0)))[1] == "card"
    assert second.asked == []


async def test_a_saved_failure_does_not_end_every_later_attempt(store):
    await saved_at(store, 9, lambda _: Flaky(1).retries())
    async with job_attempt(store) as second:
        assert await second.play(lambda: recorded("x", Flaky(0).generate)) == "card"


async def test_a_new_error_after_a_saved_one_loses_no_turn(store):
    async def fail(error):
        raise error

    async def loop(error):
        with pytest.raises(KeyError):
            await recorded("tool", lambda: fail(KeyError()))
        await recorded("first", lambda: asyncio.sleep(1))
        await recorded("second", lambda: fail(error))

    async with job_attempt(store) as job:
        for error in (ConnectionError, TimeoutError):
            with pytest.raises(error):
                await job.play(lambda error=error: loop(error()))
        assert job.rollouts.counts()["started_over"] == 0


async def test_a_reply_that_cannot_be_pickled_is_requested_again(store, caplog):
    async def locks(_):
        return [await recorded("x", lambda: asyncio.sleep(0, threading.Lock())) for _ in range(2)]

    await saved_at(store, 1, locks)
    async with job_attempt(store) as second:
        assert len(await second.play(lambda: locks(second))) == 2
    assert caplog.text.count("a reply of type lock cannot be pickled") == 1


def aborted(reply):
    return reply == "abort"


async def test_an_aborted_generation_is_repeated_and_never_saved(store):
    async def loop(*replies):
        left = iter(replies)
        return await recorded("x", lambda: asyncio.sleep(1, next(left)), repeat_if=aborted)

    assert await saved_at(store, 1.5, lambda _: loop("abort", "abort", "card")) == "card"
    async with job_attempt(store) as second:
        assert second.rollouts._histories["g/0"].calls == {}
        assert await second.play(lambda: loop("abort", "other")) == "other"
        assert second.rollouts.counts()["calls_repeated"] == 1
        assert await loop("abort", "outside of play") == "outside of play"
        with pytest.raises(RuntimeError, match="has rejected 61 replies"):
            await second.play(lambda: loop(*["abort"] * 99), "h")


@pytest.mark.parametrize(("repeat_if", "expected"), [(None, "abort"), (aborted, "card")])
async def test_a_saved_abort_is_replayed_only_to_a_loop_that_handles_it(store, repeat_if, expected):
    def loop(reply, repeat_if):
        return recorded("x", lambda: asyncio.sleep(0, reply), repeat_if=repeat_if)

    await saved_at(store, 1, lambda _: loop("abort", None))
    async with job_attempt(store) as second:
        assert await second.play(lambda: loop("card", repeat_if)) == expected


async def test_outside_of_play_nothing_is_recorded(store):
    async with job_attempt(store) as living:
        assert await living.game() != await living.game()


async def test_a_rollout_name_cannot_be_played_twice(store):
    async with job_attempt(store) as living:
        first = living.play()
        for _ in ("while it runs", "and after its end"):
            with pytest.raises(ValueError, match="epoch"):
                await living.play()
            await first


async def test_invalid_arguments_are_rejected_with_advice(store):
    async with job_attempt(store) as living:
        for arguments, advice in [
            ((living.rollouts, 7, 0, living.game), "group must be a str"),
            ((living.engine, "g", 0, living.game), "neither a LocalRollouts"),
            ((living.rollouts, "g", 0, asyncio.Future()), "lambda"),
        ]:
            with pytest.raises(ValueError, match=advice):
                await play(*arguments)
        with pytest.raises(Exception, match="the request is not JSON"):
            await living.play(lambda: living.model({"client": object()}))
        with pytest.raises(ValueError, match="a list of the names"):
            living.rollouts.consumed(1, "g")
        with pytest.raises(ValueError, match="step must be an int"):
            living.rollouts.saved("3")
