"""Shows how far a run has come, and whether it is still moving."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping

from tqdm import tqdm

from quiesce.participants.gym.protocol.wire import RATE_LIMITED_CALLS, RETRIED_CALLS
from quiesce.run.console import Console
from quiesce.run.summary import BatchSummary
from quiesce.util.logs import counted

REFRESH_S = 0.5
LOG_EVERY_S = 30.0
RATE_WINDOW_S = 30.0
SILENCE_S = 10.0  # After this long without a reply, the time since the last replaces the rate.
BAR_COLUMNS = 12
_WAITS = {RATE_LIMITED_CALLS: "rate-limited", RETRIED_CALLS: "waiting for a server"}


class Pace:
    """Describes the recent rate of turns, from samples of their total."""

    def __init__(self, turns: int, now_s: float) -> None:
        self._samples = deque([(now_s, turns)])
        self._replied_s = now_s

    def record(self, turns: int, now_s: float) -> None:
        if turns > self._samples[-1][1]:
            self._replied_s = now_s
        self._samples.append((now_s, turns))
        while now_s - self._samples[1][0] >= RATE_WINDOW_S:
            self._samples.popleft()

    def describe(self) -> str:
        first_s, first_turns = self._samples[0]
        now_s, turns = self._samples[-1]
        if now_s - self._replied_s >= SILENCE_S:
            return f"no reply for {tqdm.format_interval(now_s - self._replied_s)}"
        # A rollout that starts over takes its turns out of the total.
        rate = max(0, turns - first_turns) / max(now_s - first_s, REFRESH_S)
        return f"{rate:,.{1 if rate >= 1 else 2}f} turns/s"


class StatusLine:
    """The status line of a run.

    Args:
        total: Returns the number of tasks, once that is known.
        turns: Returns how many turns have been played.
        waiting_calls: Returns the agent servers' counts of calls that wait to be sent again.
    """

    def __init__(
        self,
        summary: BatchSummary,
        total: Callable[[], int | None],
        turns: Callable[[], int],
        waiting_calls: Callable[[], Awaitable[Mapping[str, int]]],
    ) -> None:
        self._summary = summary
        self._total = total
        self._turns = turns
        self._waiting_calls = waiting_calls
        self._started_s = time.monotonic()
        self._done_at_start = summary.tasks
        self._pace = Pace(turns(), self._started_s)

    async def show(self, console: Console | None) -> None:
        """Keep the line on the console, or else print it now and then, until cancelled."""
        logged_s = self._started_s
        try:
            while True:
                self._pace.record(self._turns(), time.monotonic())
                if console is not None:
                    console.show(self._line(await self._waiting_calls(), console.columns))
                elif time.monotonic() - logged_s >= LOG_EVERY_S:
                    logged_s = time.monotonic()
                    print(self._line(await self._waiting_calls()), file=sys.stderr, flush=True)
                await asyncio.sleep(REFRESH_S)
        finally:
            if console is not None:
                console.show(self._line({}, console.columns))

    def _line(self, waiting: Mapping[str, int], columns: int = 0) -> str:
        """Return the status, with a bar if `columns` leave room. A narrow screen cuts its end."""
        summary = self._summary
        total = self._total()
        elapsed_s = time.monotonic() - self._started_s
        parts = [f"{summary.tasks:,}/{'?' if total is None else f'{total:,}'} tasks"]
        parts += [
            f"{counted(waiting[name], 'call')} {what}"
            for name, what in _WAITS.items()
            if waiting.get(name)
        ]
        parts.append(self._pace.describe())
        if summary.failed:
            parts.append(f"{summary.failed:,} failed")
        if summary.mean_reward is not None:
            parts.append(f"reward {summary.mean_reward:.3g}")
        times = tqdm.format_interval(elapsed_s)
        if total and (done := summary.tasks - self._done_at_start):
            # Tasks finish in bursts, so the estimate uses the mean rate since the start.
            times += f"<{tqdm.format_interval(max(0, total - summary.tasks) * elapsed_s / done)}"
        text = ", ".join([*parts, times])
        if not total or len(text) + BAR_COLUMNS + 4 > columns:
            return text
        return f"[{'#' * (BAR_COLUMNS * min(summary.tasks, total) // total):<{BAR_COLUMNS}}] {text}"
