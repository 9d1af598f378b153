"""Reports an engine's activity to its operator.

It provides `status()`, a live `status.json`, log lines during long steps, and `attempts.jsonl`, the
history of outcomes.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from io import FileIO
from pathlib import Path
from typing import Any

from attrs import asdict

from quiesce.fsm.ports import participant
from quiesce.fsm.ports.activity import Activity
from quiesce.fsm.ports.outcome import (
    Aborted,
    Cause,
    NotPaused,
    Paused,
    Restored,
    Saved,
    Skipped,
    is_needless,
)
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.tables.table import OPTIONAL
from quiesce.monitoring.costs import CostTracker, LocalProgress, read_progress
from quiesce.monitoring.history import HISTORY, deleted_latest_snapshot, rotate
from quiesce.monitoring.status import STATUS, this_process
from quiesce.monitoring.timeline import spans_to_json
from quiesce.participants.controller.costs import CostRecord
from quiesce.storage.disk.durable import close_on_error, set_fd_mode
from quiesce.storage.folder.access import modes_for
from quiesce.util.logs import logger

log = logger("quiesce")


Outcome = participant.Outcome

HANGS_S = 1.0
REFRESH_EVERY_S = 1.0
LOG_EVERY_S = 10.0
BLOCKED_S = 5.0  # a timer this late means that the event loop was blocked
# Steps that only the trainer can end, with the text that the log adds for each.
WAITS_FOR_TRAINER = {
    "stay": ", everyone is paused until Engine.let_go()",
    "hold": ", everyone is paused until the block of Engine.paused() ends",
    "hand_over": ", until the process with the token has taken over, then Engine.let_go()",
}

BLOCKED = (
    "something blocked the event loop for {:.0f} s: no lease was renewed and no deadline kept. "
    "Move blocking code to a thread (attempt.in_thread, asyncio.to_thread); "
    "PYTHONASYNCIODEBUG=1 names it"
)


class StatusReporter(participant.Observer):
    """Observes one engine, and reports its status and outcomes.

    If the store has a folder (`root`), it writes the status and the history there, with the
    permissions that the store's `access` gives (F7).
    """

    def __init__(
        self, engine: SnapshotEngine, is_timer: Callable[[], bool] = lambda: False
    ) -> None:
        self._engine = engine
        self._is_timer = is_timer
        root = getattr(engine.store, "root", None)
        self._root = Path(root) if root is not None else None
        self._mode = modes_for(getattr(engine.store, "access", "private")).file
        self._last: dict[str, Any] | None = None
        self._monitor_task: asyncio.Task[None] | None = None
        self._inside = False
        self._is_periodic = False  # whether the timer began the latest operation
        self._has_root = False
        self._raised: str | None = None
        self._blocked_s = 0.0
        self._disk = _DiskWorker()
        self.accounts = CostTracker(engine.participants, self._write)
        self.interval_s: float | None = None  # between periodic saves; None if they are off
        self.listeners: list[Callable[[Outcome], None]] = []  # called with each outcome

    def status(self) -> dict[str, object]:
        """Return the content of the status file: process, activity, last outcome and costs."""
        activity = self._engine.activity()
        now = None if activity is None else asdict(activity)
        doing: dict[str, object] = {"now": now, "last": self._last, "raised": self._raised}
        doing |= {"interval_s": self.interval_s}
        return {**this_process(), **doing, **self.accounts.status(), "written_at": time.time()}

    def set_interval(self, interval_s: float | None) -> None:
        """Record the interval between periodic saves, and rewrite the status if it changed."""
        if interval_s != self.interval_s:
            self.interval_s = interval_s
            self._write()

    def closing(self) -> None:
        """Record a clean shutdown, which a reader on another host could not otherwise detect."""
        self.accounts.close()
        self._write(now=None, closed=True)
        self._has_root = False

    def ended(self, outcome: Outcome) -> None:
        """Append an outcome to the history, and write the status."""
        self._has_root = True
        previous = self._last
        self._last = outcome_to_json(outcome)
        staying = None if self._engine.activity() is None else self._engine.last_trace
        self.accounts.ended(outcome, staying)
        if self._blocked_s:
            self._last["event_loop_blocked_s"] = round(self._blocked_s, 1)
            self._blocked_s = 0.0
        for listener in self.listeners:
            listener(outcome)
        # An idle job still writes its status, whose age tells other hosts that it is alive.
        is_repeated = is_needless(outcome) and self._is_timer() and self._last == previous
        if self._root is not None and not is_repeated:
            entry = self._last | {"at": time.time()}
            if isinstance(outcome, Restored):
                self._disk.run(partial(_warn_if_latest_deleted, self._root, outcome.snapshot))
            if not self._disk.run(
                partial(self._append_outcome, self._root, entry, self._trace_entry(outcome))
            ):
                why = "the disk hangs, or no thread can be started"
                entry_json = json.dumps(entry)
                log.warning(
                    "Could not append to %s/%s, because %s. Only this log entry is affected. "
                    "The outcome was %s",
                    self._root,
                    HISTORY,
                    why,
                    entry_json,
                )
        self._write()

    def _append_outcome(self, root: Path, entry: dict[str, Any], trace: dict[str, Any]) -> None:
        """Append an outcome and its trace to the history file."""
        if not root.is_dir():
            return
        try:
            rotate(root)
            _append(root / HISTORY, json.dumps(entry | trace).encode() + b"\n", self._mode)
        # Log the outcome instead, so that an attempt that failed on a full disk is still recorded
        # (S9).
        except OSError as error:
            log.warning(
                "cannot write %s: %s. Only this log entry is affected. The outcome was %s",
                HISTORY,
                error,
                json.dumps(entry),
            )

    def _trace_entry(self, outcome: Outcome) -> dict[str, Any]:
        """Return `{"trace": spans}` for the operation's log entry, or {} for a skipped save."""
        return (
            {}
            if isinstance(outcome, Skipped)
            else {"trace": spans_to_json(self._engine.last_trace)}
        )

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Keep the status file current during an operation, and while servers stay paused."""
        self._inside, self._raised, trace = True, None, self._engine.last_trace
        self._is_periodic = self._is_timer()
        if self._root is not None and not self._has_root:
            self._take_over_costs(self._root)
        if self._monitor_task is None:
            self._monitor_task = asyncio.ensure_future(self._monitor())
        try:
            yield
        except (Exception, asyncio.CancelledError) as error:
            self._raised = type(error).__name__  # its message may quote a secret
            self._has_root |= self._engine.last_trace is not trace
            self._write()  # `ended` is not called
            raise
        finally:
            self._inside = False
            if self._engine.activity() is None:
                self._monitor_task.cancel()
                await asyncio.wait({self._monitor_task})
                self._monitor_task = None

    def _take_over_costs(self, root: Path) -> None:
        """Load the last trainer's totals of lost time and work from its status file.

        This must happen before the current process overwrites that file.
        """
        notes = list[tuple[CostRecord, LocalProgress] | None]()
        if (
            self._disk.run(lambda: notes.append(read_progress(root / STATUS)))
            and notes[0] is not None
        ):
            self.accounts.take_over(*notes[0])

    async def _monitor(self) -> None:
        """Until the engine is idle, rewrite the status and log slow steps and event loop stalls."""
        logged_s = 0.0
        if not self._is_periodic:  # Most periodic saves end before anyone could read of them.
            self._write()
        while True:
            late_s = await _sleep_and_measure_delay(REFRESH_EVERY_S)
            activity = self._engine.activity()
            if activity is not None and late_s > BLOCKED_S:
                self._blocked_s += late_s
                log.warning("%s: %s", activity.label, BLOCKED.format(late_s))
            if activity is None and not self._inside:
                break
            self._write()
            if activity is None or activity.since_s < LOG_EVERY_S:
                logged_s = 0.0
            elif activity.since_s - logged_s >= LOG_EVERY_S:
                logged_s = activity.since_s
                # A long hold is normal while weights load. One that outlasts the drain's timeout
                # may be stuck.
                usual = activity.step == "hold" and logged_s < self._engine.config.prepare_timeout_s
                log.log(
                    logging.INFO if usual else logging.WARNING, "%s", describe_activity(activity)
                )
        self.accounts.count_extended_hold()
        self._write()
        self._monitor_task = None

    def _write(self, **changes: object) -> None:
        """Write the status file, with `changes`, if this engine owns the snapshot folder (F6.1).

        Ownership starts with the engine's first operation, and ends if it passes its restore to
        another process. The write is best effort and never fsynced, because a failure to write the
        status must not stop a save.
        """
        begun = self._has_root or self._engine.activity() is not None
        self._has_root = begun and not self._engine.handed_over
        if self._root is not None and self._has_root:
            self._disk.run(partial(self._replace, self._root, json.dumps(self.status() | changes)))

    def _replace(self, root: Path, status: str) -> None:
        """Replace the status file atomically. A write error is only logged."""
        if not root.is_dir():
            return
        unfinished = root / f".{STATUS}.{os.getpid()}"
        try:
            with _open_with_mode(unfinished, os.O_WRONLY | os.O_TRUNC, self._mode) as file:
                _write_all_or_raise(file, status.encode())
            unfinished.replace(root / STATUS)
        except OSError as error:
            log.debug("cannot write %s: %s", STATUS, error)


async def _sleep_and_measure_delay(pause_s: float) -> float:
    """Sleep for `pause_s`, and return by how many seconds the wake-up was late."""
    clock = asyncio.get_running_loop().time
    until_s = clock() + pause_s
    await asyncio.sleep(pause_s)
    return clock() - until_s


class _DiskWorker:
    """Runs disk I/O in a thread, so that a hung disk cannot stall deadlines and leases.

    The event loop waits at most HANGS_S for a piece of work. While that work hangs, further work is
    skipped.
    """

    def __init__(self) -> None:
        self._last: threading.Thread | None = None

    def run(self, work: Callable[[], None]) -> bool:
        """Run `work`. Return False if the disk hangs or no thread can be started."""
        if self._last is not None and self._last.is_alive():
            return False
        self._last = threading.Thread(target=work, name="quiesce status", daemon=True)
        try:
            self._last.start()
        except RuntimeError:
            return False
        self._last.join(HANGS_S)
        return not self._last.is_alive()


def _warn_if_latest_deleted(root: Path, restored: str | None) -> None:
    """Warn if the last saved snapshot was deleted, so that the job fell back to `restored`.

    Call this before logging the restore in `attempts.jsonl`. Afterwards, that log would name the
    restored snapshot as the latest.
    """
    try:
        if missing := deleted_latest_snapshot(root):
            log.warning(
                "%s: the latest snapshot, %s, was deleted by something other than quiesce, so "
                "this restore went back to %s",
                *(root, missing, restored or "nothing"),
            )
    except OSError as error:
        log.debug("cannot read %s: %s", HISTORY, error)


def _open_with_mode(path: Path, flags: int, mode: int) -> FileIO:
    """Open or create a file without following a symlink, and set `mode` whatever the umask is."""
    fd = os.open(path, flags | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    with close_on_error(fd):
        set_fd_mode(fd, mode)
    return os.fdopen(fd, "wb", buffering=0)


def _append(path: Path, line: bytes, mode: int) -> None:
    """Append the entire line or none of it, so that later lines stay readable.

    If a power cut left the last line incomplete, a newline is written first.
    """
    with _open_with_mode(path, os.O_RDWR | os.O_APPEND, mode) as file:
        before = file.seek(0, os.SEEK_END)
        torn = before > 0 and os.pread(file.fileno(), 1, before - 1) != b"\n"
        try:
            _write_all_or_raise(file, b"\n" + line if torn else line)
        except OSError:
            file.truncate(before)
            raise


def _write_all_or_raise(file: FileIO, data: bytes) -> None:
    written = file.write(data)
    if written != len(data):
        raise OSError(f"only {written} of {len(data)} bytes were written; is the disk full?")


def describe_activity(activity: Activity) -> str:
    """Describe a slow save or restore: its step, what it waits for, and what a timeout will do."""
    waiting = ", ".join(
        f"{name} ({', '.join(names)})" if names else name
        for name, names in activity.waiting.items()
    )
    whom = f", waiting for {waiting}" if waiting else WAITS_FOR_TRAINER.get(activity.step or "", "")
    step = f"{activity.label} is still in step {activity.step!r} after {activity.since_s:.0f} s"
    return f"{step}{whom}.{_at_deadline(activity)}"


def _at_deadline(activity: Activity) -> str:
    """Return a sentence on what happens at the current step's deadline, or "" without one."""
    if activity.left_s is None:
        return ""
    left = f"{activity.left_s:.0f} s"
    if activity.step in OPTIONAL:
        return f" In {left} it continues without this step."
    if activity.then == "aborting":
        return f" In {left} it aborts."
    return f" The step times out in {left}."


