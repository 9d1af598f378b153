"""Compares the CPU times of two sizes, for work in C whose steps cannot be counted."""

from __future__ import annotations

import time
import timeit
from collections.abc import Callable


def assert_linear(work: Callable[[int], object]) -> None:
    """Fail if 100 times the size takes 1,000 times as long. Quadratic work takes 10,000 times.

    A busy machine only ever adds time, so the best time of each size counts. Other threads and
    the garbage collector are left out.
    """

    def cpu_s(size: int) -> float:
        return timeit.timeit(lambda: work(size), timer=time.thread_time, number=1)

    small_s = min(cpu_s(300) for _ in range(5))
    assert any(cpu_s(30_000) < 1000 * small_s for _ in range(5)), "The work is not linear."
