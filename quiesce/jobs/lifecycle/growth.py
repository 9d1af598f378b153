"""Warns before a job's disk fills, and when a job grows because nobody checkpoints."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shutil
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path

from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.ports.participant import Outcome
from quiesce.fsm.running.timing import now_s
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.parsing import format_size

log = logger("quiesce.job")

CHECK_EVERY_S = 20.0
WINDOWS_S = (60.0, 600.0, 3600.0)
WINDOWS_AHEAD = 48  # A trend predicts only this many of its windows, so at most two days.
MANY_STEPS = 128
SEVERAL_STEPS = 16
LARGE_SNAPSHOT_BYTES = 10**9


class DiskWarning:
    """Predicts when the disk of `root` will be full, whatever fills it."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._samples = deque[tuple[float, int]](maxlen=int(4 * max(WINDOWS_S) / CHECK_EVERY_S))
        self._warned_at_bytes = math.inf

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Check the free space periodically while the block runs."""
        task = asyncio.create_task(self._watch())
        try:
            yield
        finally:
            task.cancel()

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            with contextlib.suppress(OSError):
                usage = await to_daemon(shutil.disk_usage, self._root)
                self.note(now_s(), usage.free)

    def note(self, at_s: float, free_bytes: int) -> None:
        """Add a measurement. A warning is repeated each time the free space halves."""
        self._samples.append((at_s, free_bytes))
        if free_bytes > 2 * self._warned_at_bytes:
            self._warned_at_bytes = math.inf
        for window_s in WINDOWS_S:
            growth_bytes = self._steady_growth_bytes(at_s, window_s)
            if free_bytes < min(WINDOWS_AHEAD * growth_bytes, self._warned_at_bytes / 2):
                self._warned_at_bytes = free_bytes
                minutes = math.ceil(free_bytes / growth_bytes * window_s / 60)
                log.warning(
                    "The disk of %s will be full in about %s: %s are free, and %s are added an "
                    "hour. The job then stops. Free some space, checkpoint more often, or limit "
                    "the finished rollouts with Archive(max_size=...) or --archive-size.",
                    self._root,
                    f"{minutes} min" if minutes < 120 else f"{minutes // 60} hours",
                    format_size(free_bytes),
                    format_size(growth_bytes / window_s * 3600),
                )

    def _steady_growth_bytes(self, at_s: float, window_s: float) -> int:
        """Return the least that the peak usage has grown from one recent window to the next.

        So neither a single large write nor files that come and go count as growth.
        """
        lows: dict[int, int] = {}
        for then_s, free_bytes in self._samples:
            age = int((at_s - then_s) / window_s)
            lows[age] = min(free_bytes, lows.get(age, free_bytes))
        if not lows.keys() >= {0, 1, 2, 3}:
            return 0
        return min(lows[age + 1] - lows[age] for age in range(3))


class CheckpointWarning:
    """Warns when many steps have no checkpoint, and again each time their number doubles."""

    def __init__(self) -> None:
        self._snapshot_bytes = 0
        self._warned_at_steps = 0

    def note(self, outcome: Outcome) -> None:
        if isinstance(outcome, Saved):
            self._snapshot_bytes = outcome.size_bytes

    def check(self, steps: int) -> None:
        """Warn if that many steps since the last checkpoint are too many."""
        limit = SEVERAL_STEPS if self._snapshot_bytes >= LARGE_SNAPSHOT_BYTES else MANY_STEPS
        if steps >= max(limit, 2 * self._warned_at_steps):
            self._warned_at_steps = steps
            log.warning(
                "The job has played %d steps since its last checkpoint, and its snapshot has grown "
                "to %s. It retains their rollouts until you call job.checkpoint().",
                steps,
                format_size(self._snapshot_bytes),
            )
