"""Many shapes of agent loop, each cut at every turn, restored, and compared with the original run.

A reply is never matched to the wrong request: either the result is the same, or the rollout is
reported and starts over (W9).
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import os
import random
import secrets
import socket
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import anyio
import anyio.from_thread
import anyio.to_thread
import httpx
import numpy
import pytest

from quiesce.checks.loop_check.in_process import (
    DeterministicLoop,
    DeterministicMixin,
    LoopCheck,
)
from quiesce.checks.loop_check.report import EXACT, RAN_AGAIN, STARTED_OVER, WRONG
from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.replay.steps import step
from quiesce.servers.resource.server import ResourceServer
from tests import loop_table
from tests.gym_world import Counter
from tests.unit.quiesce.replay.support import chat

URL = "http://policy/v1/chat/completions"


async def model(request, number):
    """Echo the prompt, adding the reply's number if the prompt starts with `same`.

    A prompt that contains `slow` gets a delayed reply, and one that contains `fail` gets HTTP 400.
    """
    text = request["messages"][-1]["content"]
    if "fail" in text:
        return httpx.Response(400)
    if "slow" in text:
        await asyncio.sleep(0.02)
    return f"{text}#{number}" if text.startswith("same") else f"{text}!"


def tools(root, token):
    counter = Counter()
    return ResourceServer("tools", counter.app, counter, root=root, token=token)


class VirtualLoop(DeterministicMixin, VirtualTimeLoop):
    """An event loop on virtual time, so slow replies arrive later without any real waiting.

    Executor jobs run inline, so a snapshot's parts are written at once.
    """

    def run_in_executor(self, executor, func, *args):
        done = self.create_future()
        done.set_result(func(*args))
        return done


async def ask(http: httpx.AsyncClient, text: str) -> str:
    reply = await http.post(URL, json={"messages": [{"role": "user", "content": text}]})
    reply.raise_for_status()
    return reply.json()["choices"][0]["message"]["content"]


async def add(http: httpx.AsyncClient, n: int) -> int:
    reply = await http.post("http://tools/add", json={"n": n})
    reply.raise_for_status()
    return reply.json()["count"]


# -- order -----------------------------------------------------------------------------------------


async def chains_of_equal_requests(task, http):
    async def chain(first):
        x = await ask(http, first)
        return [x, await ask(http, "same"), await ask(http, "same")]

    return [
        *await asyncio.gather(chain("slow A"), chain("fast B"), chain("C")),
        await ask(http, "l"),
    ]


async def equal_requests_at_once(task, http):
    return [await asyncio.gather(*[ask(http, "same") for _ in range(4)]), await ask(http, "last")]


async def first_completed(task, http):
    asked = {asyncio.create_task(ask(http, text)) for text in ("slow 1", "fast 2", "fast 3")}
    said = []
    while asked:
        done, asked = await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
        said += [await ask(http, "after " + asked.result()) for asked in done]
    return said


async def all_completed_in_the_order_of_a_set(task, http):
    done, _ = await asyncio.wait({asyncio.create_task(ask(http, f"n{n}")) for n in range(6)})
    return [await ask(http, "after " + asked.result()) for asked in done]


async def as_completed(task, http):
    said = []
    for reply in asyncio.as_completed(
        [ask(http, f"{s} {n}") for n, s in enumerate(("slow", "f", "g"))]
    ):
        said.append(await ask(http, "seen " + await reply))  # noqa: PERF401
    return said


async def task_group(task, http):
    said = []

    async def turn(text):
        said.append(await ask(http, text))
        said.append(await add(http, 1))

    async with asyncio.TaskGroup() as group:
        for text in ("slow 1", "same", "same"):
            group.create_task(turn(text))
    return [said, await ask(http, f"got {said}")]


async def task_group_that_fails(task, http):
    async def fails():
        await ask(http, "first")
        raise LookupError

    said = []
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(ask(http, "slow one"))
            group.create_task(fails())
    except* LookupError:
        said.append(await ask(http, "it broke"))
    return [said, await ask(http, "last")]


async def semaphore(task, http):
    only, said = asyncio.Semaphore(2), []

    async def turn(n):
        async with only:
            said.append(await ask(http, "slow" if n == 0 else f"same {n % 2}"))

    await asyncio.gather(*map(turn, range(5)))
    return [said, await ask(http, f"got {said}")]


async def queue_of_workers(task, http):
    queue, said = asyncio.Queue(), []

    async def worker(name):
        while (text := await queue.get()) is not None:
            said.append([name, await ask(http, text)])

    workers = [asyncio.create_task(worker(name)) for name in "AB"]
    for text in ("slow", "same", "same", "same", None, None):
        queue.put_nowait(text)
    await asyncio.gather(*workers)
    return said


async def anyio_tasks(task, http):
    said, limiter = [], anyio.CapacityLimiter(2)

    async def turn(text):
        async with limiter:
            said.append(await ask(http, text))

    async with anyio.create_task_group() as group:
        for text in ("slow", "same", "same"):
            group.start_soon(turn, text)
    with anyio.move_on_after(0.01):
        said.append(await ask(http, "slow, too slow"))
    return [said, await ask(http, f"got {said}")]


async def tools_at_once(task, http):
    x = await ask(http, "go")
    counts = await asyncio.gather(add(http, 1), add(http, 2), add(http, 1), add(http, 1))
    return [x, counts, await ask(http, f"got {counts}")]


# -- time-outs and cancellations -------------------------------------------------------------------


async def wait_for_and_ask_again(task, http):
    try:
        x = await asyncio.wait_for(ask(http, "slow 1"), 0.01)
    except TimeoutError:
        x = await ask(http, "fast retry")
    return [x, await ask(http, "then " + x), await ask(http, "last")]


async def sdk_like_retries(task, http):
    """Change a rejected request and retry it after a backoff with jitter."""
    said = []
    for text in ("fail once", "fine", "fail", "good"):
        for attempt in range(3):
            reply = await http.post(
                URL, json={"messages": [{"role": "user", "content": f"{text} {attempt}"[-6:]}]}
            )
            said.append(reply.status_code)
            if reply.status_code == 200:
                break
            await asyncio.sleep(min(0.5 * 2**attempt, 8) * (1 - 0.25 * random.random()))
            text = text[-4:] + "ok"  # noqa: PLW2901
    return [said, await ask(http, "last")]


async def tool_given_up(task, http):
    """Cancel a tool call. The loop never sees the result, but a later call would see its effect."""
    x = await ask(http, "go")
    first = asyncio.create_task(add(http, 1))
    await asyncio.sleep(0)
    for _ in range(5):
        await asyncio.sleep(0)
    first.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await first
    y = await ask(http, "and now")
    return [x, y, await ask(http, "last")]


async def speculative_calls(task, http):
    """Send two requests, use the first reply, and cancel the other request."""
    said = []
    for turn in range(3):
        twice = [asyncio.create_task(ask(http, f"{speed} {turn}")) for speed in ("slow", "same")]
        done, rest = await asyncio.wait(twice, return_when=asyncio.FIRST_COMPLETED)
        for asked in rest:
            asked.cancel()
        said += [asked.result() for asked in done]
    return said


async def polls(task, http):
    asked = asyncio.create_task(ask(http, "slow one"))
    looks = 0
    while not asked.done():
        await asyncio.sleep(0.004)
        looks += 1
    return [asked.result(), await ask(http, f"looked {looks} times")]


async def heartbeat_beside(task, http):
    beats = []

    async def beat():
        while True:
            await asyncio.sleep(0.003)
            beats.append(len(beats))

    beside = asyncio.create_task(beat())
    said = [await ask(http, f"slow, after {len(beats)}") for _ in range(3)]
    beside.cancel()
    return [said, len(beats)]


# -- generators, streams ---------------------------------------------------------------------------


async def generator_closed_half_way(task, http):
    async def turns():
        try:
            for n in range(9):
                yield await ask(http, f"turn {n}")
        finally:
            await ask(http, "closing")

    said = []
    async with contextlib.aclosing(turns()) as each:
        async for text in each:
            said.append(text)
            if len(said) == 2:
                break
    return [said, await ask(http, "last")]


async def generator_left_to_the_collector(task, http):
    async def turns():
        for n in range(9):
            yield await ask(http, f"turn {n}")

    async for text in turns():
        said = [text]
        break
    return [said, await ask(http, "last")]


async def reply_read_as_a_stream(task, http):
    read = []
    body = {"messages": [{"role": "user", "content": "go"}]}
    async with http.stream("POST", URL, json=body) as reply:
        async for piece in reply.aiter_bytes(10):
            read.append(piece.decode())
            if len(read) == 2:
                break
    return [read, await ask(http, "last")]


# -- randomness ------------------------------------------------------------------------------------


async def randomness(task, http):
    said = []
    for _ in range(3):
        seen = [
            random.random(), random.choice("abcdef"), random.Random().random(),
            random.SystemRandom().random(), secrets.token_hex(), os.urandom(4).hex(),
            str(uuid.uuid4()), numpy.random.rand(),
            numpy.random.default_rng().random(),
        ]  # fmt: skip
        said.append(await ask(http, f"{seen}"))
    return said


WORKERS: dict[Any, Any] = {}  # Process-wide workers, one for each event loop.


async def worker_of_the_process(task, http):
    """Queue work that a process-wide worker later does in the run's context, as litellm logs."""

    async def work(queue):
        while True:
            context, told = await queue.get()
            context.run(asyncio.create_task, asyncio.sleep(0, told))

    loop, said = asyncio.get_running_loop(), []
    if loop not in WORKERS:
        queue = asyncio.Queue()
        WORKERS[loop] = queue, asyncio.create_task(work(queue))
    for text in "ab":
        said.append(await ask(http, text))
        WORKERS[loop][0].put_nowait((contextvars.copy_context(), text))
    return said


