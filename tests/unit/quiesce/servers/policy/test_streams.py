"""The policy server forwards streams as they arrive and records them in full (W14-W16, H5)."""

from __future__ import annotations

import asyncio

import httpx
import pytest

from quiesce.participants.gym.protocol import wire
from tests.gym_world import TIMED, drain, fence, prepare, release, until
from tests.streaming import (
    DONE,
    Listener,
    chunk,
    play,
    stripped,
)
from tests.waiting import settle


def test_chunks_are_forwarded_at_once_but_the_end_waits_for_the_row(tmp_path):
    async def main(world, model):
        world.sink.open.clear()
        ear = Listener()
        listening = asyncio.create_task(ear.listen(world.clients["policy"]))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: ear.heard == stripped("a"))
        model.say(chunk("b", 2), DONE, None)
        await until(lambda: ear.heard == stripped("a") + stripped("b"))
        await until(lambda: world.policy.blockers() == ["p7_g2/call-1"])
        await settle()
        assert not listening.done()
        world.sink.open.set()
        await listening
        assert ear.heard == stripped("a") + stripped("b") + DONE
        assert (ear.error, ear.row) == (None, "p7_g2/call-1")
        row = world.sink.rows["p7_g2/call-1"]
        assert (row["token_ids"], row["completion_chars"]) == ([1, 2], 2)

    play(tmp_path, main)


def test_a_repeated_call_receives_a_running_or_recorded_stream_from_the_start(tmp_path):
    async def main(world, model):
        ears = [Listener() for _ in range(3)]
        tasks = [asyncio.create_task(ears[0].listen(world.clients["policy"]))]
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: ears[0].heard)
        tasks.append(asyncio.create_task(ears[1].listen(world.clients["policy"])))
        model.say(chunk("b", 2), DONE, None)
        await asyncio.gather(*tasks)
        await ears[2].listen(world.clients["policy"])
        assert {ear.heard for ear in ears} == {stripped("a") + stripped("b") + DONE}
        assert (len(model.asked), len(world.sink.rows)) == (1, 1)

    play(tmp_path, main)


@pytest.mark.parametrize(
    "end",
    [
        ["break"],  # The connection breaks.
        [None],  # The stream ends cleanly, but without its final event.
        [b"data: half an eve", None],
    ],
)
def test_a_broken_stream_is_not_recorded_and_can_be_requested_again(tmp_path, end):
    async def main(world, model):
        model.will_say("a", end=end)
        broken, whole = Listener(), Listener()
        await broken.listen(world.clients["policy"])
        assert isinstance(broken.error, httpx.RemoteProtocolError)
        assert stripped("a").startswith(broken.heard)
        assert world.sink.rows == {}
        model.will_say("b")
        await whole.listen(world.clients["policy"])
        assert whole.heard == stripped("b") + DONE
        assert set(world.sink.rows) == {"p7_g2/call-1"}

    play(tmp_path, main)


def test_drain_calls_waits_for_the_end_of_a_stream(tmp_path):
    async def main(world, model):
        ear = Listener()
        listening = asyncio.create_task(ear.listen(world.clients["policy"]))
        await until(lambda: model.calls)
        by = fence(1)
        await world.ask("policy", "prepare", prepare(by))
        assert not (await world.ask("policy", "drain", drain(by, timeout_s=0.0))).quiet
        model.say(chunk("a", 1))
        await until(lambda: ear.heard)  # The stream continues during the drain.
        model.say(DONE, None)
        assert (await world.ask("policy", "drain", drain(by))).quiet
        await listening  # The call is recorded, so its end is delivered even during the hold.
        assert ear.heard == stripped("a") + DONE

    play(tmp_path, main)


def test_drain_none_forwards_no_further_chunk_until_the_release(tmp_path):
    async def main(world, model):
        ear = Listener()
        listening = asyncio.create_task(ear.listen(world.clients["policy"]))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: ear.heard)
        by = fence(1)
        await world.ask("policy", "prepare", prepare(by, drain="none"))
        assert (await world.ask("policy", "drain", drain(by))).quiet
        model.say(chunk("b", 2), DONE, None)
        await settle()
        assert (ear.heard, world.sink.rows) == (stripped("a"), {})
        renew = wire.Renew(fence=by, lease_s=60, **TIMED)
        assert not (await world.ask("policy", "renew", renew)).moved
        await world.ask("policy", "resume", release(by))
        await listening
        assert ear.heard == stripped("a") + stripped("b") + DONE
        assert set(world.sink.rows) == {"p7_g2/call-1"}

    play(tmp_path, main)


def test_a_restore_breaks_streams_that_began_before_it(tmp_path):
    async def main(world, model):
        ear = Listener()
        listening = asyncio.create_task(ear.listen(world.clients["policy"]))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: ear.heard)
        world.policy.activate(2)
        await listening
        assert isinstance(ear.error, httpx.RemoteProtocolError)

    play(tmp_path, main)
