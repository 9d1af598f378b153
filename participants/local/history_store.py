"""Stores each local rollout's history, from its first call until a checkpoint contains it."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, get_args

from attrs import evolve

from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.history import History
from quiesce.participants.local.accounting import LostCallTracker
from quiesce.participants.local.catch_up import CatchUp, Schedule, group_of
from quiesce.participants.local.exchange import exported
from quiesce.participants.local.history import (
    UNKNOWN_VERSION,
    Change,
    Counted,
    Event,
    Label,
    LocalHistory,
)
from quiesce.participants.local.records import stored_form
from quiesce.participants.local.run import RunOptions, warn_once
from quiesce.participants.local.versions import PolicyVersions, Provenance, with_rollback
from quiesce.participants.local.write_ahead import LogEntry, Unlogged, WriteAheadWriter
from quiesce.util.logs import logger

log = logger("quiesce.local")


class HistoryStore:
    """The in-memory store of a job's local rollout histories. Use it from one event loop.

    The trainer calls `consumed`, `saved` and `forget`. The coroutine methods are for `play`, which
    may call them through Ray.
    """

    def __init__(
        self,
        catch_up_timeout_s: float,
        archive: RolloutArchive | None = None,
        *,
        record_requests: bool = True,
    ) -> None:
        self._run_options = RunOptions(record_requests, archives=archive is not None)
        self._rollout_archive, self._incarnation = archive, 0
        self._catch_up_timeout_s = catch_up_timeout_s
        self.lost_calls = LostCallTracker()
        # For each running rollout, the keys of its calls in flight, by ticket.
        self._playing: dict[str, dict[str, str]] = {}
        self._overlapping: set[tuple[str, str]] = set()  # calls in flight in the current pause
        self._events = Counter[str]()
        self._open, self._answered = asyncio.Event(), asyncio.Event()
        self._open.set()
        self._log: WriteAheadWriter | None = None
        self._logged: dict[str, LocalHistory] = {}  # the histories as last written to the log
        self._take((), Schedule(sets_versions=False))

    def _take(self, histories: Iterable[LocalHistory], schedule: Schedule) -> None:
        """Replace all state with these restored histories and the trainer's saved progress."""
        self._histories = {history.name: history for history in histories}
        self._is_untouched = True  # nothing has changed since the restore
        self._has_unlogged_failure = False
        self.lost_calls.restored(self._histories.values())
        self._unclaimed = set(self._histories)
        self._consumed: dict[str, int] = {}
        # Finished rollouts in the order they ended, each with its calls that returned a reply.
        self._finished: dict[str, Sequence[str]] = {}
        self._failed: set[str] = set()  # groups in which a rollout raised or was cancelled
        self._played = self._is_repeating = False
        self._policy = PolicyVersions(schedule)
        self._step, self._saved_step = schedule.step, schedule.saved_step
        self._catch_up = CatchUp(schedule, self._catch_up_timeout_s)

    def _put(self, history: LocalHistory) -> None:
        """Store a history, and mark it to be written to the write-ahead log."""
        self._histories[history.name] = history
        self._note_rollouts([history.name])

    def _schedule(self) -> Schedule:
        """Return the trainer's progress to save: the groups used, and the order of rollouts.

        A group with a failed rollout may behave differently next time, so a restored job does not
        wait for it.
        """
        catch_up = self._catch_up
        consumed = catch_up.consumed | self._consumed
        finished = dict.fromkeys([*self._finished, *catch_up.finished])
        unfinished = sorted({*self._playing, *catch_up.unfinished} - finished.keys())
        free = self._failed | consumed.keys()
        return Schedule(
            consumed,
            tuple(name for name in finished if group_of(name) not in self._failed),
            tuple(name for name in unfinished if group_of(name) not in free),
            self._step,
            self._saved_step,
            self._policy.is_set,
            {str(step): version for step, version in self._policy.by_step.items()},
        )

    # -- the write-ahead log -------------------------------------------------------------------

    def _changing(self) -> Unlogged:
        """Return the object in which to note a change for the write-ahead log."""
        self._is_untouched = False
        return Unlogged() if self._log is None else self._log.changing()

    def _note_rollouts(self, names: Iterable[str]) -> None:
        """Mark these rollouts as changed, so that the next write-ahead log entry has them."""
        for name in names:
            changed = self._changing().rollouts
            changed[name] = changed.pop(name, None)

    def _note_schedule(self) -> None:
        """Make the next write-ahead log entry include the trainer's progress."""
        self._changing().has_schedule, self._has_unlogged_failure = True, False

    async def _until_logged(self) -> None:
        """Wait for the pending writes to the write-ahead log, if there is one."""
        if self._log is not None:
            await self._log.written()

    def _entry(self, changed: Unlogged) -> LogEntry:
        """Build the log entry that describes these changes."""
        schedule = self._schedule() if changed.has_schedule else None
        entry = LogEntry(sorted(changed.forgotten), sorted(changed.dropped), schedule=schedule)
        for name in changed.dropped:
            self._logged.pop(name, None)
        for name in filter(self._histories.__contains__, changed.rollouts):
            # After a crash during a pause, it is unknown whether the weights changed.
            history = self._with_unknown_versions(self._histories[name])
            before = self._logged.get(name)
            if before is None or (gained := history.since(before)) is None:
                entry.replaced.append(stored_form(history))
            else:
                entry.continued.append(stored_form(gained))
            self._logged[name] = history
            if group_of(name) in self._failed:
                continue
            if name in self._finished:
                entry.finished.append(name)
            elif name in self._playing:
                entry.unfinished.append(name)
        return entry

    # -- policy versions -----------------------------------------------------------------------

    def _set_version(self, version: int) -> None:
        """Set the version of the model's weights, and correct the versions of recorded calls.

        Restored calls from newer weights are marked as rolled back, meaning that the restore lost
        those weights. Calls in flight during the change get an unknown version.

        If the trainer is already repeating steps, `version` may be newer than its checkpoint's.
        Calls are then compared with the older of the two versions.
        """
        if self._is_repeating:
            self._mark_rollback(min(version, self._policy.of_checkpoint(self._saved_step)))
        self._mark_rollback(version)
        if version != self._policy.current:
            for name in {name for name, _ in self._overlapping} & self._histories.keys():
                self._put(self._with_unknown_versions(self._histories[name]))
        self._policy.set(version)
        self._note_schedule()
        if not self._played:
            self._policy.note_step(self._saved_step)

    def _mark_rollback(self, checkpoint_version: int) -> None:
        """Mark restored calls from weights newer than the checkpoint's as rolled back, once."""
        if self._policy.is_rollback_pending:
            self._policy.is_rollback_pending = False
            for history in list(self._histories.values()):
                if (marked := with_rollback(history, checkpoint_version)) is not history:
                    self._put(marked)

    def _with_unknown_versions(self, history: LocalHistory) -> LocalHistory:
        """Return the history with an unknown weights version for calls that span a pause."""
        if not self._overlapping:
            return history
        return history.labelled(
            {
                call: evolve(label, policy_version=UNKNOWN_VERSION)
                for call, label in history.labels.items()
                if (history.name, call) in self._overlapping
            }
        )

    def unsaved_calls(self) -> int:
        """Return how many recorded calls are in neither the newest snapshot nor the log."""
        if self._log is not None and self._log.is_current:
            self.lost_calls.logged(self._histories.values())
        return self.lost_calls.unsaved_calls(self._histories)

    # -- the trainer ---------------------------------------------------------------------------

    def consumed(self, step: int, groups: Iterable[str]) -> None:
        """Report that a step has trained on or discarded these groups.

        Call it once the model serves that step's weights. A group keeps the first step that named
        it, so you may pass a running total. If the job has not recorded any call by then, this logs
        a warning.

        Args:
            step: The number of the step, counted from 1.
            groups: The group names that were passed to `play`.

        Raises:
            ValueError: `step` is not an int, or `groups` is not a collection of strings.
        """
        self._reach(step)
        names = _group_names(groups)
        self.lost_calls.consumed(step, names)
        self._consumed = dict.fromkeys(names, step) | self._consumed
        self._catch_up.reached(step)
        if step > self._saved_step:
            self.lost_calls.check_recording(step, names)
            self._mark_rollback(self._policy.of_checkpoint(self._saved_step))
        self._policy.note_step(step)
        self._note_schedule()

    def saved(self, step: int) -> None:
        """Report that the trainer's checkpoint of this step is complete.

        The groups consumed up to this step are dropped. Call this method and set the anchor (the
        checkpoint that snapshots belong to) in one `Engine.exclusive` block, so that no snapshot is
        taken between the two.

        Args:
            step: The checkpoint's step, numbered as in `consumed`.

        Raises:
            ValueError: `step` is not an int, or is earlier than the checkpoint that the rollouts
                belong to.
        """
        last_step = self._step
        self._reach(step)
        if step > last_step and not self._played:
            self._policy.mark_unknown()
        if step < self._saved_step:
            raise ValueError(
                f"The trainer is at its checkpoint of step {step}, but the restored rollouts "
                f"belong to the checkpoint of step {self._saved_step}. Resume from the later "
                f"checkpoint, go back with restore(anchor=lambda anchor: anchor.step == {step}), "
                "or use an empty root."
            )
        self._saved_step = step
        self._note_schedule()
        self._policy.forget_before(step)
        consumed = self._catch_up.consumed | self._consumed
        trained = {group for group, at in consumed.items() if at <= step}
        unplayed = (self._histories[name] for name in self._unclaimed if group_of(name) in trained)
        self.lost_calls.checkpointed(step, unplayed)
        self.forget(trained)
        self._catch_up.reached(step)
        if self._played and step > self._catch_up.last_step and self._unclaimed:
            log.info(
                "dropping %d restored rollouts that the trainer has not played again, such as %s. "
                "They start over if they are played later.",
                len(self._unclaimed),
                min(self._unclaimed),
            )
            self._drop(set(self._unclaimed))

    def forget(self, groups: Iterable[str]) -> None:
        """Drop the histories of groups that the trainer will not play again.

        Args:
            groups: The group names that were passed to `play`.

        Raises:
            ValueError: `groups` is not a collection of strings.
        """
        gone = _group_names(groups)
        self._consumed = {g: step for g, step in self._consumed.items() if g not in gone}
        self._failed -= gone
        self._changing().forgotten |= gone
        self.lost_calls.forgotten(gone)
        self._catch_up.release_groups(gone)
        self._drop({name for name in self._histories if group_of(name) in gone})

    def provenance(self, group: str, member: int) -> Provenance:
        """Return the policy versions and restores of a rollout.

        Call it after `play` has returned, and before `saved` or `forget` drops the group.

        Args:
            group: The group name that was passed to `play`.
            member: The number of the rollout in its group.

        Raises:
            ValueError: The rollout has not finished, or has been dropped.
        """
        if (name := f"{group}/{member}") not in self._finished:
            raise ValueError(
                f"Member {member} of group {group!r} has not finished, or was dropped. Call this "
                "after play() has returned, and before saved() or forget() drops its group."
            )
        return self._policy.provenance(self._with_final_labels(name), self._finished[name])

    def history(self, group: str, member: int) -> History:
        """Return a rollout's history so far, to read with `quiesce.rollouts` or to fork.

        Args:
            group: The group name that was passed to `play`.
            member: The number of the rollout in its group.

        Raises:
            ValueError: The rollout has not begun, or `saved` or `forget` has dropped its group.
        """
        if (name := f"{group}/{member}") not in self._histories:
            raise ValueError(
                f"There is no history of member {member} of group {group!r}. It exists from play() "
                "until saved() or forget() drops the group."
            )
        return exported(self._with_final_labels(name), finished=name in self._finished)

    def _with_final_labels(self, name: str) -> LocalHistory:
        """Return a rollout's history with each call's weights version brought up to date.

        A call in flight during the current pause gets an unknown version. A call made with weights
        newer than the restored checkpoint is marked as rolled back.
        """
        history = self._with_unknown_versions(self._histories[name])
        if self._policy.is_rollback_pending:
            history = with_rollback(history, self._policy.of_checkpoint(self._saved_step))
        return history

    def counts(self) -> dict[str, int]:
        """Return how much work had to be repeated since this object was created.

        `started_over` counts rollouts whose saved calls were dropped, `sessions_rerun` counts
        environments whose saved calls were made again, and `calls_repeated` counts replies that
        `repeat_if` rejected.
        """
        return {event: self._events[event] for event in get_args(Event)}

    def _reach(self, step: int) -> None:
        """Raise the trainer's last known step to `step`, or raise ValueError if not an int."""
        if type(step) is not int:
            raise ValueError(f"step must be an int, not {step!r}")
        self._step = max(self._step, step)

    def _drop(self, names: set[str]) -> None:
        """Delete these rollouts' histories, and stop waiting for them to be replayed."""
        for name in names:
            del self._histories[name]
            self._finished.pop(name, None)
        self._unclaimed -= names
        self._changing().dropped |= names
        self._catch_up.release(names)

    # -- called by `play`, with the changes since its last call --------------------------------

    async def run_options(self) -> RunOptions:
        """Return the settings for recording and replaying a rollout.

        This is for `play`, not for the trainer.
        """
        return self._run_options

    async def archive_run(
        self, name: str, changes: Sequence[Change], result: Any, error: str | None
    ) -> None:
        """Archive a run that has ended with this result or error, if archiving is on.

        This is for `play`, not for the trainer.
        """
        await self.add(name, changes)
        if self._rollout_archive is not None and name in self._histories:
            ended = exported(
                self._with_final_labels(name), finished=True, result=result, error=error
            )
            await self._rollout_archive.keep(ended, self._incarnation)

    async def begin(self, empty: LocalHistory) -> LocalHistory:
        """Register a starting rollout, and return its saved history, or else `empty`.

        For a fork, `empty` has the turns shared with the parent. This is for `play`, not for the
        trainer.
        """
        name = empty.name
        if name in self._playing or name in self._finished:
            raise ValueError(
                f"Member {empty.member} of group {empty.group!r} has been played already. Give "
                "each group a unique name, and include the epoch if prompts repeat."
            )
        saved = self._histories.get(name)
        if saved is None:
            self._put(empty)
        elif saved.task != empty.task:
            reason = "it has another task than in the snapshot"
            log.warning("%s starts over: %s", name, reason)
            self._events["started_over"] += 1
            self.lost_calls.started_over(saved, "other_task")
            self._put(evolve(empty, started_over=reason))
        elif empty.journal.forks and not saved.journal.entries:
            self._put(empty)
        elif name in self._unclaimed and (saved.call_count or saved.states):
            self._put(saved.restored())
        self.lost_calls.begun(name)
        self._playing[name], self._played = {}, True
        self._unclaimed.discard(name)
        self._catch_up.begins(name, known=saved is not None)
        self._note_rollouts([name])
        if self._has_unlogged_failure:
            self._note_schedule()
        return self._histories[name]

    async def add(self, name: str, changes: Sequence[Change]) -> None:
        """Apply a rollout's new replies and session states to its history.

        This is for `play`, not for the trainer.
        """
        self._events.update(change.event for change in changes if isinstance(change, Counted))
        if changes and name in self._histories:  # it may have been forgotten meanwhile
            self._put(self._histories[name].after(changes))

    async def ask(
        self, name: str, changes: Sequence[Change], call: str = "", ticket: str = ""
    ) -> bool:
        """Apply a rollout's changes, and admit a recorded call unless the job is paused.

        This is for `play`, not for the trainer.

        Args:
            name: The rollout, as "group/member".
            changes: What to add to its history.
            call: The key of the recorded call.
            ticket: A unique id to pass to `answered`. The default is the key, which a call left
                running by an earlier attempt of the rollout may have too.

        Returns:
            Whether the call may be made now. If not, wait with `until_open` and try again.
        """
        await self.add(name, changes)
        self.lost_calls.recorded()
        if not self._open.is_set():
            return False
        ticket = ticket or call
        self._playing.get(name, {})[ticket] = call
        if self._policy.is_set and self._policy.current == UNKNOWN_VERSION:
            warn_once(
                "the policy version is unknown after the restore, so new calls are labelled -1",
                "call set_policy_version() inside engine.paused() once the weights are loaded",
            )
        if (history := self._histories.get(name)) is not None:
            label = Label(self._policy.current, restores=history.restores)
            self._histories[name] = history.before_call(call, label)  # logged later, with the reply
        try:
            await self._until_logged()
        except asyncio.CancelledError:
            self._end_call(name, ticket)
            raise
        return True

    async def until_open(self, name: str) -> None:
        """Wait until this rollout may make new calls.

        A pause blocks it, and so may a trainer that is repeating steps after a restore. This is for
        `play`, not for the trainer.
        """
        if self._catch_up.holds(name):
            await self._catch_up.over.wait()
        await self._open.wait()

    async def answered(self, name: str, changes: Sequence[Change], call: str = "") -> None:
        """Note that the recorded call with the ticket `call` has ended in the rollout `name`.

        Add `changes` to the rollout's history, and wait for the write-ahead log. This method is for
        `play`, not for the trainer.
        """
        await self.add(name, changes)
        self._end_call(name, call)
        await self._until_logged()

    async def start_over(self, name: str, changes: Sequence[Change], reason: str = "") -> None:
        """Empty the history of a rollout whose replay did not match it.

        This is for `play`, not for the trainer.
        """
        await self.add(name, changes)
        self._events["started_over"] += 1
        if name in self._histories:
            self.lost_calls.started_over(self._histories[name], "replay_mismatch")
            self._put(self._histories[name].emptied(reason))

    async def end(self, name: str, changes: Sequence[Change], returned: Sequence[str] = ()) -> None:
        """Add a rollout's last `changes` to its history, and mark the rollout as finished.

        After a restore, wait so that rollouts finish in their saved order. `returned` has the keys
        of the calls that got a reply. This method is for `play`, not for the trainer.
        """
        await self.add(name, changes)
        if returned:
            self.lost_calls.recorded()
        await self._catch_up.until_due(name)
        if name in self._histories and name in self._playing:
            self._finished[name] = returned
            self._note_rollouts([name])
        self._is_repeating |= group_of(name) in self._catch_up.consumed
        self._leave(name)
        await self._until_logged()

    async def leave(self, name: str) -> None:
        """Note that a rollout raised or was cancelled, retaining its history for another attempt.

        This is for `play`, not for the trainer.

        Args:
            name: The rollout, as "group/member".
        """
        self._finished.pop(name, None)
        if name in self._histories:
            self._failed.add(group_of(name))
            # A dying trainer cancels all rollouts, and they must still wait for the next catch-up.
            # So the failure is logged only once the trainer continues.
            self._has_unlogged_failure = True
        self._leave(name)

    def _leave(self, name: str) -> None:
        """Mark a rollout as no longer running, and wake the tasks that wait for it."""
        self._playing.pop(name, None)
        self._answered.set()
        self._catch_up.release([name])

    def _end_call(self, name: str, ticket: str) -> None:
        """Mark a call as no longer in flight, and wake a pause that waits for it."""
        self._playing.get(name, {}).pop(ticket, None)
        self._answered.set()


def _group_names(groups: Iterable[str]) -> set[str]:
    """Return the group names as a set. Raise ValueError unless they are a collection of strings."""
    names = set(groups)
    if isinstance(groups, str) or not all(isinstance(name, str) for name in names):
        raise ValueError(f"groups must be a list of the names given to play(), not {groups!r}")
    return names
