"""The participant that saves and restores local rollouts.

A save pauses no rollout, because the histories are consistent at every instant.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

from attrs import evolve, frozen

from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.outcome import Refused, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt, Facts, Participant, Pause, Restore
from quiesce.fsm.ports.store import Fence, LogAccess, SavedPart
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.local import records, write_ahead
from quiesce.participants.local.catch_up import Schedule
from quiesce.participants.local.history import LocalHistory
from quiesce.participants.local.history_store import HistoryStore, log
from quiesce.participants.local.log_chain import remove_older
from quiesce.participants.local.run import warn_once
from quiesce.participants.local.write_ahead import POSITION_FACT, Cut, WriteAheadWriter
from quiesce.util.daemons import to_daemon


@frozen
class _Recovered:
    """What a restore has read from the snapshot and the write-ahead log.

    Attributes:
        cuts: The last cut of each trainer checkpoint, beginning with the snapshot's checkpoint.
        has_log: The log had entries after the snapshot.
    """

    fence: Fence
    access: LogAccess | None
    stored: records.StoredHistories
    cuts: list[Cut]
    has_log: bool


class LocalRollouts(HistoryStore, Participant):
    """The participant that saves the rollouts that run through `play`.

    Args:
        catch_up_timeout_s: After a restore, unfinished rollouts wait while the trainer repeats the
            steps since its checkpoint. This is how long they wait if it makes no progress. It must
            exceed the time of one step with its checkpoint and evaluation.
        write_ahead: Append each turn to a log beside the snapshots, so that a crash repeats no
            finished turn. The log begins with the engine's restore or its first save, and needs a
            store with a folder.
        keep_rollouts: A folder in which to archive every run that ends, such as ROOT/rollouts.
        record_requests: Record each task, request and JSON argument, so that rollouts can be read,
            forked and checked against changed code. A restore needs only their digests.
    """

    name = "local_rollouts"
    saves_hold_rollouts = False

    def __init__(
        self,
        *,
        catch_up_timeout_s: Duration = "30m",
        write_ahead: bool = True,
        keep_rollouts: Path | str | None = None,
        record_requests: bool = True,
    ) -> None:
        for name, flag in (("write_ahead", write_ahead), ("record_requests", record_requests)):
            if type(flag) is not bool:
                raise ValueError(f"{name} must be True or False, not {flag!r}")
        archive = None if keep_rollouts is None else RolloutArchive(keep_rollouts)
        timeout_s = seconds("catch_up_timeout_s", catch_up_timeout_s)
        super().__init__(timeout_s, archive, record_requests=record_requests)
        self._writes_ahead = write_ahead
        self._staged: _Recovered | None = None
        # the restored log, in case the trainer resumes from a checkpoint after the snapshot's
        self._later: _Recovered | None = None
        self._log_access: LogAccess | None = None  # set if there may be logs to delete
        self._is_released, self._stored = True, records.StoredHistories()

    def saved(self, step: int) -> None:
        """Report that the trainer's checkpoint of this step is complete.

        The groups consumed up to this step are dropped. Call this method and set the anchor (the
        checkpoint that snapshots belong to) in one `Engine.exclusive` block, so that no snapshot is
        taken between the two.

        Just after a restore, the rollouts are first replaced with those that the write-ahead log
        has for this checkpoint.

        Args:
            step: The checkpoint's step, numbered as in `consumed`.

        Raises:
            ValueError: `step` is not an int, or is earlier than the checkpoint that the rollouts
                belong to.
        """
        later, self._later = self._later, None
        if later is not None and self._is_untouched and type(step) is int:
            cuts = [cut for cut in later.cuts if cut.schedule.saved_step <= step]
            if cuts:
                self._take(cuts[-1].histories, cuts[-1].schedule)
                self._start_log(later.access, later.fence, cuts[-1].position, cuts[-1].histories)
        super().saved(step)

    def _logged_checkpoint(self) -> int | None:
        """Return the step of the checkpoint that the restored log ends with, if there is a log."""
        return self._later.cuts[-1].schedule.saved_step if self._later else None

    async def prepare(self, attempt: Attempt) -> None:
        """Block new recorded calls if the trainer is pausing. A save blocks nothing."""
        self._is_released = False
        if isinstance(attempt, Pause):
            self._open.clear()

    async def drain(self, attempt: Attempt) -> None:
        """If the trainer is pausing, wait for the recorded calls in flight to finish.

        With "freeze" or "abort", warn and remember the calls instead, because the weights may
        change while they run.
        """
        if not isinstance(attempt, Pause):
            return
        if (verb := attempt.generations) != "finish":
            warn_once(
                f'paused(generations="{verb}") does not {verb} the model calls of local rollouts',
                "those in flight continue unless you pause the model server yourself. Pass "
                'generations="finish" to wait for them',
            )
            playing = self._playing.items()
            self._overlapping = {(name, call) for name, calls in playing for call in calls.values()}
            return
        while in_flight := [name for name, calls in self._playing.items() if calls]:
            attempt.waiting_for(in_flight)
            self._answered.clear()
            await self._answered.wait()

    async def new_weights(self, pause: Pause) -> None:
        """Label later calls with the pause's policy version."""
        assert pause.policy_version is not None, "the engine calls this hook with a version"
        self._set_version(pause.policy_version)

    async def cut(self, attempt: Attempt) -> Facts:
        """Save all histories and the trainer's progress, and begin a new write-ahead log."""
        if self._writes_ahead and self._log is None and attempt.log_access:  # It never restored.
            self._log_access = await attempt.in_thread(attempt.log_access)
            start = secrets.token_hex()
            self._start_log(self._log_access, attempt.fence, start, self._histories.values())
        histories, schedule = dict(self._histories), self._schedule()
        position = self._log.rotate(attempt.fence) if self._log else {}
        self._later = None
        self.lost_calls.cut(histories.values(), attempt.anchor)
        async with attempt.part() as part:
            await attempt.in_thread(partial(self._stored.write, part, histories, schedule))
        sizes = {"rollouts": len(histories), "finished": len(schedule.finished)}
        return {**sizes, **self.counts(), **position}

    async def after_publish(self, attempt: Attempt) -> None:
        """Count the snapshot's calls as saved, and delete the logs that it replaces."""
        self.lost_calls.published()
        if not self._is_released:
            warn_once(
                'save(then="stay_paused") does not hold local rollouts',
                "they continue, and their later calls are not in that snapshot. Hold their model "
                "calls with engine.paused()",
            )
        if self._log is not None:
            self._log.note_published()
        if self._log_access is not None:
            await self._until_logged()  # a write in flight may still create an older log
            await to_daemon(remove_older, self._log_access, attempt.fence)

    async def resume(self, attempt: Attempt | Restore) -> None:
        """Apply the state that a restore has read, if any, and admit recorded calls again."""
        if isinstance(attempt, Restore) and self._staged is not None:
            staged, self._staged = self._staged, None
            self._activate(staged, has_snapshot=attempt.snapshot is not None)
        if isinstance(attempt, Restore):
            self._run_options = evolve(
                self._run_options, goes_back=attempt.if_diverged == "go_back"
            )
        self._incarnation = attempt.fence.incarnation
        self._note_rollouts({name for name, _ in self._overlapping})
        self._is_released, self._overlapping = True, set()
        self._open.set()

    def _activate(self, staged: _Recovered, *, has_snapshot: bool) -> None:
        """Adopt the state that a restore has read, and continue the log from it."""
        cut, self._stored = staged.cuts[0], staged.stored
        self._log_access = staged.access if self._writes_ahead or staged.has_log else None
        self._later = staged if staged.has_log else None
        self._start_log(staged.access, staged.fence, cut.position, cut.histories)
        if has_snapshot or staged.has_log:
            self._take(cut.histories, cut.schedule)
        elif not self._is_untouched:  # retain and log what was played before this restore
            self._note_rollouts(self._histories)
            self._note_schedule()
        if steps := sorted(set(cut.schedule.consumed.values())):
            log.info("Unfinished rollouts wait until the trainer has repeated steps %s.", steps)

    def _start_log(
        self,
        access: LogAccess | None,
        fence: Fence,
        position: str,
        histories: Iterable[LocalHistory],
    ) -> None:
        """Close the write-ahead log and, if it is enabled, continue it from these histories."""
        if self._log is not None:
            self._log.close()
        self._log = None
        self._logged = {}
        if self._writes_ahead and access is not None:
            self._log = WriteAheadWriter(access, fence, position, self._entry)
            self._logged = {history.name: history for history in histories}

    async def fence(self, restore: Restore) -> None:
        """Block recorded calls as a restore begins. Raise `Refused` if a rollout is running."""
        if self._playing:
            detail = f"Rollout {min(self._playing)} is running. Restore before the first play()."
            raise Refused("playing", detail)
        self._open.clear()
        await self._until_logged()
        if restore.snapshot is None:  # the engine then skips `restore`, but there may be a log
            await self.restore(restore)

    async def restore(self, restore: Restore) -> Facts:
        """Read the snapshot and the write-ahead log. Nothing is applied until `resume`."""
        self._staged = await restore.in_thread(partial(_recover, restore))
        return {"rollouts": len(self._staged.cuts[0].histories)}

    async def take_over(self, restore: Restore) -> None:
        """Block recorded calls for a restore that another process began."""
        await self.fence(restore)

    async def reconcile(self, restore: Restore) -> None:
        """Read the snapshot if this process has not done so yet."""
        if self._staged is None:  # the restore was staged in another process (R8)
            await self.restore(restore)

    async def rollback(self, restore: Restore) -> None:  # noqa: ARG002
        """Discard what `restore` has read, and admit recorded calls again."""
        self._staged = None
        self._open.set()

    @classmethod
    def inspect(cls, saved: SavedPart) -> Mapping[str, Any]:
        """Count a snapshot's rollouts, replies and sessions, and list the steps to repeat."""
        stored, schedule = _read(saved)
        histories = stored.histories.values()
        return {
            "rollouts": len(histories),
            "finished": len(schedule.finished),
            "replies": sum(history.call_count for history in histories),
            "sessions": sum(len(history.states) for history in histories),
            "steps_to_repeat": sorted(set(schedule.consumed.values())),
        }


def _recover(restore: Restore) -> _Recovered:
    """Read the histories from the snapshot, and apply the write-ahead log entries after it."""
    snapshot = restore.snapshot
    stored, schedule = records.StoredHistories(), Schedule(sets_versions=False)
    if snapshot is not None:
        stored, schedule = _read(restore.saved())
    position = sha256(snapshot.id.encode() if snapshot else b"").hexdigest()
    if snapshot is not None:
        position = snapshot.facts.get(restore.participant, {}).get(POSITION_FACT, position)
    cuts = [Cut(list(stored.histories.values()), schedule, position)]
    access = restore.log_access() if restore.log_access else None
    if access is not None:
        cuts = write_ahead.replay(access, cuts[0], snapshot.fence if snapshot else None)
    return _Recovered(restore.fence, access, stored, cuts, has_log=cuts[-1].position != position)


def _read(saved: SavedPart) -> tuple[records.StoredHistories, Schedule]:
    """Read a snapshot's histories and schedule. Raise `SnapshotRejected` if they are invalid."""
    try:
        return records.read(saved)
    except ValueError as error:
        raise SnapshotRejected("", LocalRollouts.name, str(error)) from error
