"""Clocks and floors. A floor is the least time that the hardware needs for the same bytes. It is
measured right beside its benchmark, so that a busy machine slows both."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import re
import statistics
import tempfile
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


def raw_io(folder: Path, size_bytes: int) -> tuple[Stretch, Stretch]:
    """Time one file of this size: SHA-256, write and fsync; and then read and SHA-256."""
    data, file, runs = os.urandom(CHUNK_BYTES), folder / "floor", []
    for _ in range(3):
        digest, left = hashlib.sha256(), size_bytes
        with timed() as writing, file.open("wb", buffering=0) as out:
            while left > 0:
                piece = data[:left]
                digest.update(piece)
                out.write(piece)
                left -= len(piece)
            os.fsync(out.fileno())
        with timed() as reading:
            hashlib.sha256(file.read_bytes())
        file.unlink()
        runs.append((writing, reading))
    return sorted(runs, key=lambda run: run[0].took_s)[1]


def writing_floor_s(folder: Path, size_bytes: int) -> float:
    return raw_io(folder, size_bytes)[0].took_s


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
    return megabytes_in(Path("/proc/self/status"))[name]


def megabytes_in(file: Path) -> dict[str, float]:
    """Return the sizes that a file of /proc lists."""
    found = re.findall(r"^(\w+):\s+(\d+) kB", file.read_text(), re.MULTILINE)
    return {name: int(size) * 1024 / 1e6 for name, size in found}


def file_sizes(*paths: Path) -> dict[int, int]:
    """Return the bytes of each file at or below these paths, by inode, so links count once."""
    found = (file.stat() for path in paths for file in (path, *path.rglob("*")) if file.is_file())
    return {status.st_ino: status.st_size for status in found}


@contextmanager
def temporary_folder() -> Iterator[Path]:
    """The name is short, because Ray puts Unix sockets deep inside it."""
    with tempfile.TemporaryDirectory(prefix="bench_") as folder:
        yield Path(folder)
