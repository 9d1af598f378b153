"""What a worker and its supervisor tell each other about the rollouts that execute.

The worker writes to shared memory, which the supervisor can read while the worker hangs and after
it has died. The next worker inherits the supervisor's findings when it is forked.
"""

from __future__ import annotations

import contextlib
import mmap
import struct
from collections.abc import Mapping
from typing import NamedTuple

import msgspec
from attrs import field, frozen
from msgspec.structs import replace

from quiesce.participants.gym.protocol.ends import RunError

SLOTS = 5000  # one for each thread that executes an agent's code
SLOT_BYTES = 1 << 15  # Only the pages that are written take memory.
LOOP_SLOT = 0
_LEFT = struct.Struct("d")
_HEAD = struct.Struct("ddqq")  # seconds left, start time, thread id, size of the progress
_EMPTY = bytes(_HEAD.size)

# The indexes of `ActivityRecord.fields`.
HEARTBEATS = 0  # grows while the event loop runs
LAST_SLOT = 1  # the highest slot that was ever used
IS_TRYING = 2  # whether suspects are running apart from the other rollouts
HAS_KILLED_ITSELF = 3  # whether code in the worker has sent it SIGKILL
HAS_GIVEN_UP = 4  # whether the worker has exited to end the run in `LOOP_SLOT`
NEEDS_NEW_MEMORY = 5  # whether it has exited so that a group can start over
HAS_FINISHED_RUN = 6  # whether an agent has returned a result in this worker
OUT_OF_TIME = 7  # the `key` of the last run that the supervisor has let block beyond its limit


class HistoryId(NamedTuple):
    """Stays the same when a rollout is recovered, and changes when it starts over."""

    rollout_id: str
    incarnation: int
    lineage: int


class RunProgress(msgspec.Struct, frozen=True):
    """How far a run has come.

    Attributes:
        rows: The keys of its captured turns, or None if a slot is too small for them.
        began_s: When it began, on the host's monotonic clock.
        is_over: Whether it has ended, so that only what it left behind can execute.
        error: How it ends, if the worker has given up on it for another reason than its time.
    """

    history: HistoryId
    turns: int
    rows: tuple[str, ...] | None
    began_s: float
    limit_s: float | None
    is_over: bool
    error: RunError | None = None

    @property
    def key(self) -> int:
        """A number that tells the runs of one worker apart."""
        return int(self.began_s * 1e9)

    def encoded(self) -> bytes:
        data = msgspec.msgpack.encode(self)
        return data if _HEAD.size + len(data) <= SLOT_BYTES else replace(self, rows=None).encoded()


@frozen
class ThreadActivity:
    """A run's code that executes in one thread, with the seconds that its time limit has left."""

    progress: RunProgress
    left_s: float
    since_s: float
    thread: int
    is_on_loop: bool


@frozen
class Culprit:
    """A rollout that has hung or killed a worker, and the error with which it ends."""

    progress: RunProgress
    error: RunError


@frozen
class Findings:
    """What a worker learns from the deaths of its predecessors.

    Attributes:
        suspects: The runs to try apart, the likeliest first.
        error_if_resampled: The error of the only suspect, if it cannot get the same replies again.
        counted: The histories whose recovery counts towards the limit of L9, or None for all.
    """

    culprits: Mapping[HistoryId, Culprit] = field(factory=dict)
    suspects: tuple[RunProgress, ...] = ()
    error_if_resampled: RunError | None = None
    counted: frozenset[HistoryId] | None = None


class ActivityRecord:
    """The memory that one worker process shares with the supervisor that forks it.

    Attributes:
        idents: Python's id of the thread that last took each slot.
    """

    def __init__(self) -> None:
        self._slots = mmap.mmap(-1, SLOTS * SLOT_BYTES)
        self.fields = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("q")
        self.idents = memoryview(mmap.mmap(-1, SLOTS * 8)).cast("Q")

    def write(self, slot: int, progress: bytes, left_s: float, since_s: float, thread: int) -> None:
        data = _HEAD.pack(left_s, since_s, thread, len(progress)) + progress
        start = slot * SLOT_BYTES
        self._slots[start : start + len(data)] = data

    def set_time_left(self, slot: int, left_s: float) -> None:
        start = slot * SLOT_BYTES
        self._slots[start : start + _LEFT.size] = _LEFT.pack(left_s)

    def clear(self, slot: int) -> None:
        start = slot * SLOT_BYTES
        self._slots[start : start + _HEAD.size] = _EMPTY

    def read(self, ident: int | None = None) -> list[ThreadActivity]:
        """Return what executes now in this thread, or in all, beginning with what started last."""
        found = []
        for slot in range(min(self.fields[LAST_SLOT] + 1, SLOTS)):
            if ident not in (None, self.idents[slot]):
                continue
            left_s, since_s, thread, size = _HEAD.unpack_from(self._slots, slot * SLOT_BYTES)
            start = slot * SLOT_BYTES + _HEAD.size
            with contextlib.suppress(msgspec.DecodeError, ValueError):  # It is empty, or changing.
                data = self._slots[start : start + size]
                progress = msgspec.msgpack.decode(data, type=RunProgress)
                found.append(ThreadActivity(progress, left_s, since_s, thread, slot == LOOP_SLOT))
        return sorted(found, key=lambda activity: -activity.since_s)


def thread_state(pid: int, thread: int) -> tuple[bytes, int]:
    """Return the letter of a thread's state, and its CPU time in hundredths of a second.

    Both are empty if the thread has ended, or the system is not Linux.
    """
    try:
        with open(f"/proc/{pid}/task/{thread}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
        return fields[0], int(fields[11]) + int(fields[12])
    except (OSError, IndexError):
        return b"", 0
