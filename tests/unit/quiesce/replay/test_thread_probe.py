"""A thread's wait for another is recognised at run time, however its code is written."""

import contextlib
import os
import queue
import select
import subprocess
import sys
import threading
import time
from functools import partial

import pytest

from quiesce.replay.thread_probe import ThreadProbe


@contextlib.contextmanager
def probing(block, release):
    """Block a thread, and yield a function that returns its state."""
    probes = queue.SimpleQueue()
    thread = threading.Thread(target=lambda: (probes.put(ThreadProbe()), block()))
    thread.start()
    probe = probes.get()
    try:
        yield lambda: time.sleep(0.03) or probe.state(sys._current_frames()[thread.ident])
    finally:
        release()
        thread.join()


@pytest.mark.parametrize("kind", [threading.Lock, threading.RLock, threading.Semaphore])
def test_a_wait_for_a_lock_is_seen_under_any_name(kind):
    lock = kind()
    lock.acquire()
    with probing(lock.acquire, lock.release) as state:
        while state() != "locked":
            pass


def test_a_thread_that_keeps_sleeping_polls():
    released = []

    def poll(pause=time.sleep):
        for _ in iter(released.__len__, 1):
            pause(0.05)

    with probing(poll, lambda: released.append(True)) as state:
        while state() != "polling":
            pass


@pytest.mark.parametrize("way", ["sleep", "compute", "select", "read", "process"])
def test_work_sleeps_and_io_are_no_wait_for_a_thread(way):
    reader, writer = os.pipe()
    released = []

    def repeat(work):
        while not released:
            work()

    block = {
        "sleep": partial(repeat, partial(time.sleep, 0.2)),
        "compute": partial(repeat, int),
        "select": partial(select.select, [reader], [], []),
        "read": partial(os.read, reader, 1),
        "process": partial(subprocess.call, ["cat"], stdin=reader),
    }[way]
    with probing(block, lambda: released.append(os.close(writer))) as state:
        assert "locked" not in [state() for _ in range(5)]
    os.close(reader)
