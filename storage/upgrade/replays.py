"""What a replay must do differently for the journal of an earlier release.

Unlike the other conversions, these work on decoded journals, because a stored reply may quote
replies in other records.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from typing import Any

from attrs import define, evolve

from quiesce.storage.journal.journal import (
    STEP,
    Beginning,
    Entry,
    Reads,
    Record,
    ReplayMismatch,
    as_unused,
)
from quiesce.storage.journal.program_journal import SHELL
from quiesce.storage.journal.saved_calls import UNTRAINED_CALL
from quiesce.storage.journal.unrecorded import Unrecorded
from quiesce.storage.journal.values import without_pickle
from quiesce.util.reply import Reply

DELAYED = "DelayedByOutage"  # the failure of a call that its loop abandoned during its retries
_FUTURE_STEP = "concurrent.futures.Future"  # had the digest of a result that the loop awaited
_EPISODE_STEP = "episode.event"  # under which release 0.2.0 recorded all that an episode did
# Matches the last output frames of a command that left processes running. The save points of
# the first builds did not wait for such processes to end.
_LEFT = re.compile(rb"p \d+\n([^\n]{1,200})[^\n]*?x \d+\n-?\d+\Z")


def task_as_begun(task: Any, recorded: str) -> Any:
    """Return the task, or its plain form if a rollout of 0.4.0 or earlier has begun with that."""
    return plain if recorded and recorded == json.dumps(plain := without_pickle(task)) else task


def with_episode_calls(record: Record, actions: tuple[Unrecorded, ...]) -> Record:
    """Convert the journal of an episode that release 0.2.0 saved. Return any other as it is.

    Args:
        actions: What every episode does outside its journal.
    """
    if record.unrecorded or not any(map(_is_episode_step, record.entries)):
        return record
    return evolve(record, entries=tuple(map(_as_call, record.entries)), unrecorded=actions)


def without_futures(record: Record) -> Record:
    """Return the journal with the results of awaited futures unused, since no run checks those."""
    if all(entry.route != _FUTURE_STEP for entry in record.entries):
        return record
    entries = (as_unused(it) if it.route == _FUTURE_STEP else it for it in record.entries)
    return evolve(record, entries=tuple(entries))


def _is_episode_step(entry: Entry) -> bool:
    return entry.route == _EPISODE_STEP and entry.server == STEP


def _as_call(entry: Entry) -> Entry:
    if not _is_episode_step(entry):
        return entry
    event = json.loads(entry.outcome.body) if isinstance(entry.outcome, Reply) else {}
    if "reply" in event:
        return evolve(entry, route=UNTRAINED_CALL, digest=event["digest"])
    return as_unused(entry)


def check_no_process_was_left(entries: Iterable[Entry]) -> None:
    """Raise ReplayMismatch if a saved command left background processes running."""
    for entry in entries:
        printed = entry.outcome if entry.server == SHELL else None
        if isinstance(printed, Reply) and (left := _LEFT.search(printed.body[-4096:])):
            names = left[1].decode(errors="replace")
            raise ReplayMismatch(
                f"a restore would lose processes that the program left running ({names})"
            )


@define(init=False)
class SteppedClock:
    """Repeats the clock of releases up to 0.3.0: a microsecond for each read, and saved jumps."""

    at_us: int
    wall_us: int
    reads: int
    _jumps: dict[int, tuple[int, int]]

    def __init__(self, beginning: Beginning, saved: Reads) -> None:
        self.at_us = beginning.at_us
        self.wall_us = beginning.wall_us
        self.reads = 0
        self._jumps = {number: (at_us, wall_us) for number, at_us, wall_us in saved.ticks}

    def set(self, at_us: int, wall_us: int) -> None:
        self.at_us = max(at_us, self.at_us)
        self.wall_us = wall_us

    def read(self) -> SteppedClock:
        self.reads += 1
        self.set(self.at_us + 1, self.wall_us + 1)
        if self.reads in self._jumps:
            self.set(*self._jumps[self.reads])
        return self
