"""The tail of a row log: what a job has logged since its last snapshot (F14).

Every line is written before anyone acts on it. So each prefix of the tail is a state that the job
has passed through, and a restore may stop anywhere.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec

from quiesce.participants.data_plane.log_lines import (
    LEDGER,
    SENT,
    SHARED_STATE,
    LineHead,
    head_of,
    json_line,
    parse_line,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, owner_of
from quiesce.storage.journal.journal import SHARED
from quiesce.storage.parts.shared_log import (
    SEGMENT_BYTES,
    LogPosition,
    LogSegment,
    Place,
    lines_after,
)
from quiesce.util.jsontext import loads

END_FACT = "log_end"  # Every job saves it, to count the turns that a crash loses.


class LedgerChange(msgspec.Struct, frozen=True):
    """How the controller's state differs from that of the previous change.

    Attributes:
        number: Changes count from 1. The state that a snapshot saves is one of them.
        trained_step: The last step whose rows the controller has released.
        published: The number of the change that the newest published snapshot has.
        records: The difference as JSON, which only the controller parses.
    """

    number: int
    incarnation: int
    trained_step: int
    published: int
    records: msgspec.Raw

    def line(self) -> bytes:
        return json_line(LEDGER, "", msgspec.json.encode(self))


class TailStart(msgspec.Struct, frozen=True):
    """What a snapshot has of the log: the lines up to `position`, and this ledger change.

    Attributes:
        shared_sessions: The rollouts through whose sessions it has a tool's shared state.
    """

    position: LogPosition
    change: int
    shared_sessions: tuple[str, ...] = ()


class LiveTail:
    """Follows the end of a running job's log, and retains the segments that its tail is in.

    Attributes:
        cut_change: The number of the ledger change that the save in progress has.
        is_saved: Whether the last save has succeeded.
        has_rows: Whether a server has logged something since the last cut.
        needs_snapshot: Set once the tail is so large that a snapshot should free its space, or
            while it may not continue the newest snapshot.
    """

    def __init__(self) -> None:
        self.cut_change = 0
        self.is_saved = True
        self.has_rows = False
        self.needs_snapshot = asyncio.Event()
        self._room_bytes = SEGMENT_BYTES
        self._segments: list[LogSegment] = []
        self._segments_before_cut = 0

    @property
    def is_needless(self) -> bool:
        """Whether the newest snapshot has all of the job's work, so that a stop may delete it."""
        return self.is_saved and not self.has_rows

    def note_line(self, head: LineHead, place: Place) -> None:
        self.has_rows |= head.partition != LEDGER
        if place.segment not in self._segments[-1:]:
            self._segments.append(place.segment)
        self._room_bytes -= place.size_bytes
        if self._room_bytes < 0:
            self.needs_snapshot.set()

    def cut(self, end: LogPosition, live_bytes: int, shared_keys: Iterable[str]) -> TailStart:
        """Return where the tail of a snapshot that is cut now begins."""
        self._room_bytes = max(SEGMENT_BYTES, live_bytes)
        self.needs_snapshot.clear()
        self.has_rows = False
        self.is_saved = False  # A save that is cancelled reports no outcome.
        self._segments_before_cut = max(0, len(self._segments) - 1)
        return TailStart(end, self.cut_change, tuple(sorted(set(map(_rollout_of, shared_keys)))))

    def release_before_cut(self) -> None:
        """Let earlier segments be deleted, now that the snapshot of the last cut is published."""
        del self._segments[: self._segments_before_cut]
        self._segments_before_cut = 0


class SavedTail:
    """The part of a killed job's log that continues a snapshot. It blocks, and raises OSError.

    It ends before the first change that belongs to a later checkpoint. It is empty if the job has
    since published another snapshot or restored one, because somebody then went back on purpose.
    Only the snapshot has shared state, so a rollout's lines end where it first uses that (F14.12).
    A rollout whose saved session holds that state must finish again, because a restore imports
    only the sessions of unfinished rollouts.

    Attributes:
        changes: The `records` of the ledger's changes since the snapshot, in order.
        shared_state_users: The rollouts of both kinds. The tail has no training row of theirs.
    """

    def __init__(
        self,
        folder: Path,
        start: TailStart,
        incarnation: int,
        checkpoint_step: int | None,
        root_key: bytes | None,
    ) -> None:
        self._read = partial(lines_after, folder, start.position, root_key)
        self._count = 0
        self.changes: list[Any] = []
        self._shared_sessions = frozenset(start.shared_sessions)
        self.shared_state_users = set(start.shared_sessions)
        has_ended = False
        for _, content in self._read():
            head = head_of(content)
            if head.partition == SHARED_STATE and not has_ended:
                has_ended = not head.summary.key
                self.shared_state_users.add(head.summary.key)
            change = _change_in(content) if head.partition == LEDGER else None
            if change and (change.published > start.change or change.incarnation > incarnation):
                self._count = 0
                self.changes = []
                self.shared_state_users = set()
                return
            # The snapshot has the earlier changes, and a line may have been written twice.
            if change is not None and change.number > start.change + len(self.changes):
                has_ended |= change.number != start.change + len(self.changes) + 1
                has_ended |= checkpoint_step is not None and change.trained_step > checkpoint_step
                if not has_ended:
                    self.changes.append(loads(bytes(change.records)))
            self._count += not has_ended

    def lines(self) -> Iterator[tuple[str, bytes]]:
        """Yield the id and content of each line of a row or a journal, in order."""
        ended = set[str]()
        for line_id, content in islice(self._read(), self._count):
            head = head_of(content)
            name = _rollout_of(head.summary.key)
            is_undone = head.partition == TRAIN and name in self._shared_sessions
            if head.partition == SHARED_STATE:
                ended.add(head.summary.key)
            elif head.partition != LEDGER and name not in ended and not is_undone:
                yield line_id, content


def calls_after(folder: Path, position: LogPosition) -> tuple[dict[str, int], dict[str, str]]:
    """Return what the log has of later model calls, as far as it can be read.

    Returns:
        The tokens of each turn, and the last tag that counts each history's sent calls, by key.
    """
    turns = {}
    sent = {}
    with contextlib.suppress(OSError, ValueError):
        for _, content in lines_after(folder, position, None):  # A count needs no signature.
            head = head_of(content)
            if head.partition == CAPTURE and f"/{SHARED}" not in head.summary.key:
                turns[head.summary.key] = head.summary.tokens
            elif head.summary.tag.startswith(f'{{"{SENT}":'):
                sent[head.summary.key] = head.summary.tag
    return turns, sent


def _change_in(content: bytes) -> LedgerChange:
    return msgspec.json.decode(parse_line(content).row, type=LedgerChange)


def _rollout_of(key: str) -> str:
    """Return the rollout of any line. Its key is that rollout's id, or begins with a run's."""
    return owner_of(f"{key.partition('/')[0]}/line")
