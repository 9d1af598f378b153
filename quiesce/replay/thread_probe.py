"""Finds out from outside a thread whether it waits for another one."""

from __future__ import annotations

import sys
import threading
from pathlib import Path
from time import clock_gettime_ns, monotonic_ns  # the real ones: patches leave this package alone
from types import FrameType
from typing import Literal

from attrs import define, field

ThreadState = Literal["working", "sleeping", "polling", "locked"]
# A thread that waits for the GIL uses some CPU time in every switch interval.
QUIET_SWITCH_INTERVALS = 4
MAX_POLLING_CPU_SHARE = 0.1
_IO_MODULES = ("selectors", "socket", "ssl", "subprocess", f"{__package__}.patches.sockets")


@define(eq=False)
class ThreadProbe:
    """Observes the thread that has created it, through its CPU clock and Linux's `/proc`."""

    _native_id: int = field(factory=threading.get_native_id)
    _cpu_ns: int = -1
    _checked_ns: int = 0
    _state: ThreadState = "working"

    @property
    def _clock(self) -> int:
        # This is Linux's id for its CPU clock. `pthread_getcpuclockid` may crash on a dead thread.
        return ~self._native_id << 3 | 6

    def _read_channel(self) -> bytes:
        return Path(f"/proc/self/task/{self._native_id}/wchan").read_bytes()

    def state(self, frame: FrameType) -> ThreadState:
        """Return what the thread has done since the last query. I/O and the unknown are work.

        A thread polls if it was asleep at both, and has woken in between without doing much.
        """
        if waiting_frame(frame).f_globals is vars(threading):
            return "locked"
        try:
            return self._observe() if is_locked(frame) else "working"
        except OSError:
            return "working"

    def _observe(self) -> ThreadState:
        clock = self._clock
        used_ns = clock_gettime_ns(clock) - self._cpu_ns
        passed_ns = monotonic_ns() - self._checked_ns
        if not used_ns and self._state != "working":
            return self._state
        if passed_ns < QUIET_SWITCH_INTERVALS * sys.getswitchinterval() * 1e9:
            return "polling" if self._state == "polling" else "working"
        self._cpu_ns += used_ns
        self._checked_ns += passed_ns
        is_quiet = used_ns < MAX_POLLING_CPU_SHARE * passed_ns
        channel = self._read_channel() if is_quiet else b""
        if b"nanosleep" in channel:
            self._state = "polling" if self._state in ("sleeping", "polling") else "sleeping"
        elif b"futex" in channel and not used_ns and clock_gettime_ns(clock) == self._cpu_ns:
            self._state = "locked"
        elif not (is_quiet and used_ns and self._state == "polling"):  # It may be amid a poll.
            self._state = "working"
        return self._state


def waiting_frame(frame: FrameType) -> FrameType:
    """Return the frame that would be innermost if no wait or sleep were patched."""
    while frame.f_back and _is_patched_wait(frame):
        frame = frame.f_back
    return frame


def is_sleep(frame: FrameType) -> bool:
    """Return whether this is the frame of the patched `time.sleep`."""
    module = str(frame.f_globals.get("__name__"))
    return frame.f_code.co_name == "sleep" and module.startswith("quiesce.")


def _is_patched_wait(frame: FrameType) -> bool:
    return is_sleep(frame) or frame.f_globals.get("__name__") == f"{__package__}.patches.waits"


def is_locked(frame: FrameType) -> bool:
    """Return whether a thread that is known to be idle in this frame may wait for another."""
    return waiting_frame(frame).f_globals.get("__name__") not in _IO_MODULES