# -- threads ---------------------------------------------------------------------------------------


async def call_from_a_thread(task, http):
    loop = asyncio.get_running_loop()

    def work():
        asked = asyncio.run_coroutine_threadsafe(
            ask(http, f"from a thread {random.random()}"), loop
        )
        return asked.result() + asyncio.run_coroutine_threadsafe(ask(http, "same"), loop).result()

    return [await asyncio.to_thread(work), await ask(http, "last")]


async def threads_at_once(task, http):
    loop = asyncio.get_running_loop()

    def work(name):
        asked = asyncio.run_coroutine_threadsafe(ask(http, f"same {name % 2}"), loop)
        return [name, asked.result(), random.random(), uuid.uuid4().hex]

    said = await asyncio.gather(*[asyncio.to_thread(work, n) for n in range(4)])
    return [said, await ask(http, f"got {said}")]


async def pool_of_its_own(task, http):
    loop = asyncio.get_running_loop()
    with ThreadPoolExecutor(2) as pool:
        done = await asyncio.gather(*[loop.run_in_executor(pool, pow, n, 2) for n in range(5)])
    return [await ask(http, f"{done}"), await ask(http, "last")]


async def anyio_thread(task, http):
    x = await ask(http, "go")
    y = await anyio.to_thread.run_sync(lambda: x + "?")
    return [y, await ask(http, y)]


