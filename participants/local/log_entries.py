"""The entries of the write-ahead log, each leading from one consistent cut to the next (E16)."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from attrs import evolve, field, frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Fence, LogAccess
from quiesce.participants.local import log_files
from quiesce.participants.local.catch_up import Schedule, group_of
from quiesce.participants.local.history import History

log = logger("quiesce.local")


@frozen
class Entry:
    """The changes since the previous entry, which apply in the order of these attributes.

    Attributes:
        forgotten: Groups to remove from the schedule.
        dropped: Rollouts to remove from the histories and the schedule.
        replaced: Complete histories, which replace any earlier ones.
        continued: Additions to existing histories.
        unfinished: Rollouts that are being played.
        finished: Rollouts that have ended, in order.
        schedule: The complete schedule. It is long, so most entries only amend it.
    """

    forgotten: list[str] = field(factory=list)
    dropped: list[str] = field(factory=list)
    replaced: list[History] = field(factory=list)
    continued: list[History] = field(factory=list)
    unfinished: list[str] = field(factory=list)
    finished: list[str] = field(factory=list)
    schedule: Schedule | None = None


@frozen
class Cut:
    """Everything that a snapshot taken at one position of the log would contain."""

    histories: list[History]
    schedule: Schedule
    position: bytes


def replay(access: LogAccess, start: Cut, since: Fence | None) -> list[Cut]:
    """Return the last cut of each trainer checkpoint in the log, beginning with that of `start`.

    A checkpoint drops the rollouts that it contains, so a trainer that resumes from an earlier
    one needs an earlier cut (E18). Nothing is unpickled here.
    """
    cuts, state, position = [], _State(start), start.position
    decode = msgspec.msgpack.Decoder(Entry).decode
    try:
        for payload, after in log_files.read(access, position, since):
            entry = decode(payload)
            if entry.schedule and entry.schedule.saved_step != state.schedule.saved_step:
                cuts.append(state.cut(position))
            state.apply(entry)
            position = after
    except (OSError, msgspec.DecodeError) as error:
        log.warning("Could not read all of the write-ahead log (%s). Some turns run again.", error)
    return [*cuts, state.cut(position)]


class _State:
    """The histories and schedule that result from applying log entries to a cut."""

    def __init__(self, start: Cut) -> None:
        self._histories = {history.name: history for history in start.histories}
        self._set(start.schedule)

    def _set(self, schedule: Schedule) -> None:
        """Replace the record of consumed, finished and unfinished rollouts with `schedule`."""
        self.schedule, self._consumed = schedule, dict(schedule.consumed)
        self._finished = dict.fromkeys(schedule.finished)
        self._unfinished = set(schedule.unfinished)

    def apply(self, entry: Entry) -> None:
        """Update the histories and the schedule with one log entry."""
        for group in entry.forgotten:
            self._consumed.pop(group, None)
        self._drop(entry.dropped)
        self._histories.update((history.name, history) for history in entry.replaced)
        for gained in entry.continued:
            self._histories[gained.name] = self._histories[gained.name].followed_by(gained)
        self._unfinished.update(entry.unfinished)
        self._finished.update(dict.fromkeys(entry.finished))
        if entry.schedule is not None:
            self._set(entry.schedule)

    def _drop(self, names: Iterable[str]) -> None:
        """Remove these rollouts from the histories and the schedule."""
        for name in names:
            self._histories.pop(name, None)
            self._finished.pop(name, None)
            self._unfinished.discard(name)

    def cut(self, position: bytes) -> Cut:
        """Return what a snapshot taken now, at this log position, would contain."""
        waiting = sorted(self._unfinished - self._finished.keys())
        schedule = evolve(
            self.schedule,
            consumed=dict(self._consumed),
            finished=tuple(self._finished),
            unfinished=tuple(name for name in waiting if group_of(name) not in self._consumed),
        )
        return Cut(list(self._histories.values()), schedule, position)
