"""A model call becomes a turn of the rollout that it is for, or else that rollout fails."""

import asyncio
import contextvars
import multiprocessing
import operator
import queue
import socket
import subprocess
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from multiprocessing.pool import ThreadPool

import aiohttp
import httpx
import pytest

from quiesce.checks.loop_check.check import check_loop
from quiesce.checks.loop_check.report import EXACT
from quiesce.gym import step
from quiesce.jobs.agents import loop_of
from tests.unit.quiesce.replay.calling import CHAT, ask, echo_server, play, post
from tests.unit.quiesce.replay.support import in_thread, is_clean, is_uncaptured


@pytest.fixture
def server():
    with echo_server() as server:
        yield server


def in_timer(work):
    return in_thread(work, partial(threading.Timer, 0.001))


def in_copied_context(work):
    run = contextvars.copy_context().run
    return in_thread(work, lambda target: threading.Thread(target=run, args=(target,)))


def in_thread_pool(work):
    with ThreadPool(1) as pool:
        return pool.map(lambda _: work(), [0])[0]


def in_loop_of_thread(work):
    return in_thread(lambda: asyncio.run(asyncio.to_thread(work)))


@pytest.mark.parametrize(
    "way", [in_thread, in_timer, in_copied_context, in_thread_pool, in_loop_of_thread]
)
def test_the_calls_of_a_thread_are_replayed(way):
    def agent(_):
        return [way(partial(ask, "one")), way(partial(ask, "two")), ask("three")]

    assert check_loop(loop_of(agent), model=["a", "b", "c"]).count(EXACT) >= 3


async def test_async_clients_in_a_thread_make_turns(tmp_path, server):
    async def calls():
        async with httpx.AsyncClient(verify=False) as client, aiohttp.ClientSession() as session:
            await client.post(server.url + CHAT, content="httpx")
            (await session.post(server.url + CHAT, data="aiohttp")).close()

    await play(lambda _: in_thread(lambda: asyncio.run(calls())), server.url, tmp_path)
    assert server.calls == [("a", "httpx"), ("a", "aiohttp")]


@pytest.mark.parametrize("way", [operator.call, in_thread, in_thread_pool])
async def test_an_async_agent_may_block_on_a_call(tmp_path, server, way):
    async def agent(_):
        return way(partial(post, server.url, "hi"))

    assert (await play(agent, server.url, tmp_path))[0].result == "hi"
    assert server.calls == [("a", "hi")]


async def test_shared_pools_make_turns_of_the_submitter(tmp_path, server):
    resources = queue.Queue()
    resources.put(server.url)

    def borrow(name):
        url = resources.get()
        executor.submit(post, url, name).result()
        resources.put(url)

    def agent(task):
        pool.apply(post, (server.url, task["name"]))
        in_thread(partial(borrow, task["name"]))

    with ThreadPool(1) as pool, ThreadPoolExecutor(1) as executor:
        replies = await play(agent, server.url, tmp_path, "abc")
    assert all(map(is_clean, replies))
    assert sorted(server.calls) == [(name, name) for name in "aabbcc"]


class Worker(threading.Thread):
    def __init__(self, kind):
        super().__init__(daemon=True)
        self.inbox = kind()

    def run(self):
        while item := self.inbox.get():
            deliver, work = item
            deliver(work())

    def do(self, work):
        future = Future()
        self.inbox.put((future.set_result, work))
        return future.result()

    def do_with_queue(self, work, kind=queue.SimpleQueue):
        results = kind()
        self.inbox.put((results.put, work))
        return results.get()


class HomeMadeQueue:
    def __init__(self):
        self.items = []
        self.count = threading.Semaphore(0)

    def put(self, item):
        self.items.append(item)
        self.count.release()

    def get(self):
        self.count.acquire()
        return self.items.pop(0)


@pytest.fixture(params=[queue.Queue, queue.SimpleQueue])
def worker(request):
    worker = Worker(request.param)
    yield worker
    worker.inbox.put(None)
    worker.join()


def sharing(worker, starter, work):
    """Return an agent whose two rollouts both do `work` before either ends."""
    together = threading.Barrier(2)
    if starter is None:
        worker.start()

    def agent(task):
        if task["name"] == starter:
            worker.start()
        together.wait()
        result = work(task["name"])
        together.wait()
        return result

    return agent


@pytest.mark.parametrize("do", [Worker.do, Worker.do_with_queue])
@pytest.mark.parametrize("starter", ["a", None])
async def test_a_shared_worker_fails_its_starter_or_else_those_it_calls_for(
    tmp_path, server, worker, starter, do
):
    def work(name):
        return [do(worker, partial(post, server.url, name)) for _ in range(name == "b")]

    replies = await play(sharing(worker, starter, work), server.url, tmp_path, "ab")
    assert is_uncaptured(replies[0] if starter else replies[1])


@pytest.mark.parametrize("worker", [HomeMadeQueue], indirect=True)
@pytest.mark.parametrize("do", [Worker.do, Worker.do_with_queue])
@pytest.mark.parametrize("starter", ["a", None])
async def test_a_worker_with_a_hidden_queue_fails_its_starter_too(
    tmp_path, server, worker, starter, do
):
    agent = sharing(worker, starter, lambda name: do(worker, partial(post, server.url, name)))
    first, _ = await play(agent, server.url, tmp_path, "ab")
    assert is_uncaptured(first)


