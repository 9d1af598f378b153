"""Watches a worker from outside, and finds the rollout that hung or killed it."""

from __future__ import annotations

import contextlib
import faulthandler
import hashlib
import os
import re
import signal
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from attrs import define

from quiesce.participants.gym.protocol.ends import CRASH, TIMEOUT, RunError, describe_timeout
from quiesce.servers.agent import activity
from quiesce.servers.agent.activity import (
    ActivityRecord,
    Culprit,
    Findings,
    HistoryId,
    RunProgress,
    ThreadActivity,
    thread_state,
)
from quiesce.util.logs import logger

log = logger("quiesce.job")

CHECK_S = 0.25
GRACE_S = 1.0  # beyond a time limit; it is longer than the time between two heartbeats
MAX_LOAD_S = 600.0  # the longest block that a restarted worker is allowed for a first load
RESTART_WITHIN_S = 15.0  # beyond a time limit, even on a busy machine
BUSY_FOR_S = 10.0  # after a worker was last seen blocked
WARN_AFTER_S = 60.0
SPINNING_TICKS_PER_S = 5  # A thread that waits for the GIL uses less than 1.
FREE_SUSPICIONS = 8  # That many trials would single out one of 65,536 suspects.
MAX_CULPRITS = 1024


def is_busy(folder: Path, server: str) -> bool:
    """Return whether the supervisor has just seen an agent's code block this worker."""
    try:
        return time.time() - _busy_file(folder, server).stat().st_mtime < BUSY_FOR_S
    except OSError:
        return False


def describe_exit(code: int) -> str:
    if code >= 0:
        return f"exited with status {code}"
    names = {each.value: f" ({each.name})" for each in signal.Signals}
    return f"was killed by signal {-code}{names.get(-code, '')}"


@define
class _Stall:
    """For how long one activity has lasted without a heartbeat, and its CPU time before that."""

    ticks: int
    lasted_s: float = 0.0


