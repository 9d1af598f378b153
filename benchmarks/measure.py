"""Helpers that measure time, memory and floors.

A floor is the least time that the hardware needs for the same bytes. It is measured right next to
its benchmark, so that a busy machine slows both.
"""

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
LOOK_EVERY_S = 0.005  # each check for a stall takes CPU time, which the results include


@define
class Stretch:
    """The measurements of one block of code.

    Attributes:
        took_s: The wall-clock time.
        cpu_s: The CPU time of this process.
        stall_s: The most CPU time that the event loop's thread used without yielding. The loop
            would be blocked for this long on an otherwise idle machine.
    """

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
    """Return the CPU time of all threads of a process, using Linux's clock_getcpuclockid(3) id."""
    return time.clock_gettime(~pid << 3 | 2)


@asynccontextmanager
async def watched() -> AsyncIterator[Stretch]:
    """Like `timed`, but also measure the longest stall of the event loop."""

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
    """Run `measure` several times, and return the median duration in seconds."""
    taken = []
    for _ in range(times):
        with timed() as stretch:
            measure()
        taken.append(stretch.took_s)
    return statistics.median(taken)


def raw_io(folder: Path, size_bytes: int) -> tuple[Stretch, Stretch]:
    """Time hashing, writing and fsyncing a file of this size, and then reading and hashing it."""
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
    """Return the time to read these files, hash them with SHA-256 and decode their JSON lines."""

    def read() -> None:
        for path in files:
            data = path.read_bytes()
            hashlib.sha256(data)
            for line in data.splitlines():
                json.loads(line.removeprefix(b"#"))

    return median_of(read)


class Memory:
    """Measures how much the resident memory of this process grows after this object is created."""

    def __init__(self) -> None:
        Path("/proc/self/clear_refs").write_text("5")  # the peak is counted from now on
        self._begun_mb = _status_mb("VmRSS")

    def added_mb(self) -> float:
        """Return how far the peak was above the memory at the start."""
        return _status_mb("VmHWM") - self._begun_mb

    def peak_gb(self) -> float:
        """Return the peak resident memory of the whole process."""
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
    """Yield a temporary folder with a short name, because Ray puts Unix sockets deep inside it."""
    with tempfile.TemporaryDirectory(prefix="bench_") as folder:
        yield Path(folder)
