"""A restored rollout reads its saved streams as it read them live (W14). Time is virtual."""

import asyncio
import contextlib
import itertools
import json

import pytest

from quiesce import elapsed
from quiesce.checks.in_process import read_body
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS
from tests.streaming import DONE, chunk, words_of
from tests.unit.quiesce.replay.crashing import Crashes

WORDS = 10
KINDS = pytest.mark.parametrize("kind", [None, PROCESS, CONNECTION])


class SlowStreams:
    """A model that sends a new number every second. It falls silent after a prompt of "stall"."""

    def __init__(self, prompts):
        self.app = self
        self._prompts = prompts

    async def __call__(self, scope, receive, send):
        first = len(self._prompts) * 100
        self._prompts.append(prompt := json.loads(await read_body(receive))["messages"][0])
        headers = [(b"content-type", b"text/event-stream")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        for number in range(first, first + WORDS):
            await asyncio.sleep(1000 if (prompt["content"], number % 100) == ("stall", 3) else 1)
            body = chunk(str(number), number)
            await send({"type": "http.response.body", "body": body, "more_body": True})
        await send({"type": "http.response.body", "body": DONE})


class Streamed(Crashes):
    new_model = SlowStreams


@contextlib.asynccontextmanager
async def words_in_reply(http, prompt):
    body = {"stream": True, "messages": [{"role": "user", "content": str(prompt)}]}
    async with (
        http.stream("POST", "http://policy/v1/chat/completions", json=body) as response,
        contextlib.aclosing(words_of(response)) as words,
    ):
        yield words


async def read(http, prompt, count=WORDS + 1):
    """Return up to so many numbers of a reply. Give up after two seconds of silence."""
    numbers = []
    async with words_in_reply(http, prompt) as words:
        with contextlib.suppress(TimeoutError):
            while len(numbers) < count and (word := await asyncio.wait_for(anext(words, ""), 2)):
                numbers.append(int(word))
    return numbers


@KINDS
@pytest.mark.parametrize("crashes_s", [(), (5.5,), (15.5,), (25.5, 3), (15.5, 12)])
@pytest.mark.parametrize("count", [4, WORDS + 1])
def test_the_sample_has_the_tokens_that_the_agent_has_read(tmp_path, kind, crashes_s, count):
    async def agent(http, life):
        numbers = []
        for _ in range(7):
            numbers += await read(http, numbers, count)
        return numbers, elapsed()

    played = Streamed(tmp_path, agent, *crashes_s, kind=kind)
    numbers, took_s = played.reply.result
    assert numbers == played.tokens
    assert len(numbers) == 7 * min(count, WORDS) == pytest.approx(took_s, abs=0.5)
    assert len(played.prompts) <= 7 + len(crashes_s)
    assert ("ran_again" in played.reply.resumptions) == bool(kind and crashes_s)


@KINDS
def test_a_stream_that_fell_silent_is_given_up_again(tmp_path, kind):
    async def agent(http, life):
        return [*await read(http, "stall"), *await read(http, "go on")]

    played = Streamed(tmp_path, agent, 8.5, kind=kind)
    assert played.reply.result == played.tokens == [0, 1, 2, *range(200, 200 + WORDS)]


def test_a_limit_that_expired_between_two_pieces_expires_again(tmp_path):
    async def agent(http, life):
        seen = []
        async with words_in_reply(http, "stall") as words:
            while "" not in seen:
                word = asyncio.ensure_future(anext(words, ""))
                while not (await asyncio.wait([word], timeout=600))[0]:
                    seen.append("silence")
                seen.append(word.result())
        return seen, await read(http, seen)

    played = Streamed(tmp_path, agent, 1012.5, kind=None)
    assert played.reply.result[0] == [*"012", "silence", *"3456789", ""]
    assert "ran_again" not in played.reply.resumptions


@KINDS
@pytest.mark.parametrize("counts", [(4, 2), (4, 6), (WORDS + 1, 4)])
def test_a_reply_that_is_read_otherwise_after_a_crash_is_replaced(tmp_path, kind, counts):
    async def agent(http, life):
        numbers = []
        async with words_in_reply(http, "first") as words:
            async for word in words:
                numbers.append(int(word))
                if len(numbers) == counts[life]:
                    break
        return [*numbers, *await read(http, "second")]

    played = Streamed(tmp_path, agent, 12.5, kind=kind)
    assert played.reply.result == played.tokens
    assert len(played.tokens) == counts[1] + WORDS


@KINDS
def test_concurrent_streams_keep_their_finished_replies(tmp_path, kind):
    async def lane(http, name, count):
        return [await read(http, (name, turn), count) for turn in range(3)]

    async def agent(http, life):
        lanes = await asyncio.gather(lane(http, "a", 3), lane(http, "b", WORDS + 1))
        return sorted(itertools.chain(*itertools.chain(*lanes)))

    played = Streamed(tmp_path, agent, 14.5, kind=kind)
    assert played.reply.result == sorted(played.tokens)
    assert len(played.prompts) == 7


def test_a_reader_may_take_its_time(tmp_path):
    async def agent(http, life):
        body = {"stream": True, "messages": [{"role": "user", "content": "go"}]}
        url = "http://policy/v1/chat/completions"
        async with http.stream("POST", url, json=body, timeout=5) as response:
            return [int(await asyncio.sleep(20, word)) async for word in words_of(response)]

    played = Streamed(tmp_path, agent, kind=None)
    assert played.reply.result == played.tokens == list(range(WORDS))
