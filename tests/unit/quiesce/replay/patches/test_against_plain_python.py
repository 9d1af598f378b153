"""Code gives the same results in a rollout as it does with the unpatched functions."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import datetime
import gzip
import http.server
import inspect
import logging
import os
import pickle
import queue
import random
import signal
import sys
import tempfile
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path

import aiohttp
import httpx
import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from starlette.requests import Request
from starlette.responses import Response

from tests.gym_world import GymHarness


def outcome(function, *args):
    try:
        return repr(function(*args))
    except Exception as error:  # noqa: BLE001  # Errors are compared too.
        return type(error).__name__


def in_a_rollout(work):
    """Return the results of `work` on the event loop's thread and in a worker thread."""

    async def loop(task, http):
        in_thread = await asyncio.to_thread(work)
        return [work(), in_thread]

    async def main(folder):
        return await GymHarness(Path(folder), loop).run()

    with tempfile.TemporaryDirectory() as folder:
        reply = asyncio.run(main(folder))
    assert reply.error is None
    return reply.result


def assert_same_outcomes(calls):
    def work(find=lambda function: function):
        return [outcome(find(getattr(module, name)), *args) for module, name, args in calls]

    assert in_a_rollout(work) == [work(inspect.unwrap)] * 2


def calls_of(module, names, *arguments):
    return st.tuples(st.just(module), st.sampled_from(names.split()), st.tuples(*arguments))


VALUES = st.integers(-2, 9) | st.sampled_from([0.5, "ab", (1, 2, 3), ()])
SIGNALS = st.sampled_from([signal.SIGWINCH, signal.SIGKILL, 0, 1000, "a"])
CALLS = st.one_of(
    calls_of(random, "seed choice randrange getrandbits randbytes expovariate", VALUES),
    calls_of(random, "randint uniform sample gauss", VALUES, VALUES),
    calls_of(numpy.random, "seed rand choice permutation sample ranf", VALUES),
    calls_of(time, "gmtime localtime ctime strftime time monotonic_ns", VALUES),
    calls_of(os, "urandom", st.sampled_from([0, -1, 0.5, "a", None, numpy.int8(0)])),
    calls_of(signal, "getsignal", SIGNALS),
    calls_of(signal, "signal", SIGNALS, st.sampled_from([signal.SIG_IGN, 0, None, max])),
    calls_of(signal, "setitimer", st.sampled_from([0, 7]), st.sampled_from([-1, "a"])),
)


@settings(max_examples=15, phases=["generate"])
@given(st.lists(CALLS, min_size=20, max_size=40))
def test_calls_return_and_raise_the_same(calls):
    before = signal.getsignal(signal.SIGWINCH)
    try:
        assert_same_outcomes([(random, "seed", [1]), (numpy.random, "seed", [1]), *calls])
    finally:
        signal.signal(signal.SIGWINCH, before)
        random.seed()
        numpy.random.seed()


def functions_as_class_attributes():
    class Formatter(logging.Formatter):
        converter = time.gmtime
        clock = time.monotonic
        choose = random.choice

    return Formatter().converter(0).tm_year, type(Formatter().clock()), Formatter().choose([1])


def copies_of_functions():
    functions = [time.time, random.random, numpy.random.rand, datetime.datetime.now, uuid.uuid1]
    copies = pickle.loads(pickle.dumps(copy.deepcopy(functions)))
    return [(each.__name__, type(each()).__name__) for each in copies]


def subclass_of_datetime():
    class Marked(datetime.datetime):
        def __new__(cls, *args, **kwargs):
            self = super().__new__(cls, *args, **kwargs)
            self.mark = 7
            return self

    return [(each.mark, each.tzinfo) for each in (Marked.now(), Marked.today())]


def as_completed_of_a_coroutine():
    with contextlib.closing(asyncio.sleep(0)) as coroutine:
        try:
            list(asyncio.as_completed(coroutine))
        except TypeError as error:
            return str(error).endswith("not coroutine")


def alarm_that_is_cancelled():
    return signal.alarm(10_000), 0 < signal.alarm(0) <= 10_000, signal.getitimer(signal.ITIMER_REAL)


def threads():
    variable = ContextVar("variable", default="unset")
    variable.set("set")
    items = queue.Queue()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(items.put, item=1)
        return [
            pool.submit(variable.get).result(),
            pool.submit(dict, fn=1, work=2, job=3, self=4).result(),
            type(pool.submit(int, "a").exception()),
            items.get(),
            outcome(lambda: items.get(timeout=0.02)),
            threading.Event().wait(-1),
            outcome(threading.current_thread().join),
        ]


