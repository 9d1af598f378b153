"""The cost of a reply is linear in its length, and a late turn costs as much as an early one."""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import aiohttp
import httpx
import pytest

from quiesce.models.apis import sse
from quiesce.replay.context import current_run
from quiesce.servers.agent.calls import response_of
from quiesce.servers.policy import capture
from quiesce.util.reply import Reply
from tests.growth.cpu_time import assert_linear
from tests.gym_world import GymHarness
from tests.streaming import BODY, DONE, Model, chunk, stripped

URL = "http://policy/v1/chat/completions"
SOURCE = str(Path(sse.__file__).parents[3])  # The `quiesce` package.


def read_events(count: int) -> None:
    """Read a streamed reply as an agent loop does, both live and in each replay."""
    body = chunk("word", 7) * count
    reply = Reply(200, (("content-type", "text/event-stream"),), body)
    assert asyncio.run(response_of(reply).aread()) == body


def cut_small_pieces(count: int) -> None:
    """Split one large event that arrives in small pieces, like the final response of a stream."""
    cutter = sse.EventSplitter()
    for _ in range(count):
        assert not list(cutter.feed(b"x" * 50))
    assert len(list(cutter.feed(b"\n\n"))) == 1


@pytest.mark.parametrize("work", [read_events, cut_small_pieces])
def test_a_reply_is_read_in_linear_time(work: Callable[[int], None]) -> None:
    assert_linear(work)


# -- the event loop has others to serve ------------------------------------------------------------


async def by_http(http: httpx.AsyncClient, hear: Callable[[bytes], None]) -> None:
    async with http.stream("POST", URL, json=BODY) as reply:
        async for piece in reply.aiter_bytes():
            hear(piece)


async def by_a_client_of_its_own(_: httpx.AsyncClient, hear: Callable[[bytes], None]) -> None:
    async with httpx.AsyncClient(timeout=None) as client:
        await by_http(client, hear)


async def by_aiohttp(_: httpx.AsyncClient, hear: Callable[[bytes], None]) -> None:
    async with aiohttp.ClientSession() as session, session.post(URL, json=BODY) as reply:
        async for line in reply.content:
            hear(line)


@pytest.mark.parametrize("ask", [by_http, by_a_client_of_its_own, by_aiohttp])
async def test_other_tasks_run_while_a_loop_reads_a_long_reply(ask: Any, tmp_path: Path) -> None:
    heard, rounds = bytearray(), 0

    async def other() -> None:
        nonlocal rounds
        while True:
            await asyncio.sleep(0)
            rounds += 1

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> int:
        begun = 0

        def hear(piece: bytes) -> None:
            nonlocal begun
            if not heard:
                begun = rounds
            heard.extend(piece)
            if b"[DONE]" in piece:
                passed.append(rounds - begun)

        passed = list[int]()
        await ask(http, hear)
        return passed[0]

    count = (64 << 10) // len(stripped("word"))
    model = Model()
    model.script.append([chunk("word", 7) * count, DONE, None])
    others = asyncio.create_task(other())
    reply = await GymHarness(tmp_path, loop, upstream=model).run()
    others.cancel()
    assert reply.error is None
    assert heard == stripped("word") * count + DONE
    assert reply.result >= 3


async def test_the_row_of_a_long_reply_is_built_in_a_worker_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The policy server serves thousands of other calls, so it must not block its event loop."""
    threads, real = list[bool](), capture.build_row

    def row_of(*args: Any, **options: Any) -> Any:
        threads.append(threading.current_thread() is threading.main_thread())
        return real(*args, **options)

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        for _ in range(2):
            (await http.post(URL, json=BODY)).raise_for_status()

    monkeypatch.setattr(capture, "build_row", row_of)
    model = Model()
    model.script += [[chunk("word", 7) * count, DONE, None] for count in (2, 2000)]
    world = GymHarness(tmp_path, loop, upstream=model)
    assert (await world.run()).error is None
    assert [len(row["token_ids"]) for row in world.sink.rows.values()] == [2, 2000]
    assert threads == [True, False]


# -- one more turn ---------------------------------------------------------------------------------


class Lines:
    """Counts the lines of our source that are executed."""

    def __init__(self) -> None:
        self.count = 0

    def trace(self, frame: Any, event: str, _: Any) -> Any:
        if frame.f_code.co_filename.startswith(SOURCE):
            self.count += event == "line"
            return self.trace
        return None


async def test_a_turn_costs_the_same_after_20_and_after_200(tmp_path: Path) -> None:
    """The agent, policy and resource servers must not scan all earlier turns."""
    lines = {20: Lines(), 200: Lines()}

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        for turn in range(205):
            if turn in lines:
                sys.settrace(lines[turn].trace)
            body = {"messages": [{"role": "user", "content": "go"}]}
            (await http.post(URL, json=body)).raise_for_status()
            await http.post("http://tools/add", json={"n": 1})
            assert await asyncio.to_thread(json.dumps, turn) == str(turn)
            assert not current_run().jobs.working_jobs()  # Every drain makes this query.
            if turn - 4 in lines:
                sys.settrace(None)

    reply = await GymHarness(tmp_path, loop).run()
    assert (reply.error, reply.turns) == (None, 205)
    assert 1000 < lines[200].count < 1.1 * lines[20].count
