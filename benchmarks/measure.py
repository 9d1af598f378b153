"""Clocks and floors. A floor is the least time that the hardware needs for the same bytes. It is
measured right beside its benchmark, so that a busy machine slows both."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import statistics
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

from attrs import define

CHUNK_BYTES = 1 << 20
LOOK_EVERY_S = 0.005  # each look takes CPU time, which is in the numbers


@define
class Stretch:
    """How long something took, the CPU time of this process, and the most that the event loop's
    thread used in one turn: so long it would stand on a machine of its own."""

    took_s: float = 0.0
    cpu_s: float = 0.0
    stall_s: float = 0.0


@contextmanager
def timed() -> Iterator[Stretch]:
    stretch, begun_s, cpu_s = Stretch(), time.perf_counter(), time.process_time()
    try:
        yield stretch
    finally:
        stretch.took_s = time.perf_counter() - begun_s
        stretch.cpu_s = time.process_time() - cpu_s


def cpu_s_of(pid: int) -> float:
    """CPU time of any process, all its threads together: clock_getcpuclockid(3) of Linux."""
    return time.clock_gettime(~pid << 3 | 2)


@asynccontextmanager
async def watched() -> AsyncIterator[Stretch]:
    """As `timed`, with stalls."""

    async def look() -> None:
        last_s = time.thread_time()
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            now_s = time.thread_time()
            stretch.stall_s, last_s = max(stretch.stall_s, now_s - last_s), now_s

    with timed() as stretch:
        looking = asyncio.create_task(look())
        try:
            yield stretch
        finally:
            looking.cancel()


def median_of(measure: Callable[[], Any], times: int = 3) -> float:
    """Seconds of the middle one of several runs."""
    taken = []
    for _ in range(times):
        with timed() as stretch:
            measure()
        taken.append(stretch.took_s)
    return statistics.median(taken)


def writing_floor_s(folder: Path, size_bytes: int) -> float:
    """SHA-256, write and fsync of so many bytes, as one file."""
    data = os.urandom(CHUNK_BYTES)
    file = folder / "floor"

    def write() -> None:
        digest, left = hashlib.sha256(), size_bytes
        with file.open("wb", buffering=0) as out:
            while left > 0:
                piece = data[:left]
                digest.update(piece)
                out.write(piece)
                left -= len(piece)
            os.fsync(out.fileno())
        file.unlink()

    return median_of(write)


def reading_floor_s(files: list[Path]) -> float:
    """Read, SHA-256 and JSON decoding of these files, line by line."""

    def read() -> None:
        for path in files:
            data = path.read_bytes()
            hashlib.sha256(data)
            for line in data.splitlines():
                json.loads(line)

    return median_of(read)


class Memory:
    """What a stretch of work adds to the resident memory of this process."""

    def __init__(self) -> None:
        Path("/proc/self/clear_refs").write_text("5")  # the peak is counted from now on
        self._begun_mb = _status_mb("VmRSS")

    def added_mb(self) -> float:
        """At its peak."""
        return _status_mb("VmHWM") - self._begun_mb

    def peak_gb(self) -> float:
        """Of all that the process has."""
        return _status_mb("VmHWM") / 1000


def _status_mb(name: str) -> float:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name)) / 1000
