"""One run of a program, and the save point that snapshots hold of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.program.saved import SavedProgram, SavePoint
from quiesce.participants.gym.servers.program.stopwatch import RETRYING, Stopwatch
from quiesce.participants.gym.servers.program.talk import Talk
from quiesce.participants.gym.servers.runs.known import RETRY, Run, SavedRun
from quiesce.participants.replay.journal import Beginning, Journal, Record
from quiesce.participants.sandbox.port import State

log = logger("quiesce.gym.program")

_NOTHING = Record(Beginning("", 0, 0))  # a program has its own clock and randomness


class ProgramRun(Run):
    """saved: a copy that is replaced and never changed, so that a save need not stop the program
    (P1). newest: the last state that its sandbox gave, saved or not. copying: takes its next
    save point. restored: the journal that it was continued with, which stays if it falls back."""

    journal: Talk

    def __init__(
        self, request: wire.RunRequest, saved: SavedRun | None, stir: Callable[[str], None]
    ) -> None:
        record = _NOTHING if saved is None else saved.record()
        super().__init__(request, Talk(record), stir)
        self.restored, self.stopwatch = self.journal, Stopwatch()
        self.newest: State | None = None
        self.copying: asyncio.Task[None] | None = None
        self._warned = set[str]()
        self._stand(record, saved.point if isinstance(saved, SavedProgram) else None)

    def standing(self) -> SavedRun:
        return self.saved

    def move(self, number: int, place: str) -> None:
        super().move(number, place)
        self.stopwatch.set(RETRYING, stopped=RETRY in self.under_way.values())

    def leave(self, number: int) -> None:
        super().leave(number)
        self.stopwatch.set(RETRYING, stopped=RETRY in self.under_way.values())

    async def until_copied(self) -> None:
        while self.copying is not None and not self.copying.done():
            await asyncio.wait([self.copying])

    def reach(self, point: SavePoint) -> None:
        """The program has not moved since this point."""
        self._stand(self.journal.record(), point)

    def answered(self, number: int) -> None:
        """A good reply to an open call is saved too. After an error, a restore asks again."""
        point, entry = self.saved.point, self.journal.entry(number)
        if point is not None and number in point.open_calls and entry.committed:
            record = self.saved.record()
            entries = (*record.entries[: number - 1], entry, *record.entries[number:])
            point = evolve(point, active_s=self.stopwatch.active_s)
            self._stand(evolve(record, entries=entries), point)

    def fall_back(self, fallback: SavePoint) -> None:
        """Give up the save point for one of its fallbacks, and the turns between them (P18)."""
        assert self.saved.point is not None
        point, record = evolve(fallback, contents=self.saved.point.contents), self.saved.record()
        entries = tuple(
            evolve(entry, outcome=None)
            if entry.number in point.open_calls and not entry.committed
            else entry
            for entry in record.entries[: point.entries]
        )
        record = evolve(record, entries=entries)
        # Call ids are used again, which the policy server allows in a recovery.
        whole, self.journal, self.recovering = self.journal, Talk(record), True
        self.journal.note_going_back(whole)
        self._stand(record, point)

    def _stand(self, record: Record, point: SavePoint | None) -> None:
        self.saved = SavedProgram(
            self.rollout_id, self.run, self.lineage, self.task_digest, Journal(record), point
        )
        self._stir()

    @property
    def unsaved_turns(self) -> int:
        """Those that a restore would make again."""
        return len(self.journal.committed()) - len(self.saved.journal.committed())

    def warn(self, topic: str, message: str) -> bool:
        """Once for each topic. Returns whether this was the first time."""
        if first := topic not in self._warned:
            self._warned.add(topic)
            log.warning("%s: %s", self.rollout_id, message)
        return first
