"""Shows how far a run has come."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Iterator

from tqdm import tqdm
from tqdm.contrib.logging import logging_redirect_tqdm

from quiesce.batch.results_file import BatchSummary

REFRESH_S = 0.2
LOG_EVERY_S = 30.0


async def show_progress(summary: BatchSummary, total: Callable[[], int | None]) -> None:
    """Show a bar on a terminal, and otherwise a line now and then, until cancelled."""
    with _open_progress_bar(summary.tasks, total()) as bar:
        logged_s = time.monotonic()
        try:
            while True:
                _update_progress_bar(bar, summary, total)
                if not sys.stderr.isatty() and time.monotonic() - logged_s >= LOG_EVERY_S:
                    logged_s = time.monotonic()
                    print(bar, file=sys.stderr, flush=True)
                await asyncio.sleep(REFRESH_S)
        finally:
            _update_progress_bar(bar, summary, total)


@contextlib.contextmanager
def _open_progress_bar(done: int, total: int | None) -> Iterator[tqdm]:
    """Yield a progress bar over tasks, which is drawn only if stderr is a terminal."""
    with contextlib.ExitStack() as stack:
        # Tasks finish in bursts, so the rate is the mean since the start.
        options = {"initial": done, "total": total, "unit": "task", "smoothing": 0}
        if sys.stderr.isatty():
            stack.enter_context(logging_redirect_tqdm())
            yield stack.enter_context(tqdm(**options, dynamic_ncols=True))
        else:
            nowhere = stack.enter_context(open("/dev/null", "w"))
            yield stack.enter_context(tqdm(**options, file=nowhere, ncols=0))


def _update_progress_bar(bar: tqdm, summary: BatchSummary, total: Callable[[], int | None]) -> None:
    bar.n, bar.total = summary.tasks, total()
    reward = [] if summary.mean_reward is None else [f"reward {summary.mean_reward:.3g}"]
    failed = [f"{summary.failed} failed"] if summary.failed else []
    bar.set_postfix_str(", ".join(reward + failed))
