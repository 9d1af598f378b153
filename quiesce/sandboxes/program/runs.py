"""One run of a program, and its last save point, which is what snapshots contain."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from attrs import evolve

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import SavedRun
from quiesce.replay.work_time import HoldTimes, WorkClock
from quiesce.sandboxes.backends.port import Exit, State
from quiesce.sandboxes.program.run_log import RunLog
from quiesce.sandboxes.program.saved import SavedProgram, SavePoint
from quiesce.servers.runs.rollout_states import ServerRun
from quiesce.storage.journal.journal import Journal, Record, new_record
from quiesce.storage.journal.program_journal import ProgramJournal
from quiesce.storage.journal.resume import ResumePlan
from quiesce.util.logs import logger

log = logger("quiesce.gym.program")


class ProgramRun(ServerRun):
    """One run of a rollout whose agent is a program.

    Attributes:
        saved: The run as of its last save point. It is replaced but never mutated, so that a save
            need not stop the program.
        newest: The last state that the sandbox returned, whether or not it became a save point.
        copying: The task that takes the next save point.
        restored: The journal that the run was restored with. Falling back does not change it.
        exit: How the program ended, once its reward is being computed.
    """

    journal: ProgramJournal
    saved: SavedProgram

    def __init__(
        self,
        request: wire.RunRequest,
        plan: ResumePlan,
        saved: SavedRun | None,
        mark_dirty: Callable[[str], None],
        holds: HoldTimes,
        *,
        run_log: RunLog | None = None,
    ) -> None:
        record = plan.journal or new_record("program")
        self.clock = WorkClock(holds, 0.0)
        super().__init__(request, plan, self._timed_journal(record), mark_dirty)
        self.restored = self.journal
        self.newest: State | None = None
        self.copying: asyncio.Task[None] | None = None
        self._warned = set[str]()
        self.sandbox_deaths = saved.sandbox_deaths if isinstance(saved, SavedProgram) else 0
        self.died_at_turn = saved.died_at_turn if isinstance(saved, SavedProgram) else 0
        self.exit: Exit | None = None
        self._log: RunLog | None = None  # Whatever the run begins with is already stored.
        self._set_saved(record, saved.point if isinstance(saved, SavedProgram) else None)
        self._log = run_log

    def _timed_journal(self, record: Record) -> ProgramJournal:
        """Return a journal that dates its calls by the program's active time."""
        return ProgramJournal(record, self.clock.peek_s)

    def state_to_save(self) -> SavedRun:
        """Return what a snapshot saves, which is the run as of its last save point."""
        return self.saved

    @property
    def is_copying(self) -> bool:
        return self.copying is not None and not self.copying.done()

    async def until_copied(self) -> None:
        """Wait until no copy of the sandbox's files is in progress."""
        while self.copying is not None and not self.copying.done():
            await asyncio.wait([self.copying])

    def set_save_point(self, point: SavePoint) -> None:
        """Make `point` the save point. The journal must not have changed since it was taken."""
        self._set_saved(self.journal.record(), point)

    def save_reply(self, number: int) -> None:
        """Add the reply of model call `number` to the save point that was taken during the call.

        An error is not added, so a restored program sends that call again.
        """
        point, entry = self.saved.point, self.journal.entry(number)
        if (
            point is not None
            and number in point.open_calls
            and (entry.committed or entry.other_model)
        ):
            record = self.saved.record()
            entries = (*record.entries[: number - 1], entry, *record.entries[number:])
            point = evolve(point, active_s=self.clock.peek_s())
            marks = tuple(
                mark
                for mark in self.journal.resumptions
                if mark.kind == wire.REGENERATED or mark in record.resumptions
            )
            self._set_saved(evolve(record, entries=entries, resumptions=marks), point)

    def fall_back(self, fallback: SavePoint) -> None:
        """Go back to an earlier save point, and drop the turns after it."""
        assert self.saved.point is not None
        point, record = evolve(fallback, contents=self.saved.point.contents), self.saved.record()
        entries = tuple(
            evolve(entry, outcome=None)
            if entry.number in point.open_calls
            and not (entry.committed or entry.supplied or entry.other_model)
            else entry
            for entry in record.entries[: point.entries]
        )
        record = evolve(record, entries=entries)
        # Call ids will be reused, which the policy server allows in a recovery.
        self.plan = evolve(self.plan, sessions="rebuild_on_demand")
        previous, self.journal = self.journal, self._timed_journal(record)
        self.journal.note_going_back(previous)
        self._set_saved(record, point)

    async def suspend_for_new_sandbox(self, why: str) -> None:
        """End this run, so that the trainer starts the next one from its save point."""
        self.sandbox_deaths += 1
        self.died_at_turn = 0 if self.unsaved_turns else len(self.journal.committed())
        self.saved = evolve(
            self.saved, sandbox_deaths=self.sandbox_deaths, died_at_turn=self.died_at_turn
        )
        log.warning("The sandbox of %s died, and is restored: %s", self.rollout_id, why)
        await self.suspend(wire.SERVER_LOST, f"Its sandbox died: {why}")

    def _set_saved(self, record: Record, point: SavePoint | None) -> None:
        """Replace what snapshots and the log contain of this run."""
        self.saved = SavedProgram(
            self.rollout_id, self.run, self.lineage, self.task_digest, Journal(record), point,
            self.sandbox_deaths, self.died_at_turn,
        )  # fmt: skip
        self._mark_dirty()
        if self._log is not None:
            self._log.write_soon(self.saved)

    async def until_logged(self) -> None:
        if self._log is not None:
            await self._log.until_written()

    @property
    def unsaved_turns(self) -> int:
        """The number of turns that a restore would repeat."""
        return len(self.journal.committed()) - len(self.saved.journal.committed())

    def warn(self, topic: str, message: str) -> bool:
        """Log a warning once per topic, and return whether it was logged."""
        if first := topic not in self._warned:
            self._warned.add(topic)
            log.warning("%s: %s", self.rollout_id, message)
        return first
