"""A rollout's alarm interrupts its own code in any thread, and nothing else."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
import types
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from quiesce.replay import alarms
from quiesce.replay.steps import step
from tests.gym_world import GymHarness, settle
from tests.unit.quiesce.replay.support import chat


def expire(number, frame):
    raise TimeoutError("late")


def arm(handler=expire, seconds=0.02):
    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, seconds)


def limited(work):
    try:
        arm()
        return work()
    except TimeoutError as error:
        return str(error)
    finally:
        signal.alarm(0)


def spin():
    while True:
        time.process_time()


async def on_the_loop(work):
    return work()


PLACES = {
    "loop": on_the_loop,
    "thread": asyncio.to_thread,
    "step": lambda work: asyncio.to_thread(step(work)),
    "process": lambda work: asyncio.to_thread(step(work, process=True)),
}
HANGS = {"spin": spin, "sleep": lambda: time.sleep(1e4), "wait": lambda: threading.Event().wait()}


# After a fork from a thread, Python 3.13.0 itself handles signals only in system calls.
@pytest.mark.parametrize(
    ("place", "hang"), [case for case in product(PLACES, HANGS) if case != ("process", "spin")]
)
async def test_an_alarm_ends_a_hang(tmp_path, place, hang):
    world = GymHarness(tmp_path, lambda *_: PLACES[place](lambda: limited(HANGS[hang])))
    assert (await world.run()).result == "late"


@pytest.mark.parametrize("place", ["loop", "thread"])
async def test_an_alarm_ends_a_model_call(tmp_path, place):
    def work():
        chat("Lazy imports must not be interrupted.")
        world.upstream.open.clear()
        return limited(lambda: chat("a"))

    world = GymHarness(tmp_path, lambda *_: PLACES[place](work))
    assert (await world.run()).result == "late"
    world.upstream.open.set()
    await settle()


@pytest.mark.parametrize("stdout", [None, subprocess.PIPE])
async def test_an_alarm_ends_a_threads_wait_for_a_command(tmp_path, stdout):
    with subprocess.Popen(["sleep", "1000"], stdout=stdout) as command:  # noqa: ASYNC220

        def wait():
            command.communicate()

        reply = await GymHarness(tmp_path, lambda *_: asyncio.to_thread(limited, wait)).run()
        command.kill()
    assert reply.result == "late"


async def test_an_alarm_on_the_loop_ends_an_integer_operation(tmp_path):
    world = GymHarness(tmp_path, lambda *_: on_the_loop(lambda: limited(lambda: 9**9**9)))
    assert (await world.run()).result == "late"


async def test_an_alarm_during_an_await_fails_only_its_own_rollout(tmp_path):
    armed = []

    async def loop(task, http):
        if not armed:
            armed.append(alarms.current_signals())
            arm()
            with contextlib.suppress(BaseException):
                await asyncio.Event().wait()
        while armed[0].left_s:
            time.process_time()
        return 1

    world = GymHarness(tmp_path, loop)
    before = signal.getsignal(signal.SIGALRM)
    first, second = await asyncio.gather(world.run("p1_g0"), world.run("p1_g1"))
    assert "asyncio.timeout" in first.error
    assert (second.result, signal.getsignal(signal.SIGALRM)) == (1, before)


async def test_an_alarm_ends_with_the_work_of_its_thread(tmp_path):
    def forget():
        arm(seconds=1000)
        return alarms.current_signals()

    def work():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(forget).result().left_s

    assert (await GymHarness(tmp_path, lambda *_: asyncio.to_thread(work)).run()).result == 0


def wait_in_native_code(lock):
    while True:
        with contextlib.suppress(TimeoutError):  # On a busy machine the alarm may come too early.
            arm()
            lock.acquire()
        if alarms.current_signals().scope.error:
            return


@pytest.mark.parametrize(
    "misuse",
    [
        lambda _: signal.signal(signal.SIGPROF, expire),
        lambda _: signal.setitimer(signal.ITIMER_PROF, 1000),
        lambda lock: (arm(signal.SIG_DFL), lock.acquire()),
        wait_in_native_code,
    ],
)
async def test_what_cannot_work_fails_the_rollout_even_if_caught(tmp_path, monkeypatch, misuse):
    monkeypatch.setattr(alarms, "MAX_DELIVERY_TICKS", 2)
    lock = threading.Lock()

    def work():
        with contextlib.suppress(Exception):
            misuse(lock)
        return 0.0

    with lock:
        reply = await GymHarness(tmp_path, lambda *_: asyncio.to_thread(work)).run()
    assert "process=True" in reply.error


@pytest.mark.parametrize("place", ["loop", "thread"])
async def test_a_handler_gets_the_signals_that_its_rollout_sends_itself(tmp_path, place):
    def work():
        received = []
        signal.signal(signal.SIGWINCH, lambda number, _: received.append(number))
        signal.raise_signal(signal.SIGWINCH)
        os.kill(os.getpid(), signal.SIGWINCH)
        return received

    reply = await GymHarness(tmp_path, lambda *_: PLACES[place](work)).run()
    assert reply.result == [signal.SIGWINCH] * 2


async def test_math_verify_does_its_limited_work_on_the_main_thread(tmp_path, monkeypatch):
    utils = types.ModuleType("math_verify.utils")
    utils.timeout = lambda timeout_seconds: lambda work: lambda: work().name
    monkeypatch.setitem(sys.modules, utils.__name__, utils)

    def work():
        return utils.timeout(timeout_seconds=5)(threading.current_thread)()

    reply = await GymHarness(tmp_path, lambda *_: asyncio.to_thread(work)).run()
    assert reply.result == "MainThread"
