"""Tracks what failures and pauses cost a job, and carries the totals across trainer restarts."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from attrs import field, frozen, validators

from quiesce.fsm.ports.outcome import Aborted, NotPaused, Paused, Restored, Saved, Unresolved
from quiesce.fsm.ports.participant import Outcome, Participant
from quiesce.fsm.running.trace import Trace
from quiesce.monitoring.forecast import Forecast
from quiesce.monitoring.status import STATUS_BYTES
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.costs import CostRecord, Costs
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.reported import RESTORE, Waiting
from quiesce.storage.disk import durable
from quiesce.util import strict
from quiesce.util.logs import logger

if TYPE_CHECKING:
    from quiesce.participants.local.participant import LocalRollouts

log = logger("quiesce")

NOTE, LOCAL_NOTE = "progress", "local_progress"  # keys in status.json
MIN_INTERVAL_S, MAX_INTERVAL_S = 2.0, 60.0
SHARE = 0.01  # the share of time that scanning a large data plane for progress may take


@frozen
class LocalProgress:
    """The number of recorded calls of local rollouts that `snapshot` does not contain."""

    snapshot: str | None = None
    unsaved_calls: int = field(default=0, validator=[validators.ge(0), validators.lt(2**63)])


def _local_rollouts(participants: Iterable[Participant]) -> list[LocalRollouts]:
    """Return the participants that are `LocalRollouts`, without loading that class for nothing."""
    if "quiesce.participants.local.participant" not in sys.modules:
        return []
    from quiesce.participants.local.participant import LocalRollouts

    return [each for each in participants if isinstance(each, LocalRollouts)]


class CostTracker:
    """Counts the time and work that one engine's job loses to pauses and failures.

    Args:
        write: Writes the status file, which includes these counters.
    """

    def __init__(self, participants: Iterable[Participant], write: Callable[[], None]) -> None:
        participants = tuple(participants)
        states = (each.rl for each in participants if isinstance(each, Controller))
        self._controller = next((rl for rl in states if isinstance(rl, RlController)), None)
        self.costs = Costs() if self._controller is None else self._controller.costs
        self._local = _local_rollouts(participants)
        for local in self._local:
            local.lost_calls.on_redone = partial(self.costs.redone, tokens=0)
            local.lost_calls.on_start_over = self._count_local_start_over
        self.forecast = Forecast()
        self._has_warned_of_tools = False
        self._write = write
        self._progress_task: asyncio.Task[None] | None = None
        self._snapshot: str | None = None  # the last snapshot that was saved or restored
        self._saved_ended_turns = 0
        # The previous process's note, until this process has restored or saved.
        self._inherited: LocalProgress | None = None
        # The trace of a save that still holds its rollouts, and the seconds counted for it so far.
        self._staying: tuple[Trace, float] | None = None

    def status(self) -> dict[str, object]:
        """Return the status file's entries for costs, waiting rollouts and unsaved progress."""
        self.count_extended_hold()
        return {
            "costs": self.costs.totals(),
            "forecast": strict.write(self.forecast),
            "waiting": strict.write(self.waiting()),
            NOTE: strict.write(self.costs.to_record()),
            LOCAL_NOTE: strict.write(self._local_progress()),
        }

    def waiting(self) -> Waiting:
        """Return the rollouts that cannot continue because a server is down or unreachable."""
        return Waiting() if self._controller is None else self._controller.waiting()

    def unsaved_work(self) -> str:
        """Describe the work that the last snapshot may lack, or return "" if there is none."""
        counts = {
            "running rollout": len(self._controller.ledger.sent()) if self._controller else 0,
            "finished rollout turn": self.costs.ended_turns - self._saved_ended_turns,
            "recorded call": sum(each.unsaved_calls() for each in self._local),
        }
        return " and ".join(
            f"{count} {noun}{'s' * (count > 1)}" for noun, count in counts.items() if count > 0
        )

    def take_over(self, note: CostRecord, local: LocalProgress) -> None:
        """Continue from the costs and unsaved progress that the previous trainer recorded."""
        self.costs.merge_previous(note)
        self._inherited = local

    def ended(self, outcome: Outcome, staying: Trace | None) -> None:
        """Count the costs of a finished save, pause or restore, and start recording progress.

        `staying` is that operation's timing trace if rollouts are still paused, so that the rest of
        the pause can be counted later.
        """
        self.count_extended_hold()
        self.costs.count("held_s", *_hold_cost(outcome))
        if isinstance(outcome, Saved) and outcome.pause_s and staying is not None:
            self._staying = staying, 0.0
        if isinstance(outcome, Restored):
            self._count_local_loss(outcome.snapshot)
        if isinstance(outcome, Saved | Restored):
            self.set_forecast(Forecast.of(outcome.facts if isinstance(outcome, Saved) else {}))
            self._snapshot, self._inherited = outcome.snapshot, None
            self._saved_ended_turns = self.costs.ended_turns
        has_rollouts = self._controller is not None or self._local
        if has_rollouts and (self._progress_task is None or self._progress_task.done()):
            self._progress_task = asyncio.create_task(self._write_progress_periodically())

    def set_forecast(self, forecast: Forecast) -> None:
        self.forecast = forecast
        if self.forecast.repeats_much and not self._has_warned_of_tools:
            self._has_warned_of_tools = True
            log.warning(
                "A crash now would repeat about %d s of tool time. To save an environment instead, "
                "declare its class with `quiesce.checkpointed`, or give its app a codec such as "
                "`quiesce.SessionDict`.",
                self.forecast.tool_s,
            )

    def count_extended_hold(self) -> None:
        """Add to the pause total the time that rollouts stayed paused after a save returned."""
        if self._staying is not None:
            trace, counted_s = self._staying
            phases = trace.phases()
            held_s = phases.get("stay", 0.0) + phases.get("resume", 0.0)
            self.costs.count("held_s", "save", held_s - counted_s)
            self._staying = None if "resume" in phases else (trace, held_s)

    def close(self) -> None:
        """Stop the background task that writes progress to the status file."""
        if self._progress_task is not None:
            self._progress_task.cancel()
            self._progress_task = None

    def _local_progress(self) -> LocalProgress:
        """Return how many calls of rollouts in the trainer's process are not saved yet."""
        calls = sum(each.unsaved_calls() for each in self._local)
        return self._inherited or LocalProgress(self._snapshot, calls)

    def _count_local_start_over(self, cause: str, calls: int) -> None:
        """Count a restart from scratch of a rollout in the trainer's process, losing `calls`."""
        self.costs.count("start_overs", cause)
        self.costs.redone(cause, calls, 0)

    def _count_local_loss(self, restored: str | None) -> None:
        """Count the calls that rollouts in the trainer's process must repeat after a restore.

        The previous trainer recorded how many calls it made after its last snapshot. That count is
        used only if that snapshot is the one with the id `restored`.
        """
        note = self._inherited
        if note is not None and note.unsaved_calls and note.snapshot == restored:
            self.costs.redone(RESTORE, note.unsaved_calls, 0)
            log.info(
                "At least %d calls that rollouts made are not in the restored snapshot. "
                "They will be repeated.",
                note.unsaved_calls,
            )

    async def _write_progress_periodically(self) -> None:
        """Write the job's progress to the status file periodically.

        After a crash, the next trainer reads the file to count how much work was lost.
        """
        clock, controller = asyncio.get_running_loop().time, self._controller
        interval_s = MIN_INTERVAL_S
        written = self.status()
        while True:
            changed = None if controller is None else controller.bell.next_event()
            await asyncio.sleep(interval_s)
            begun_s = clock()
            if controller is not None:
                # The rollout pump already reports errors of the data plane.
                with contextlib.suppress(OSError, TimeoutError):
                    await controller.see_progress()
            if (status := self.status()) != written:
                written = status
                self._write()
            interval_s = min(max(MIN_INTERVAL_S, (clock() - begun_s) / SHARE), MAX_INTERVAL_S)
            if controller and changed and not (controller.ledger.sent() or self._local):
                await changed.wait()


def read_progress(status: Path) -> tuple[CostRecord, LocalProgress] | None:
    """Read the costs of crashes, and the unsaved progress of local rollouts, from a status file.

    Returns None if they cannot be read. The file is written without fsync, so a power cut may leave
    anything in it.
    """
    try:
        noted = json.loads(durable.read_file(status, STATUS_BYTES))
        note = strict.read(CostRecord, noted[NOTE], NOTE)
        return note, strict.read(LocalProgress, noted.get(LOCAL_NOTE, {}), LOCAL_NOTE)
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        log.debug("no costs in %s: %r", status, error)
        return None


def _hold_cost(outcome: Outcome) -> tuple[str, float]:
    """Return why a finished save, pause or restore kept rollouts waiting, and the seconds."""
    if isinstance(outcome, Paused | NotPaused):
        return "pause", outcome.pause_s
    if isinstance(outcome, Saved):
        return "save", outcome.pause_s
    if isinstance(outcome, Aborted | Unresolved):
        return "failed_save", outcome.pause_s
    if isinstance(outcome, Restored) and outcome.snapshot is not None:
        return RESTORE, sum(outcome.phases.values())
    return "", 0.0
