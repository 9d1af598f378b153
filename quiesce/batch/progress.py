"""Counts the tasks of a file in the background, and shows how far a run has come."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tqdm import tqdm
from tqdm.contrib.logging import logging_redirect_tqdm

from quiesce.batch.summary import Summary
from quiesce.batch.task_files import TaskFile
from quiesce.batch.task_log import line_of
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger

log = logger("quiesce.run")

FILE = "tasks.digest"
REFRESH_S, LOG_EVERY_S = 0.2, 30.0


class Scan:
    """One pass through a task file, which counts its tasks and finds its errors early."""

    def __init__(self, tasks: TaskFile, folder: Path) -> None:
        self._tasks, self._path = tasks, folder / FILE
        self._stopped, self._allowed = threading.Event(), threading.Event()
        self._allowed.set()
        self._digest, self._note = "", ""
        self.total: int | None = None

    async def run(self) -> None:
        """Read the entire file in a thread. Raises TaskFileError."""
        try:
            await to_daemon(self._read)
        finally:
            self._stopped.set()
            self.resume()

    def pause(self) -> None:
        """Make the thread that reads the task file wait until `resume` is called."""
        self._allowed.clear()

    def resume(self) -> None:
        """Let the thread that reads the task file continue after `pause`."""
        self._allowed.set()

    def report(self) -> None:
        """Say how the file has changed since the last start, and remember it for the next."""
        if self._note:
            log.warning("%s", self._note)
        self._path.write_text(json.dumps([self.total, self._digest]))

    def _read(self) -> None:
        """Count and hash all tasks, and note whether the file changed since the last start."""
        known, known_digest = 0, ""
        with contextlib.suppress(OSError, ValueError, TypeError):
            known, known_digest = json.loads(self._path.read_text())
        digest, count, same = hashlib.sha256(), 0, False
        for count, task in enumerate(self._tasks, 1):
            if not self._allowed.is_set():  # much cheaper than wait()
                self._allowed.wait()
            if self._stopped.is_set():
                return
            digest.update(line_of(task))
            same = same or (count == known and digest.hexdigest() == known_digest)
        self.total, self._digest = count, digest.hexdigest()
        if known and not same:
            self._note = (
                f"{self._tasks.path} has changed in tasks that had not started. It had {known:,} "
                f"tasks and now has {count:,}, which are played as they are now."
            )
        elif known and count > known:
            self._note = f"{count - known:,} tasks were appended to {self._tasks.path}."


async def show_progress(summary: Summary, scan: Scan) -> None:
    """Show a bar on a terminal, and otherwise a line now and then, until cancelled."""
    with _open_progress_bar(summary.tasks, scan.total) as bar:
        logged_s = time.monotonic()
        try:
            while True:
                _update_progress_bar(bar, summary, scan)
                if not sys.stderr.isatty() and time.monotonic() - logged_s >= LOG_EVERY_S:
                    logged_s = time.monotonic()
                    print(bar, file=sys.stderr, flush=True)
                await asyncio.sleep(REFRESH_S)
        finally:
            _update_progress_bar(bar, summary, scan)


@contextlib.contextmanager
def _open_progress_bar(done: int, total: int | None) -> Iterator[tqdm]:
    with contextlib.ExitStack() as stack:
        # Tasks finish in bursts, so the rate is the mean since the start.
        options = {"initial": done, "total": total, "unit": "task", "smoothing": 0}
        if sys.stderr.isatty():
            stack.enter_context(logging_redirect_tqdm())
            yield stack.enter_context(tqdm(**options, dynamic_ncols=True))
        else:
            nowhere = stack.enter_context(open("/dev/null", "w"))
            yield stack.enter_context(tqdm(**options, file=nowhere, ncols=0))


def _update_progress_bar(bar: tqdm, summary: Summary, scan: Scan) -> None:
    bar.n, bar.total = summary.tasks, scan.total
    reward = [] if summary.mean_reward is None else [f"reward {summary.mean_reward:.3g}"]
    failed = [f"{summary.failed} failed"] if summary.failed else []
    bar.set_postfix_str(", ".join(reward + failed))