async def anyio_threads_behind_a_limiter(task, http):
    limiter = anyio.CapacityLimiter(1)

    async def chain(text):
        return await ask(http, await anyio.to_thread.run_sync(str.upper, text, limiter=limiter))

    return [*await asyncio.gather(*map(chain, "abc")), await ask(http, "last")]


async def looked_up_by_the_restored_process(task, http):
    """A library looks something up in a thread, and caches it for all runs of its process."""
    if next(LIVES) % 2 == 0:  # Attempt 0 is the uninterrupted run. Each cut then adds two.
        await asyncio.to_thread(str, "once")
    return [await ask(http, "a"), await asyncio.to_thread(random.random), await ask(http, "b")]


async def looked_up_by_the_saved_process(task, http):
    if next(LIVES) % 2 == 1:
        await asyncio.to_thread(str, "once")
    return [await ask(http, "a"), await asyncio.to_thread(random.random), await ask(http, "b")]


async def anyio_thread_that_calls_back(task, http):
    def work():
        return [anyio.from_thread.run(ask, http, "from an anyio thread"), random.random()]

    return [await anyio.to_thread.run_sync(work), await ask(http, "last")]


async def pool_in_a_thread(task, http):
    """Use a private thread pool as blocking frameworks do, with or without the caller's context."""

    def call(text):
        with httpx.Client() as client:
            body = {"messages": [{"role": "user", "content": text}]}
            return client.post(URL, json=body).json()["choices"][0]["message"]["content"]

    def work():
        with ThreadPoolExecutor(2) as pool:
            asked = [pool.submit(contextvars.copy_context().run, call, "a"), pool.submit(call, "b")]
            return [task.result() for task in asked] + [call("c")]

    return [await asyncio.to_thread(work), await ask(http, "last")]


