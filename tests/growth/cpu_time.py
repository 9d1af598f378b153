"""For work in C, whose steps cannot be counted: CPU times of two sizes in one run."""

from __future__ import annotations

import time
from collections.abc import Callable


def assert_linear(work: Callable[[int], object]) -> None:
    def cpu_s(size: int) -> float:
        begun = time.process_time()
        work(size)
        return time.process_time() - begun

    work(10)
    small, large = (min(cpu_s(size) for _ in range(3)) for size in (3_000, 30_000))
    assert large < 40 * small  # 10, and 100 where it is the square