# Other tests patch this process, so the results of plain Python are written out.
@pytest.mark.parametrize(
    ("work", "plain"),
    [
        (functions_as_class_attributes, (1970, float, 1)),
        (
            copies_of_functions,
            [
                ("time", "float"),
                ("random", "float"),
                ("rand", "float"),
                ("now", "datetime"),
                ("uuid1", "UUID"),
            ],
        ),
        (subclass_of_datetime, [(7, None)] * 2),
        (as_completed_of_a_coroutine, True),
        (alarm_that_is_cancelled, (0, True, (0.0, 0.0))),
        (
            threads,
            [
                "unset",
                {"fn": 1, "work": 2, "job": 3, "self": 4},
                ValueError,
                1,
                "Empty",
                False,
                "RuntimeError",
            ],
        ),
    ],
)
def test_a_program_gives_the_same_result(work, plain):
    assert in_a_rollout(lambda: repr(work())) == [repr(plain)] * 2


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs Python 3.14")
@pytest.mark.parametrize("version", [6, 7])
def test_time_ordered_uuids_have_the_time_and_are_ordered(version):
    def work():
        return [str(getattr(uuid, f"uuid{version}")()) for _ in range(20)]

    before = uuid.UUID(work()[0])
    for ids in in_a_rollout(work):
        assert ids == sorted(set(ids))
        assert uuid.UUID(ids[0]).version == version
        assert uuid.UUID(ids[0]).time == pytest.approx(before.time, rel=1e-4)


# -- HTTP clients ----------------------------------------------------------------------------------

RESPONSES = {
    "/text": (200, [("content-type", "text/plain; charset=latin-1")], b"caf\xe9"),
    "/gzip": (200, [("content-encoding", "gzip")], gzip.compress(b"packed")),
    "/redirect": (307, [("location", "/echo?a=%20b")], b""),
    "/cookies": (200, [("set-cookie", "a=1"), ("set-cookie", "b=2")], b""),
    "/empty": (204, [], b""),
    "/missing": (404, [("x-why", "gone")], b"no"),
    "/events": (200, [("content-type", "text/event-stream")], b"data: 1\n\n" * 3000),
}
PATHS = [*RESPONSES, "/echo"]


def respond(target, headers, body):
    echo = repr([target, headers.get("cookie"), headers.get("x-mine"), body]).encode()
    return RESPONSES.get(target, (200, [], echo))


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        status, headers, body = respond(self.path, self.headers, body)
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body)


async def tool(scope, receive, send):
    request = Request(scope, receive)
    target = f"{request.url.path}?{request.url.query}".rstrip("?")
    status, headers, body = respond(target, request.headers, await request.body())
    response = Response(body, status)
    response.raw_headers += [(name.encode(), value.encode()) for name, value in headers]
    await response(scope, receive, send)


OPTIONS = {"json": ["é"], "headers": {"x-mine": "1"}}


def describe(reply):
    headers = [reply.headers.get(name) for name in ("content-type", "x-why", "set-cookie")]
    elapsed = outcome(lambda: type(reply.elapsed))
    return [
        reply.status_code,
        reply.reason_phrase,
        reply.text,
        len(reply.history),
        elapsed,
        *headers,
    ]


async def with_httpx(url):
    async with httpx.AsyncClient(base_url=url, follow_redirects=True, timeout=None) as client:
        async with client.stream("POST", "/text", **OPTIONS) as reply:
            raw = b"".join([piece async for piece in reply.aiter_raw()])
        return [raw.hex(), *[describe(await client.post(path, **OPTIONS)) for path in PATHS]]


async def with_blocking_httpx(url):
    return post_blocking(url)


def post_blocking(url):
    with httpx.Client(base_url=url, follow_redirects=True, timeout=None) as client:
        with client.stream("POST", "/text", **OPTIONS) as reply:
            raw = b"".join(reply.iter_raw())
        return [raw.hex(), *[describe(client.post(path, **OPTIONS)) for path in PATHS]]


async def with_aiohttp(url):
    seen = []
    async with aiohttp.ClientSession(url, cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
        for path in PATHS:
            async with session.post(path, **OPTIONS) as reply:
                seen += [reply.status, reply.reason, await reply.text(), len(reply.history)]
                seen += [reply.content_type, reply.headers.getall("set-cookie", [])]
    return seen


@pytest.mark.parametrize("client", [with_httpx, with_blocking_httpx, with_aiohttp])
async def test_a_client_sees_what_it_sees_over_a_socket(tmp_path, client):
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            plain = await client(f"http://127.0.0.1:{server.server_port}")
        finally:
            server.shutdown()
    world = GymHarness(tmp_path, lambda *_: client("http://tools"))
    world.resource.inner = tool
    reply = await world.run()
    assert reply.error is None
    assert reply.result == plain