async def event_loop_in_a_thread(task, http):
    def work():
        return asyncio.run(ask(http, "from another loop"))

    return [await asyncio.to_thread(work), await ask(http, "last")]


async def blocking_client_in_a_thread(task, http):
    def work():
        with httpx.Client() as client:
            body = {"messages": [{"role": "user", "content": "from a blocking client"}]}
            return client.post(URL, json=body).json()["choices"][0]["message"]["content"]

    return [await asyncio.to_thread(work), await ask(http, "last")]


async def blocking_client_on_the_loop(task, http):
    seen = []

    async def block(name):
        await asyncio.sleep(0.1)
        seen.extend([chat(f"slow {name}"), chat(name)])

    async def beside():
        seen.append(await ask(http, "beside"))

    asyncio.get_running_loop().call_later(0.05, lambda: seen.append(chat("in a timer")))
    await asyncio.gather(block("a"), beside(), block("b"))
    return [seen, await ask(http, "last")]


# -- clients and work of its own -------------------------------------------------------------------


class ElsewhereTransport(httpx.AsyncBaseTransport):
    async def handle_async_request(self, request):
        raise httpx.ConnectError("this leads past the run's transport")


async def client_of_its_own(task, http):
    async with httpx.AsyncClient() as own:
        by_name = await ask(own, "by name")
        body = {"messages": [{"role": "user", "content": "by address"}]}
        by_address = (await own.post("http://127.0.0.1:8000/v1/chat/completions", json=body)).json()
    async with httpx.AsyncClient(transport=ElsewhereTransport()) as own:
        with_its_own_transport = await ask(own, "by name")
    return [by_name, by_address, with_its_own_transport, await ask(http, "last")]


async def steps(task, http):
    @step
    def roll(sides):
        return {"rolled": sides * 2}

    @step
    async def fails():
        await asyncio.sleep(0.001)
        raise KeyError("gone")

    said = [await ask(http, f"{roll(6)}")]
    try:
        await fails()
    except KeyError as failed:
        said.append(await ask(http, f"slow {failed}"))
    rolled = await asyncio.gather(*[asyncio.to_thread(roll, n + 2) for n in range(3)])
    return [*said, await ask(http, f"{rolled}")]


# -- what no journal can repeat --------------------------------------------------------------------


async def thread_that_nobody_knows(task, http):
    loop, box = asyncio.get_running_loop(), []

    def work():
        asked = asyncio.run_coroutine_threadsafe(ask(http, "from a bare thread"), loop)
        with contextlib.suppress(httpx.TransportError):  # The run may have ended.
            box.append(asked.result())

    thread = threading.Thread(target=work)
    thread.start()
    while thread.is_alive():  # noqa: ASYNC110
        await asyncio.sleep(0.001)
    return [box, await ask(http, "last")]


async def waits_by_spinning(task, http):
    asked = asyncio.create_task(ask(http, "go"))
    while not asked.done():  # noqa: ASYNC110  # Real code does this.
        await asyncio.sleep(0)
    return [asked.result(), await ask(http, "last")]


