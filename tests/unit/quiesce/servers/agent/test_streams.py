"""What a streaming loop receives, what is journaled, and what a replay receives (W14-W16, H5)."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import Any

import httpx
import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.calls import response_of
from quiesce.servers.agent.run_streams import MAX_BROKEN_STREAMS
from quiesce.util.reply import Reply
from tests.gym_world import GymHarness, code, drain, fence, lines, prepare, release, until
from tests.streaming import (
    DONE,
    chunk,
    play,
    words_of,
)
from tests.waiting import settle


async def chat(http: httpx.AsyncClient, said: list[str]) -> AsyncIterator[str]:
    body = {"stream": True, "messages": [{"role": "user", "content": " ".join(said)}]}
    async with http.stream("POST", "http://policy/v1/chat/completions", json=body) as answer:
        answer.raise_for_status()
        async for word in words_of(answer):
            yield word


HEARD: list[str] = []  # The words that the loop has received, across all attempts.


async def listen(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    """Make `turns` streaming model calls, with a tool call after each."""
    said: list[str] = []
    for turn in range(task["turns"]):
        async for word in chat(http, said):
            HEARD.append(word)
            said.append(word)
        tool = await http.post("http://tools/add", json={"n": turn + 1})
        said.append(str(tool.json()["count"]))
    return said


async def listen_to_one_word(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    words = chat(http, [])
    first = await anext(words)
    HEARD.append(first)
    await words.aclose()
    return first


@pytest.fixture(autouse=True)
def nothing_heard():
    HEARD.clear()


def test_a_loop_receives_each_piece_as_it_arrives(tmp_path):
    async def main(world, model):
        run = asyncio.create_task(world.run(task={"turns": 1}))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: HEARD == ["a"])
        model.say(chunk("b", 2), DONE, None)
        reply = await run
        assert (reply.result, reply.error) == (["a", "b", "1"], None)
        assert (reply.rows, reply.turns) == (("p7_g2/call-1",), 1)

    play(tmp_path, main, listen)


def test_a_restore_replays_a_complete_stream_and_resends_the_one_in_flight(tmp_path):
    """The cut falls in the middle of the second stream, with drain="none"."""

    async def main(world, model):
        model.will_say("a", "b")
        killed = world.start(task={"turns": 2})
        await until(lambda: len(model.calls) == 2)
        model.say(chunk("c", 3))
        await until(lambda: "c" in HEARD)
        by = fence(1)
        snapshot, saved = await world.save(by, drain="none")
        model.say(chunk("x", 4))  # This arrives during the hold, so the loop does not receive it.
        await settle()
        assert HEARD == ["a", "b", "c"]
        [journal] = lines(world.root / snapshot / "gym/agent/agent0/journals.jsonl")
        # The journal has all of the first stream and none of the second.
        assert json.dumps(journal).count("[DONE]") == 1
        killed.cancel()
        again, later = GymHarness(tmp_path, listen, upstream=model), fence(2, incarnation=2)
        await again.stage(later, snapshot, saved)
        await again.release(later)
        model.will_say("d", "e")
        reply = await again.run(
            attempt_index=1, incarnation=2, expect="continuation", expect_call="call-1",
            task={"turns": 2},
        )  # fmt: skip
        assert (reply.result, reply.replayed) == (["a", "b", "1", "d", "e", "3"], 1)
        assert HEARD == ["a", "b", "c", "a", "b", "d", "e"]
        assert reply.rows == ("p7_g2/call-1", "p7_g2-a1/call-2")
        assert len(again.counter.applied) == 1  # The first tool call was not repeated.

    play(tmp_path, main, listen)


def test_a_held_stream_continues_after_the_release(tmp_path):
    async def main(world, model):
        run = asyncio.create_task(world.run(task={"turns": 1}))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: HEARD)
        by = fence(1)
        await world.save(by, drain="none")
        model.say(chunk("b", 2), DONE, None)
        await settle()
        assert HEARD == ["a"]
        await world.release(by)
        assert (await run).result == ["a", "b", "1"]

    play(tmp_path, main, listen)


def test_a_closed_agent_forwards_no_model_output_to_the_loop(tmp_path):
    """The policy server may still be open, or may not be a quiesce server."""

    async def main(world, model):
        run = asyncio.create_task(world.run(task={"turns": 1}))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: HEARD)
        by = fence(1)
        await world.ask("agent", "prepare", prepare(by, drain="none"))
        assert (await world.ask("agent", "drain", drain(by))).quiet
        model.say(chunk("b", 2), DONE, None)
        await settle()
        assert HEARD == ["a"]
        assert (await world.ask("agent", "drain", drain(by))).quiet
        await world.ask("agent", "resume", release(by))
        assert (await run).result == ["a", "b", "1"]

    play(tmp_path, main, listen)


def test_a_drain_waits_for_a_streams_generation_and_not_for_its_reader(tmp_path):
    async def main(world, model):
        run = world.start(task={"turns": 2})
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: HEARD)
        by = fence(1)
        closing = asyncio.create_task(world.close(by))
        await until(lambda: world.agent.gate.closed)
        await settle()
        assert not closing.done()
        model.say(chunk("b", 2), DONE, None)
        await closing
        await world.commit(by)
        model.will_say("c")
        await world.release(by)
        assert (await run).json()["result"] == ["a", "b", "1", "c", "3"]
        assert len(model.asked) == 2

    play(tmp_path, main, listen)


def test_a_stream_that_breaks_before_its_first_word_is_retried(tmp_path):
    async def main(world, model):
        model.script = [["break"]]
        model.will_say("a")
        reply = await world.run(task={"turns": 1})
        assert (reply.result, HEARD) == (["a", "1"], ["a"])
        assert (len(model.asked), set(world.sink.rows)) == (2, {"p7_g2/call-1"})

    play(tmp_path, main, listen)


@pytest.mark.parametrize("end", [["break"], [chunk("", 9, finish_reason="abort"), DONE, None]])
def test_a_stream_that_breaks_halfway_is_replaced_and_never_spliced(tmp_path, end):
    async def main(world, model):
        model.will_say("a")
        model.will_say("b", "c", end=[])
        model.will_say("d", "e")
        run = asyncio.create_task(world.run(task={"turns": 2}))
        await until(lambda: "c" in HEARD)
        model.say(*end)
        reply = await run
        assert (reply.result, reply.error) == (["a", "1", "d", "e", "3"], None)
        assert "".join(HEARD) == "abcade"
        assert reply.rows == ("p7_g2/call-1", "p7_g2/call-2")
        assert set(world.sink.rows) == set(reply.rows)
        assert len(world.counter.applied) == 2
        assert len(model.asked) == 3

    play(tmp_path, main, listen)


@pytest.mark.parametrize("end", [(DONE, None), ()], ids=["generated", "generating"])
def test_a_stream_that_the_loop_closes_early_is_recorded_as_far_as_it_has_read(tmp_path, end):
    async def main(world, model):
        model.will_say("a", "b", end=end)
        reply = await world.run(task={})
        assert (reply.result, reply.rows, reply.resumptions) == ("a", ("p7_g2/call-1",), {})
        assert world.sink.rows["p7_g2/call-1"]["token_ids"] == [0]

    play(tmp_path, main, listen_to_one_word)


def test_a_loop_that_cannot_be_replayed_reads_only_a_sample_that_is_complete(tmp_path):
    async def main(world, model):
        model.will_say("x", end=["break"])
        model.will_say("a", "b")
        reply = await world.run(task={})
        assert (HEARD, world.sink.rows[reply.rows[0]]["token_ids"]) == (["a"], [0])

    play(tmp_path, main, listen_to_one_word, agent={"mode": "restart_only"})


def test_a_stream_that_keeps_breaking_ends_in_an_error(tmp_path):
    async def main(world, model):
        run = asyncio.create_task(world.run(task={"turns": 1}))
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await until(lambda: HEARD)
        model.script = [[chunk("b", 2), "break"]] * 10
        model.say("break")
        reply = await run
        assert ("502" in reply.error, reply.rows) == (True, ())
        assert "".join(HEARD) in ("a", "ab", "abb")

    play(tmp_path, main, listen)


@pytest.mark.parametrize(
    ("breaks", "end"),
    [(1, ["break"]), (MAX_BROKEN_STREAMS, [chunk("", 9, finish_reason="abort"), DONE, None])],
)
def test_a_reply_that_replaces_broken_ones_is_recorded_as_far_as_it_is_read(tmp_path, breaks, end):
    async def listen_until_b(_task, http):
        async with contextlib.aclosing(chat(http, [])) as words:
            async for word in words:
                HEARD.append(word)
                if word == "b":
                    break

    async def main(world, model):
        model.script = [[chunk("x", 9)]] * breaks
        model.will_say("a", "b", "c")
        run = asyncio.create_task(world.run(task={}))
        for count in range(1, breaks + 1):
            await until(lambda count=count: HEARD.count("x") == count)
            model.say(*end)
        [row] = (await run).rows
        assert "".join(HEARD) == "x" * breaks + "ab"
        assert world.sink.rows[row]["token_ids"] == [0, 1]

    play(tmp_path, main, listen_until_b)


def test_the_stream_of_a_retired_run_is_abandoned(tmp_path):
    async def main(world, model):
        run = world.start(task={"turns": 1})
        await until(lambda: model.calls)
        model.say(chunk("a", 1))
        await world.ask("agent", wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p7_g2",)))
        assert code(await run) == (409, wire.STALE_ATTEMPT)
        await until(lambda: not world.agent._tasks)

    play(tmp_path, main, listen)


async def test_a_plain_response_to_a_streaming_request_is_forwarded(tmp_path):
    async def ask(_: Any, http: httpx.AsyncClient) -> Any:
        body = {"stream": True, "messages": [{"content": "hi"}]}
        answer = await http.post("http://policy/v1/chat/completions", json=body)
        return answer.status_code, answer.json()["choices"][0]["message"]["content"]

    world = GymHarness(tmp_path, ask)
    assert (await world.run()).result == [200, "reply to hi"]
    world.upstream.fail = [503]
    answer = await world.start("p8")
    assert "KeyError" in answer.json()["error"]


@pytest.mark.parametrize("body", [b"", "é".encode("utf-16")])
@pytest.mark.parametrize("headers", [(), (("content-type", "text/plain; charset=utf-16"),)])
def test_a_loop_gets_the_response_that_httpx_would_build(headers, body):
    def state(response):
        public = {key: value for key, value in vars(response).items() if key[0] != "_"}
        return public | {"stream": list(response.stream), "text": response.text}

    expected = httpx.Response(201, headers=headers, content=body)
    assert state(response_of(Reply(201, headers, body))) == state(expected)
