"""One run of a program, and the save point that snapshots hold of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.program.saved import SavedProgram, SavePoint
from quiesce.participants.gym.servers.program.talk import Talk
from quiesce.participants.gym.servers.runs.known import Run, SavedRun
from quiesce.participants.replay.journal import Beginning, Journal, Record
from quiesce.participants.sandbox.port import State

log = logger("quiesce.gym.program")

_NOTHING = Record(Beginning("", 0, 0))  # a program has its own clock and randomness


class ProgramRun(Run):
    """saved: a copy that is replaced and never changed, so that a save need not stop the program
    (P1). newest: the last state that its sandbox gave, saved or not. copying: takes its next
    save point."""

    journal: Talk

    def __init__(
        self, request: wire.RunRequest, saved: SavedRun | None, stir: Callable[[str], None]
    ) -> None:
        record = _NOTHING if saved is None else saved.record()
        super().__init__(request, Talk(record), stir)
        self.newest: State | None = None
        self.copying: asyncio.Task[None] | None = None
        self._warned = set[str]()
        self._stand(record, saved.point if isinstance(saved, SavedProgram) else None)

    def standing(self) -> SavedRun:
        return self.saved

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
            self._stand(evolve(record, entries=entries), point)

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