@pytest.mark.parametrize("worker", [HomeMadeQueue], indirect=True)
async def test_a_worker_that_outlives_its_starter_counts_as_shared(tmp_path, server, worker):
    def start(_):
        worker.start()
        return "done"

    def use(_):
        return worker.do_with_queue(partial(post, server.url, "b"), HomeMadeQueue)

    assert (await play(start, server.url, tmp_path / "a"))[0].result == "done"
    assert is_uncaptured(*await play(use, server.url, tmp_path / "b"))


async def test_steps_may_use_a_shared_worker(tmp_path, server, worker):
    work = step(lambda name: worker.do(partial(post, server.url, name)))
    replies = await play(sharing(worker, None, work), server.url, tmp_path, "ab")
    assert [reply.result for reply in replies] == ["a", "b"]
    assert set(server.calls) == {(None, "a"), (None, "b")}


async def test_a_shared_worker_is_allowed_if_no_tokens_are_needed(tmp_path, server, worker):
    agent = sharing(worker, "a", lambda name: worker.do(partial(post, server.url, name)))
    replies = await play(agent, server.url, tmp_path, "ab", needs_tokens=False)
    assert [reply.result for reply in replies] == ["a", "b"]


async def test_a_logging_thread_does_not_affect_its_starter(tmp_path, server, worker):
    def work(name):
        worker.do(partial(httpx.post, f"{collector.url}/logs", verify=False))
        return post(server.url, name)

    with echo_server() as collector:
        replies = await play(sharing(worker, "a", work), server.url, tmp_path, "ab")
    assert [reply.result for reply in replies] == ["a", "b"]


async def test_a_thread_may_take_a_permit_of_another_rollout(tmp_path, server):
    permits = queue.Queue()

    def agent(_):
        return in_thread(lambda: post(server.url, permits.get()))

    await play(lambda _: permits.put("go"), server.url, tmp_path / "a")
    assert is_clean(*await play(agent, server.url, tmp_path / "b"))


async def test_a_thread_that_uses_a_shared_worker_still_makes_turns(tmp_path, server, worker):
    def work(name):
        return in_thread(lambda: post(server.url, worker.do_with_queue(lambda: name)))

    replies = await play(sharing(worker, "a", work), server.url, tmp_path, "ab")
    assert [reply.result for reply in replies] == ["a", "b"]
    assert set(server.calls) == {("a", "a"), ("b", "b")}


async def test_a_step_in_a_plain_thread_is_no_turn_and_no_error(tmp_path, server, worker):
    check = partial(step(post), server.url, "up")
    worker.start()
    (reply,) = await play(lambda _: [in_thread(check), worker.do(check)], server.url, tmp_path)
    assert reply.result == ["up", "up"]
    assert server.calls == [(None, "up")] * 2


def wait_for_calls(server, count):
    while len(server.calls) < count:
        time.sleep(0.001)


async def test_a_thread_whose_call_outlasts_its_rollout_releases_its_lock(tmp_path, server):
    lock = threading.Lock()

    def work():
        with lock, pytest.raises(RuntimeError):
            post(server.url, "hang")

    def agent(_):
        threading.Thread(target=work, daemon=True).start()
        wait_for_calls(server, 1)

    await play(agent, server.url, tmp_path)
    assert await asyncio.to_thread(lock.acquire, timeout=60)


@pytest.mark.parametrize("worker", [queue.Queue, HomeMadeQueue], indirect=True)
async def test_a_worker_gets_its_reply_after_its_starter_has_ended(tmp_path, server, worker):
    results = queue.Queue()

    def agent(_):
        worker.start()
        worker.do(partial(post, server.url, "first"))
        worker.inbox.put((results.put, partial(post, server.url, "hang if recorded")))
        wait_for_calls(server, 2)

    async def use(task):
        if task["name"] == "a":
            return await asyncio.to_thread(agent, task)
        return await asyncio.to_thread(results.get, timeout=60)

    _, second = await play(use, server.url, tmp_path, "ab", needs_tokens=False)
    assert second.result == "hang if recorded"


def in_forked_child(url):
    work = partial(httpx.post, url + CHAT, verify=False)
    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()


def in_command(url):
    subprocess.run(["true", url + CHAT], check=True)


def in_pieces(url):
    with socket.create_connection(("127.0.0.1", httpx.URL(url).port)) as link:
        link.sendall(b"POST ")
        link.sendall(f"{CHAT} HTTP/1.0\r\n\r\n".encode())
        link.recv(1000)


def without_blocking(url):
    with socket.socket() as link:
        link.connect_ex(("127.0.0.1", httpx.URL(url).port))
        link.setblocking(False)
        link.send(f"POST {CHAT} HTTP/1.0\r\n\r\n".encode())
        link.setblocking(True)
        link.recv(1000)


@pytest.mark.parametrize("call", [in_forked_child, in_command, in_pieces, without_blocking])
async def test_an_uncaptured_call_fails_its_rollout_unless_it_is_in_a_step(tmp_path, server, call):
    def agent(task):
        (call if task["name"] == "a" else step(call))(server.url)
        return "done"

    direct, in_step = await play(agent, server.url, tmp_path, "ab")
    assert is_uncaptured(direct)
    assert in_step.result == "done"