def outcome_to_json(outcome: Outcome) -> dict[str, Any]:
    """Return an outcome as JSON-serializable data, for files and for `--json`."""
    entry: dict[str, Any] = {"outcome": type(outcome).__name__.lower()}
    if isinstance(outcome, RestoreToken):
        return {"outcome": "handed_over", "snapshot": outcome.snapshot, "label": outcome.label}
    if isinstance(outcome, Skipped):
        return entry | {"reason": outcome.reason.name.lower(), "detail": outcome.detail}
    entry |= {"phases": {step: round(seconds, 6) for step, seconds in outcome.phases.items()}}
    if isinstance(outcome, Restored):
        anchor = None if outcome.anchor is None else asdict(outcome.anchor)
        return entry | {"snapshot": outcome.snapshot, "anchor": anchor}
    unreleased = {name: sorted(names) for name, names in outcome.unreleased.items()}
    pause = {"pause_s": round(outcome.pause_s, 6)}
    if isinstance(outcome, Aborted):
        return entry | _cause_to_json(outcome.cause) | pause | {"unreleased": unreleased}
    if isinstance(outcome, Paused | NotPaused):
        return entry | _pause_to_json(outcome) | {"unreleased": unreleased}
    entry |= {"snapshot": outcome.snapshot, "unreleased": unreleased}
    if isinstance(outcome, Saved):
        entry |= {"durable": outcome.durable, **pause, "size_bytes": outcome.size_bytes}
        entry["waited_s"] = round(outcome.waited_s, 6)
        entry["not_held"] = list(outcome.not_held)
        entry["left_out"] = dict(Counter(outcome.left_out.values()))  # by reason
    return entry | pause


def _pause_to_json(outcome: Paused | NotPaused) -> dict[str, Any]:
    """Return the fields of a pause's outcome as JSON data."""
    entry = {"why": outcome.why, "pause_s": round(outcome.pause_s, 6)}
    if isinstance(outcome, NotPaused):
        return entry | {"outcome": "not_paused"} | _cause_to_json(outcome.cause)
    lost = {} if outcome.lost is None else _cause_to_json(outcome.lost)
    return entry | {"policy_version": outcome.policy_version} | lost


def _cause_to_json(cause: Cause) -> dict[str, Any]:
    """Return the cause of a failure as JSON data."""
    return {
        "reason": cause.reason.name.lower(),
        "step": cause.step,
        "participant": cause.participant,
        "code": cause.code,
        "detail": cause.detail,
    }