class WorkerMonitor:
    """Watches the successive processes of one agent server or tool.

    Attributes:
        record: The memory to share with its next or current process.
        findings: What its next process has to know.
    """

    def __init__(self, name: str, folder: Path, *, is_tool: bool = False) -> None:
        self._name = name
        self._is_tool = is_tool
        self._busy_file = _busy_file(folder, name)
        self._fault_file = self._busy_file.with_suffix(".fault")
        self.record = ActivityRecord()
        self.findings = Findings()
        self._culprits: dict[HistoryId, Culprit] = {}
        self._suspicions = Counter[HistoryId]()
        self._checked_s = 0.0
        self._heartbeats = 0
        self._silent_s = 0.0
        self._stalls: dict[ThreadActivity, _Stall] = {}
        self._hung: list[ThreadActivity] = []
        self._load_s = 0.0  # how long the worker may be blocked until a run has finished in it
        self._oom_kills = [_count_oom_kills()]  # at the last two heartbeats

    def record_faults(self) -> None:
        """In a tool's own process, have a fatal signal record which thread has caused it."""
        if self._is_tool:
            with contextlib.suppress(OSError):
                faulthandler.enable(os.open(self._fault_file, os.O_WRONLY | os.O_CREAT, 0o600))
                os.register_at_fork(after_in_child=faulthandler.disable)

    def _faulting_thread(self) -> int | None:
        """Log where the last process got a fatal signal, and return that thread's id if known."""
        with contextlib.suppress(OSError):
            dump = self._fault_file.read_text(errors="replace")
            self._fault_file.unlink()
            if found := re.search(r"Current thread (0x[0-9a-f]+).*((?:\n  .*){0,3})", dump):
                log.warning("%s crashed at: %s", self._name, " ".join(found[2].split()))
                return int(found[1], 16)
        return None

    @property
    def next_check_s(self) -> float:
        """The time from which `is_hung` examines the worker again."""
        return self._checked_s + CHECK_S

    def is_hung(self, pid: int, now_s: float) -> bool:
        """Return whether a rollout blocks the worker beyond its time limit. Call it often."""
        if not self._hung and now_s - self._checked_s >= CHECK_S:
            # A longer gap means that the whole job was frozen, which is no rollout's time.
            self._check(pid, min(now_s - self._checked_s, 2 * CHECK_S))
            self._checked_s = now_s
        return bool(self._hung)

    def _check(self, pid: int, passed_s: float) -> None:
        heartbeats = self.record.fields[activity.HEARTBEATS]
        if heartbeats != self._heartbeats:
            self._heartbeats = heartbeats
            self._oom_kills = [self._oom_kills[-1], _count_oom_kills()]
            self._silent_s = 0.0
            self._stalls = {}
            return
        # Checks are more frequent than heartbeats, so one without a heartbeat is normal.
        if self._silent_s and thread_state(pid, pid)[0] in (b"T", b"t"):
            return
        self._silent_s += passed_s
        if self._silent_s < GRACE_S:
            return
        for stall in self._stalls.values():
            stall.lasted_s += passed_s
        self._stalls = {
            each: self._stalls.get(each) or _Stall(thread_state(pid, each.thread)[1])
            for each in self.record.read()
        }
        if self._stalls:
            with contextlib.suppress(OSError):
                self._busy_file.touch()
            self._judge(self._overdue(pid))
            if self._silent_s - passed_s < WARN_AFTER_S <= self._silent_s:
                log.warning(
                    "%s has been blocked for %.0f s, now by %s, and its other rollouts wait. Move "
                    "blocking work into a thread or a process, or set a time limit.",
                    self._name,
                    WARN_AFTER_S,
                    next(iter(self._stalls)).progress.history.rollout_id,
                )

    def _judge(self, overdue: list[ThreadActivity]) -> None:
        """Take these activities for hung, unless they may be a load that a restart would repeat."""
        if not overdue:
            return
        if self.record.fields[activity.HAS_FINISHED_RUN]:
            self._load_s = 0.0
        lasted_s = max(self._stalls[each].lasted_s for each in overdue)
        if lasted_s < self._load_s:
            if len(_runs_of(overdue)) == 1:
                self.record.fields[activity.OUT_OF_TIME] = overdue[0].progress.key
            return
        self._hung = overdue
        if not self._is_tool:  # A tool's callers are excused for only `RESTART_WITHIN_S` more.
            self._load_s = min(2 * lasted_s, MAX_LOAD_S)

    def _overdue(self, pid: int) -> list[ThreadActivity]:
        """Return the activities that may be what blocks the worker, if they are out of time."""
        stalls = self._stalls
        overdue = [each for each in stalls if stalls[each].lasted_s >= max(each.left_s, GRACE_S)]
        if not overdue:
            return []
        # If a thread holds the GIL, all others stand still through no fault of their own.
        spinning = {
            each
            for each, stall in stalls.items()
            if thread_state(pid, each.thread)[1] - stall.ticks
            > SPINNING_TICKS_PER_S * stall.lasted_s
        }
        if blockers := spinning or {each for each in stalls if each.is_on_loop}:
            return [each for each in overdue if each in blockers][:1]
        # One of these threads may be asleep with the GIL, and nothing shows which.
        is_certain = all(stalls[each].lasted_s >= (each.progress.limit_s or 0) for each in stalls)
        return overdue if is_certain and len(overdue) == len(stalls) else []

    def note_death(self, code: int) -> bool:
        """Draw the findings from a process's death, and return whether a rollout has caused it."""
        executing = self.record.read(self._faulting_thread())
        if self.record.fields[activity.HAS_FINISHED_RUN] and not self._hung:
            self._load_s = 0.0
        if self.record.fields[activity.HAS_GIVEN_UP]:
            self._hung = [each for each in executing if each.is_on_loop]
        if self.record.fields[activity.NEEDS_NEW_MEMORY]:
            self.findings = Findings(self._culprits, counted=frozenset())
        else:
            self.findings = self._after_hang() if self._hung else self._after_crash(executing, code)
        self.record = ActivityRecord()
        self._heartbeats = 0
        self._oom_kills = [_count_oom_kills()]
        self._silent_s = 0.0
        self._stalls = {}
        self._hung = []
        return self.findings.counted == frozenset()

    def _after_hang(self) -> Findings:
        suspects = _runs_of(self._hung)
        if len(suspects) > 1:
            return self._suspect(suspects)
        progress = suspects[0]
        if progress.error is not None:
            log.warning(
                "Only a restart of %s can stop the code of %s. %s",
                self._name,
                progress.history.rollout_id,
                progress.error.message,
            )
            return self._convict(progress, progress.error)
        log.warning(
            "%s has exceeded its time limit, and only a restart of %s can stop its code. If "
            "that code loads something on first use, load it when its module is imported instead.",
            progress.history.rollout_id,
            self._name,
        )
        return self._convict(progress, RunError(TIMEOUT, describe_timeout(progress.limit_s)))

    def _after_crash(self, executing: Sequence[ThreadActivity], code: int) -> Findings:
        live = [each for each in _runs_of(executing) if not each.is_over]
        is_own = code != -signal.SIGKILL or self.record.fields[activity.HAS_KILLED_ITSELF]
        if not is_own and _count_oom_kills() == self._oom_kills[0]:
            return Findings(
                self._culprits, counted=frozenset(each.history for each in live) or None
            )
        # What a run leaves behind can kill the worker before the run's result is sent.
        suspects = live or _runs_of(executing)
        if not suspects:
            return Findings(self._culprits)
        if len(suspects) > 1:
            return self._suspect(suspects)
        cause = "" if is_own else " for lack of memory"
        process = self._name if self._is_tool else "its worker"
        error = RunError(
            CRASH, f"The rollout crashed {process}, which {describe_exit(code)}{cause}."
        )
        # A tool holds no trials, but its callers send their calls again.
        is_repeat = self._is_tool and suspects[0].history in self._suspicions
        if is_repeat or self.record.fields[activity.IS_TRYING]:
            return self._convict(suspects[0], error)
        # Rollouts that were only waiting may have held the memory.
        return self._suspect(suspects, error if is_own else None)

    def _suspect(self, suspects: list[RunProgress], error: RunError | None = None) -> Findings:
        likeliest = suspects[0].history
        self._suspicions[likeliest] += 1
        counted = [likeliest] if self._suspicions[likeliest] > FREE_SUSPICIONS else []
        return Findings(self._culprits, tuple(suspects), error, frozenset(counted))

    def _convict(self, progress: RunProgress, error: RunError) -> Findings:
        self._suspicions.pop(progress.history, None)
        self._culprits[progress.history] = Culprit(progress, error)
        if len(self._culprits) > MAX_CULPRITS:
            del self._culprits[next(iter(self._culprits))]
        return Findings(self._culprits, counted=frozenset())


def _runs_of(activities: Sequence[ThreadActivity]) -> list[RunProgress]:
    """Return each run once, with the progress of its first activity."""
    runs: dict[HistoryId, RunProgress] = {}
    for each in activities:
        runs.setdefault(each.progress.history, each.progress)
    return list(runs.values())


def _busy_file(folder: Path, server: str) -> Path:
    return folder / f"{hashlib.sha256(server.encode()).hexdigest()[:16]}.busy"


def _count_oom_kills() -> int:
    """Return how many processes the kernel has killed for lack of memory, or 0 if it is unknown."""
    try:
        words = Path("/proc/vmstat").read_bytes().split()
        return int(words[words.index(b"oom_kill") + 1])
    except (OSError, ValueError):
        return 0