async def connection_in_a_thread(task, http):
    """Open a raw socket in a thread, as `requests` does."""

    def work():
        server = socket.create_server(("127.0.0.1", 0))
        with server, socket.create_connection(server.getsockname()) as connection:
            connection.sendall(b"buy")

    await asyncio.to_thread(work)
    return [await ask(http, "a"), await ask(http, "last")]


async def connection_of_a_pool(task, http):
    """Use a connection that was opened outside the run."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        connect = contextvars.Context().run
        with connect(socket.create_connection, server.getsockname()) as connection:
            await asyncio.to_thread(connection.sendall, b"buy")
    return [await ask(http, "a"), await ask(http, "last")]


async def process_of_its_own(task, http):
    process = await asyncio.create_subprocess_exec("true")
    return [await process.wait(), await ask(http, "last")]


VIRTUAL = [
    chains_of_equal_requests, equal_requests_at_once, first_completed,
    all_completed_in_the_order_of_a_set, as_completed, task_group, task_group_that_fails,
    semaphore, queue_of_workers, anyio_tasks, tools_at_once, wait_for_and_ask_again,
    sdk_like_retries, tool_given_up, speculative_calls, polls, heartbeat_beside,
    generator_closed_half_way, generator_left_to_the_collector, reply_read_as_a_stream,
    randomness, client_of_its_own, worker_of_the_process, blocking_client_on_the_loop,
]  # fmt: skip
REAL = [
    thread_that_nobody_knows, waits_by_spinning,
    call_from_a_thread, threads_at_once, pool_of_its_own, anyio_thread,
    event_loop_in_a_thread, blocking_client_in_a_thread, steps,
    anyio_thread_that_calls_back, anyio_threads_behind_a_limiter, pool_in_a_thread,
    looked_up_by_the_restored_process, looked_up_by_the_saved_process,
]  # fmt: skip
# These loops behave differently when a reply takes longer, as it does if it is requested again.
DEPEND_ON_TIME = {
    chains_of_equal_requests, queue_of_workers, polls, heartbeat_beside, semaphore, task_group,
    first_completed, anyio_tasks,
}  # fmt: skip
NEVER_SAVED = [
    process_of_its_own, connection_in_a_thread,
    connection_of_a_pool,
]  # fmt: skip


LIVES = itertools.count()


def every_cut(loop: Callable[..., Any], kind: Callable[[], Any]) -> dict[str, int]:
    """Cut the loop at every turn, and return the number of cuts for each verdict."""
    global LIVES  # noqa: PLW0603  # Count the attempts of this loop only.
    LIVES = itertools.count()
    check = LoopCheck(loop, {}, model, [tools], loop in DEPEND_ON_TIME, event_loop=kind)
    report = loop_table.add(check.run())
    assert report.count(WRONG) == 0, report
    return {verdict: report.count(verdict) for verdict in (EXACT, RAN_AGAIN, STARTED_OVER)}


@pytest.mark.sampled(10)
@pytest.mark.parametrize("loop", VIRTUAL, ids=lambda loop: loop.__name__)
def test_a_loop_is_restored_exactly_from_a_cut_at_any_turn(loop):
    found = every_cut(loop, VirtualLoop)
    assert found[EXACT] >= 2
    assert found[RAN_AGAIN] == found[STARTED_OVER] == 0


@pytest.mark.sampled(3)
@pytest.mark.parametrize("loop", REAL, ids=lambda loop: loop.__name__)
def test_a_loop_with_threads_or_real_time_is_restored_exactly(loop):
    found = every_cut(loop, DeterministicLoop)
    assert found[EXACT] >= 2
    assert found[RAN_AGAIN] == found[STARTED_OVER] == 0


@pytest.mark.parametrize("loop", NEVER_SAVED, ids=lambda loop: loop.__name__)
def test_a_loop_that_cannot_be_replayed_starts_over(loop):
    found = every_cut(loop, DeterministicLoop)
    assert found[RAN_AGAIN] + found[STARTED_OVER] >= 1
