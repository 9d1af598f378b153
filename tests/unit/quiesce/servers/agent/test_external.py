"""An episode that executes outside its run continues from the saved model replies."""

import asyncio
import contextlib
import itertools
import json

import httpx
import pytest

from quiesce.gym import Outage
from quiesce.replay.context import current_run
from quiesce.servers.agent.external import (
    EpisodeRequest,
    ExternalEpisode,
)
from quiesce.testing import check_loop


async def complete(episode, prompt, *, is_turn=True):
    body, headers = json.dumps({"prompt": prompt}).encode(), {"content-type": "application/json"}
    request = EpisodeRequest("POST", "/v1/completions", headers, body, is_turn)
    return json.loads((await episode.call_model(request)).body)["choices"][0]["text"]


def check(work, model=("a", "b", "c"), **options):
    async def loop(task, http):
        return await ExternalEpisode(work).result()

    return str(check_loop(loop, model=model, **options))


def test_an_episode_continues_at_every_turn():
    async def work(episode):
        text = "A prompt that is long enough to be stored as a delta. " * 3
        for _ in range(3):
            text += await asyncio.to_thread(str.upper, await complete(episode, text))
        assert text.endswith("ABC")

    assert "3 ran again" in check(work)


def test_an_untrained_call_is_not_a_turn_and_keeps_its_reply():
    counter = itertools.count()

    async def work(episode):
        question = await complete(episode, "Ask.", is_turn=False)
        return [await complete(episode, question) for _ in range(3)]

    report = check(work, lambda _, turn: "a" if turn else str(next(counter)), depends_on_time=True)
    assert "3 cuts: 0 exact, 3 ran again" in report


@pytest.mark.parametrize(
    ("error", "message"),
    [(Outage("sandbox"), "the sandbox failed"), (SystemExit(3), "failed with SystemExit")],
)
def test_an_error_of_the_episode_ends_its_rollout(error, message):
    async def work(episode):
        raise error

    with pytest.raises(AssertionError, match=message):
        check(work)


def test_a_failed_untrained_call_is_an_outage():
    reply = httpx.Response(503)
    with pytest.raises(AssertionError, match="the model server failed"):
        check(lambda episode: complete(episode, "Ask.", is_turn=False), lambda *_: reply)


def test_an_abandoned_call_is_not_a_turn():
    moved_on = asyncio.Event()

    async def model(request, _):
        if request["prompt"] == "Go.":
            moved_on.set()
        await moved_on.wait()
        return "a"

    async def work(episode):
        moved_on.clear()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(complete(episode, "Slow."), 0.05)
        await complete(episode, "Go.")
        await complete(episode, "Go.")

    async def loop(task, http):
        await ExternalEpisode(work).result()
        assert len(current_run().journal.committed()) == 2

    assert "0 started over, 0 wrong" in str(check_loop(loop, model=model, depends_on_time=True))
