"""A turn that may be another rollout's fails its rollout, and one that comes late is a turn."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import inspect
import itertools
import queue
import threading
import time
from collections import deque
from functools import partial
from multiprocessing import TimeoutError as PoolTimeout
from multiprocessing.pool import ThreadPool
from time import sleep as pause

import anyio
import httpx
import pytest

from quiesce.replay import callers
from tests.unit.quiesce.replay.calling import CHAT, echo_server, play, post
from tests.unit.quiesce.replay.support import in_thread, is_clean, is_uncaptured

SHORT_S = 0.02


@pytest.fixture
def server():
    with echo_server() as server:
        yield server


async def chat(server, text):
    async with httpx.AsyncClient(verify=False, timeout=None) as client:
        return (await client.post(server.url + CHAT, content=text)).text


async def until(condition):
    while not condition():  # noqa: ASYNC110  # An event would show who wakes whom.
        await asyncio.sleep(0.002)


# -- shared threads and tasks ----------------------------------------------------------------------


class Batcher:
    """Makes the model calls of all rollouts, which reach it and hear from it only by polling."""

    def __init__(self, server):
        self.server = server
        self.requests = deque()
        self.is_stopped = False

    def serve(self):
        if self.requests:
            text, replies = self.requests.popleft()
            replies.append(post(self.server.url, text))

    def with_while(self):
        while not self.is_stopped:
            self.serve()
            time.sleep(0.002)

    def with_for(self):
        for _ in itertools.takewhile(lambda _: not self.is_stopped, itertools.count()):
            self.serve()
            pause(0.002)

    async def in_task(self):
        while not self.is_stopped:
            if self.requests:
                text, replies = self.requests.popleft()
                replies.append(await chat(self.server, text))
            await asyncio.sleep(0.002)

    async def ask(self, text):
        replies = []
        self.requests.append((text, replies))
        await until(lambda: replies)


STARTS = {
    "while": lambda it: threading.Thread(target=it.with_while).start(),
    "for": lambda it: threading.Thread(target=it.with_for).start(),
    "task": lambda it: asyncio.create_task(it.in_task()),
    "to_thread": lambda it: asyncio.create_task(asyncio.to_thread(it.with_for)),
    "empty context": lambda it: asyncio.create_task(it.in_task(), context=contextvars.Context()),
}


def in_order(work, last):
    """Return an agent whose rollouts `a` and `b` both do their work, and then end in turn."""
    begun = []
    done = []

    async def agent(task):
        begun.append(None)
        await until(lambda: len(begun) == 2)
        await work(task["name"])
        done.append(None)
        await until(lambda: len(done) == 2)
        if task["name"] == last:
            await until(lambda: len(callers.LIVE) == 1)

    return agent


@pytest.fixture
def batcher(server, monkeypatch):
    monkeypatch.setattr(callers, "GRACE_PAUSES_S", (0.0,))
    batcher = Batcher(server)
    yield batcher
    batcher.is_stopped = True


@pytest.mark.parametrize("last", "ab")
@pytest.mark.parametrize("start", STARTS)
async def test_a_polling_batcher_fails_its_starter_and_those_it_serves(
    tmp_path, server, batcher, start, last
):
    started = []

    async def work(name):
        if name == "a":
            started.append(STARTS[start](batcher))
        await batcher.ask(name)

    replies = await play(in_order(work, last), server.url, tmp_path, "ab")
    batcher.is_stopped = True
    assert is_uncaptured(replies[0])
    assert is_uncaptured(replies[1]) or last == "a"


@pytest.mark.parametrize("start", ["for", "task"])
async def test_a_batcher_fails_its_starter_although_all_have_turns_of_their_own(
    tmp_path, server, batcher, start
):
    started = []

    async def work(name):
        if name == "a":
            started.append(STARTS[start](batcher))
        await chat(server, name)
        await batcher.ask(name)

    starter, _ = await play(in_order(work, "b"), server.url, tmp_path, "ab")
    batcher.is_stopped = True
    assert is_uncaptured(starter)


@pytest.mark.parametrize("needs_tokens", [True, False])
async def test_a_call_of_unknown_origin_fails_the_rollouts_beside_it(
    tmp_path, server, needs_tokens
):
    both_live = threading.Event()
    check = threading.Thread(target=lambda: both_live.wait() and post(server.url, "ping"))
    check.start()

    async def work(name):
        both_live.set()
        await until(lambda: (None, "ping") in server.calls)
        if name == "a":
            await chat(server, name)

    agent = in_order(work, "b")
    replies = await play(agent, server.url, tmp_path, "ab", needs_tokens=needs_tokens)
    check.join()
    assert all(map(is_uncaptured if needs_tokens else is_clean, replies))


async def test_rollouts_may_share_permits_and_scores(tmp_path, server):
    semaphore = asyncio.Semaphore(1)
    permits = asyncio.Queue()
    permits.put_nowait(None)
    waiting = []

    async def body(name):
        async with semaphore:
            await permits.get()
            await chat(server, name)
            permits.put_nowait(None)
        waiting.append(future := asyncio.get_running_loop().create_future())
        for each in waiting if len(waiting) == 2 else ():
            each.set_result(0.5)
        await future

    agent = in_order(lambda name: asyncio.create_task(body(name)), "a")
    assert all(map(is_clean, await play(agent, server.url, tmp_path, "ab")))


async def test_a_request_to_a_shared_grader_is_no_answer(tmp_path, server):
    requests = asyncio.Queue()
    graders = []

    async def grade():
        while True:
            _, future = await requests.get()
            future.set_result(1.0)

    async def work(name):
        if name == "a":
            graders.append(asyncio.create_task(grade()))
            await chat(server, name)
            graders.append("is waiting")
            await until(lambda: "has graded" in graders)
        else:
            await until(lambda: "is waiting" in graders)
            future = asyncio.get_running_loop().create_future()
            requests.put_nowait((await chat(server, name), future))
            await future
            graders.append("has graded")

    assert all(map(is_clean, await play(in_order(work, "b"), server.url, tmp_path, "ab")))
    graders[0].cancel()


@pytest.mark.parametrize("is_cancelled", [True, False])
async def test_a_worker_with_turns_must_end_with_its_rollout(tmp_path, server, is_cancelled):
    workers = []

    async def work(_):
        inbox = asyncio.Queue()

        async def serve():
            while True:
                future = await inbox.get()
                future.set_result(await chat(server, "hi"))

        workers.append(asyncio.create_task(serve()))
        for _ in range(2):
            inbox.put_nowait(future := asyncio.get_running_loop().create_future())
            await future
        if is_cancelled:
            workers[0].cancel()

    (reply,) = await play(work, server.url, tmp_path)
    workers[0].cancel()
    assert is_clean(reply) if is_cancelled else is_uncaptured(reply)


@pytest.mark.parametrize("way", ["one call", "cancelled", "awaited"])
async def test_a_task_that_has_lost_a_race_does_not_fail_its_rollout(tmp_path, server, way):
    tasks = []

    async def lose():
        with contextlib.suppress(httpx.TransportError):
            if way != "one call":
                await chat(server, "first")
            await chat(server, "hang")

    async def agent(_):
        tasks.append(asyncio.create_task(lose()))
        await until(lambda: ("a", "hang") in server.calls)
        if way == "cancelled":
            tasks[0].cancel()
        elif way == "awaited":
            await asyncio.wait(tasks, timeout=SHORT_S)

    (reply,) = await play(agent, server.url, tmp_path)
    assert is_clean(reply)
    assert reply.turns == (way != "one call")


# -- late replies ----------------------------------------------------------------------------------


class Slow:
    """A model call that is made only once the agent lets it."""

    def __init__(self, server):
        self.server = server
        self.may_call = threading.Event()
        self.replies = []
        self.pool = concurrent.futures.ThreadPoolExecutor(1)
        self.tasks = []

    def call(self):
        self.may_call.wait()
        self.replies.append(post(self.server.url, "slow"))

    async def call_async(self):
        await until(self.may_call.is_set)
        self.replies.append(await chat(self.server, "slow"))
        return self.replies[-1]

    def task(self):
        self.tasks.append(asyncio.create_task(self.call_async()))
        return self.tasks[-1]

    def thread(self, then=lambda: None):
        thread = threading.Thread(target=lambda: (self.call(), then()))
        thread.start()
        return thread


def by_event(slow):
    slow.thread((event := threading.Event()).set)
    event.wait(SHORT_S)


def by_queue(kind, slow):
    slow.thread(partial((results := kind()).put, 1))
    results.get(timeout=SHORT_S)


def by_checking(slow):
    if not slow.pool.submit(slow.call).done():
        post(slow.server.url, "instead")


def by_thread_pool(slow):
    slow.tasks.append(pool := ThreadPool(1))
    pool.apply_async(slow.call).get(SHORT_S)


async def by_cancelling_job(slow):
    has_begun = threading.Event()
    job = asyncio.create_task(asyncio.to_thread(lambda: (has_begun.set(), slow.call())))
    await until(has_begun.is_set)
    await asyncio.wait_for(job, SHORT_S)


async def by_sleep(slow):
    slow.task()
    await asyncio.sleep(SHORT_S)


async def by_waiting_job(slow):
    slow.thread((event := threading.Event()).set)
    await asyncio.to_thread(event.wait, SHORT_S)


async def by_race(slow):
    limit = asyncio.create_task(asyncio.sleep(SHORT_S))
    await asyncio.wait([slow.task(), limit], return_when=asyncio.FIRST_COMPLETED)


async def by_sibling(slow):
    async def wait(task):
        await asyncio.wait([asyncio.gather(task)], timeout=SHORT_S)

    await asyncio.create_task(wait(slow.task()))


def by_lock(slow):
    (lock := threading.Lock()).acquire()
    slow.thread(lock.release)
    lock.acquire(timeout=SHORT_S)


def blocking(wait):
    return lambda slow: asyncio.to_thread(wait, slow)


EXPIRING = {
    "to_thread": by_cancelling_job,
    "wrap_future": lambda slow: asyncio.wait(
        [asyncio.wrap_future(slow.pool.submit(slow.call))], timeout=SHORT_S
    ),
    "wait": lambda slow: asyncio.wait([slow.task()], timeout=SHORT_S),
    "shield": lambda slow: asyncio.wait_for(asyncio.shield(slow.task()), SHORT_S),
    "gather": lambda slow: asyncio.wait([asyncio.gather(slow.task())], timeout=SHORT_S),
    "as_completed": lambda slow: next(iter(asyncio.as_completed([slow.task()], timeout=SHORT_S))),
    "race": by_race,
    "sleep": by_sleep,
    "sibling": by_sibling,
    "Lock": blocking(by_lock),
    "time.sleep": blocking(lambda slow: (slow.thread(threading.Event().set), pause(SHORT_S))),
    "time.sleep for a pool": blocking(lambda slow: (slow.pool.submit(slow.call), pause(SHORT_S))),
    "waiting job": by_waiting_job,
    "Future.result": blocking(lambda slow: slow.pool.submit(slow.call).result(SHORT_S)),
    "Future.done": blocking(by_checking),
    "futures.wait": blocking(
        lambda slow: concurrent.futures.wait([slow.pool.submit(slow.call)], SHORT_S)
    ),
    "Thread.join": blocking(lambda slow: slow.thread().join(SHORT_S)),
    "Thread.is_alive": blocking(lambda slow: slow.thread().is_alive()),
    "Event": blocking(by_event),
    "Queue": blocking(partial(by_queue, queue.Queue)),
    "SimpleQueue": blocking(partial(by_queue, queue.SimpleQueue)),
    "ThreadPool": blocking(by_thread_pool),
}


@pytest.mark.parametrize("way", EXPIRING)
async def test_a_reply_after_an_expired_wait_is_a_turn(tmp_path, server, way):
    slow = Slow(server)

    async def work(name):
        if name == "a":
            with contextlib.suppress(TimeoutError, PoolTimeout, queue.Empty):
                await EXPIRING[way](slow)
            slow.may_call.set()
            await until(lambda: slow.replies)
        await chat(server, "used")

    late, other = await play(in_order(work, "b"), server.url, tmp_path, "ab")
    for pool in slow.tasks if way == "ThreadPool" else ():
        pool.terminate()
    assert all(map(is_clean, (late, other)))
    assert (late.turns, other.turns) == (3 if way == "Future.done" else 2, 1)


async def waits_in_rounds(slow):
    async def second():
        await may_call.wait()
        await chat(slow.server, "slow")

    may_call = asyncio.Event()
    pending = {asyncio.create_task(second()), asyncio.create_task(chat(slow.server, "quick"))}
    while pending:
        _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        may_call.set()


async def has_a_heartbeat(slow):
    async def beat():
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.Event().wait(), SHORT_S)
            slow.may_call.set()

    async with asyncio.TaskGroup() as group:
        heartbeat = group.create_task(beat())
        await slow.task()
        heartbeat.cancel()


def in_time(slow):
    slow.may_call.set()
    slow.pool.submit(slow.call).result(600)
    in_thread(slow.call)


@pytest.mark.parametrize("wait", [waits_in_rounds, has_a_heartbeat, in_time])
async def test_a_reply_that_the_agent_takes_in_the_end_is_a_turn(tmp_path, server, wait):
    reply = await reply_after(wait, server, tmp_path)
    assert is_clean(reply)
    assert reply.turns


async def reply_after(wait, server, root):
    async def agent(_):
        await (wait if inspect.iscoroutinefunction(wait) else blocking(wait))(Slow(server))

    (reply,) = await play(agent, server.url, root)
    return reply


# -- a thread's own event loop ---------------------------------------------------------------------


OWN_LOOPS = {
    "job": lambda main: lambda slow: asyncio.run(main(slow)),
    "thread": lambda main: lambda slow: in_thread(lambda: asyncio.run(main(slow))),
}


async def retries(slow):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(slow.call_async(), SHORT_S)
    slow.may_call.set()
    await slow.call_async()
    await asyncio.wait_for(asyncio.shield(slow.task()), 600)


@pytest.mark.parametrize("where", OWN_LOOPS)
@pytest.mark.parametrize("main", [retries, waits_in_rounds, has_a_heartbeat])
async def test_the_tasks_of_a_threads_own_loop_make_turns(tmp_path, server, where, main):
    assert is_clean(await reply_after(OWN_LOOPS[where](main), server, tmp_path))


# -- a rollout that leads a batch ------------------------------------------------------------------


# How to create a channel, wait at it, see that something waits, and answer.
CHANNELS = {
    "future": (
        lambda: asyncio.get_running_loop().create_future(),
        lambda it: it,
        lambda it: True,
        lambda it, value: it.set_result(value),
    ),
    "Future()": (asyncio.Future, lambda it: it, lambda it: True, asyncio.Future.set_result),
    "event": (asyncio.Event, lambda it: it.wait(), lambda it: True, lambda it, _: it.set()),
    "queue": (
        asyncio.Queue,
        lambda it: it.get(),
        lambda it: True,
        lambda it, value: it.put_nowait(value),
    ),
    "thread's future": (
        concurrent.futures.Future,
        lambda it: asyncio.to_thread(it.result),
        lambda it: it._condition._waiters,
        lambda it, value: it.set_result(value),
    ),
    "thread's event": (
        threading.Event,
        lambda it: asyncio.to_thread(it.wait),
        lambda it: it._cond._waiters,
        lambda it, _: it.set(),
    ),
    "thread's queue": (
        queue.Queue,
        lambda it: asyncio.to_thread(it.get),
        lambda it: it.not_empty._waiters,
        lambda it, value: it.put(value),
    ),
}


async def lead(server, root, channel, *, has_own_turn, scores=None):
    """Play `a`, which calls the model while `b` waits, answers it, and ends first."""
    create, wait, has_waiter, answer = CHANNELS[channel]
    waiting = []

    async def work(name):
        if name == "b":
            if has_own_turn:
                await chat(server, "own")
            waiting.append(create())
            await wait(waiting[0])
            return
        await until(lambda: waiting and has_waiter(waiting[0]))
        if channel.startswith("thread"):
            await asyncio.to_thread(lambda: send(post(server.url, "b")))
        else:
            send(await chat(server, "b"))

    def send(reply):
        answer(waiting[0], scores or reply)

    return await play(in_order(work, "b"), server.url, root, "ab")


@pytest.mark.parametrize("channel", CHANNELS)
async def test_a_leader_fails_a_peer_without_a_turn(tmp_path, server, channel):
    _, other = await lead(server, tmp_path, channel, has_own_turn=False)
    assert is_uncaptured(other)


@pytest.mark.parametrize("channel", CHANNELS)
async def test_the_last_of_a_group_may_hand_out_scores(tmp_path, server, channel):
    replies = await lead(server, tmp_path, channel, has_own_turn=True, scores={"a": [1, 0.5]})
    assert all(map(is_clean, replies))


@pytest.mark.parametrize(
    "kind", [asyncio.Semaphore, anyio.Semaphore, anyio.CapacityLimiter, "pool"]
)
async def test_a_permit_is_no_answer(tmp_path, server, kind):
    urls = asyncio.Queue()
    urls.put_nowait(server.url)
    limiter = None if kind == "pool" else kind(1)
    arrived = []

    @contextlib.asynccontextmanager
    async def from_pool():
        yield (url := await urls.get())
        urls.put_nowait(url)

    async def work(name):
        arrived.append(name)
        async with limiter or from_pool():
            await until(lambda: len(arrived) == 2)
            await chat(server, name)
            await chat(server, name)

    assert all(map(is_clean, await play(in_order(work, "b"), server.url, tmp_path, "ab")))
