"""Decides when a process with many runs does a full garbage collection.

Python does one whenever the objects promoted to the oldest generation reach a quarter of its size,
even if they have been freed since. The objects of a call that waits for the model get promoted, so
that happens on every turn, and each collection needlessly visits every object of every waiting run.
This module skips full collections until there is a reason to expect garbage. Unlike `gc.freeze`, it
hides nothing from `gc.collect()`, and does not undo a freeze by the host program.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import mmap
import sys
import weakref
from contextvars import Context
from typing import Any, NamedTuple

from quiesce.fsm.running import gc_control

MIN_LIVE_RUNS = 256  # live runs; with fewer, a full collection is short and Python schedules it
TURNOVER = 4  # ended runs per live run that trigger a collection
GROWTH = 1.25  # memory growth factor that triggers a collection, plus this allowance per run:
RUN_BLOCKS, RUN_BYTES = 2_000, 1 << 18
CHECK_EVERY = 512  # ticks between checks; measuring a large heap takes a millisecond


class MemoryUse(NamedTuple):
    """Two measures of memory use.

    The block count misses large buffers, and resident memory misses objects that fill free pages.
    """

    blocks: int
    resident_bytes: int


def memory_use() -> MemoryUse:
    """Return this process's number of allocated blocks and its resident memory."""
    try:
        with open("/proc/self/statm", "rb") as statm:
            pages = int(statm.read().split()[1])
    except OSError:  # no /proc, or no descriptor left
        pages = 0
    return MemoryUse(sys.getallocatedblocks(), pages * mmap.PAGESIZE)


def _trim() -> None:
    """Make glibc return freed memory to the OS.

    Otherwise that memory would count as used, and raise the threshold for the next collection.
    """
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(ctypes.c_size_t(0))


class GcScheduler:
    """Schedules the full garbage collections of the process while it has many live runs."""

    def __init__(self) -> None:
        self._live = weakref.WeakSet[asyncio.Task[Any]]()
        self._ticks = self._ended = 0
        self._smallest = MemoryUse(0, 0)  # the smallest size seen since the last collection

    def add(self, run: asyncio.Task[Any]) -> None:
        """Count this task as a live run until it is done."""
        self._live.add(run)
        run.add_done_callback(self._remove, context=Context())
        if len(self._live) >= MIN_LIVE_RUNS:
            gc_control.defer_collections(self)

    def _remove(self, run: asyncio.Task[Any]) -> None:
        """Count a run as ended, and let Python schedule collections again if few are left."""
        self._live.discard(run)
        self._ended += 1
        if len(self._live) < MIN_LIVE_RUNS:
            gc_control.resume_collections(self)

    def tick(self) -> None:
        """Note that a run did some work, and do a full collection if one is due."""
        self._ticks += 1
        if self._ticks % CHECK_EVERY == 0 and self._may_collect() and self._is_due():
            gc.collect()
            _trim()
            self._smallest, self._ended = memory_use(), 0

    def _may_collect(self) -> bool:
        """Return whether GC is enabled, many runs are live, and nothing else defers it."""
        switched_on = gc.isenabled() and gc.get_threshold()[0] > 0
        return (
            switched_on
            and len(self._live) >= MIN_LIVE_RUNS
            and not gc_control.deferred_by_others(self)
        )

    def _is_due(self) -> bool:
        """Return whether enough runs have ended, or memory has grown enough, to collect."""
        live, now = len(self._live), memory_use()
        self._smallest = smallest = MemoryUse(*map(min, self._smallest, now))
        return (
            self._ended >= TURNOVER * live
            or now.blocks > GROWTH * smallest.blocks + RUN_BLOCKS * live
            or now.resident_bytes > GROWTH * smallest.resident_bytes + RUN_BYTES * live
        )


GC_SCHEDULER = GcScheduler()
