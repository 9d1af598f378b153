"""Runs fsyncs and other blocking calls in parallel.

A journaling file system merges concurrent fsyncs into one commit, whereas sequential ones each wait
for their own. On a fast disk that wait is negligible, and the threads cost more.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import wait
from typing import TypeVar

from quiesce.fsm.ports.daemons import DAEMONS

T = TypeVar("T")

MAX_THREADS = 16
QUICK_S = 0.01  # about one fsync on a slow disk, or all of a part's fsyncs on a fast one


def run_all(syncs: Sequence[Callable[[], T]]) -> list[T]:
    """Run the calls in sequence for up to `QUICK_S`, and then the rest in parallel.

    Returns their results in order, or raises the first error.
    """
    answers, end_s = list[T](), time.monotonic() + QUICK_S
    while len(answers) < len(syncs) and time.monotonic() < end_s:
        answers.append(syncs[len(answers)]())
    return answers + run_parallel(syncs[len(answers) :])


def run_parallel(syncs: Sequence[Callable[[], T]]) -> list[T]:
    """Run the calls in threads and return their results in order.

    If one fails, its error is raised only after all have finished.
    """
    places = threading.Semaphore(MAX_THREADS)

    def in_its_place(sync: Callable[[], T]) -> T:
        """Run the call, then free its slot for the next thread."""
        try:
            return sync()
        finally:
            places.release()

    answers = []
    try:
        for sync in syncs[1:]:
            places.acquire()
            answers.append(DAEMONS.submit(in_its_place, sync))
        mine = [sync() for sync in syncs[:1]]  # This thread would otherwise be idle.
        return mine + [answer.result() for answer in answers]
    finally:
        wait(answers)
