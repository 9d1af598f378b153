"""The forms in which a server holds a rollout: a live run, a saved run or a retained result."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.ends import BAD_RESULT, RunError, is_left_out
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.replay.work_time import WorkClock
from quiesce.storage.journal.journal import Journal, Record, other_models
from quiesce.storage.journal.records import encode_journal
from quiesce.storage.journal.resume import ResumePlan
from quiesce.storage.journal.unrecorded import side_effect
from quiesce.storage.journal.values import encode_result, task_digest
from quiesce.storage.upgrade.replays import task_as_begun
from quiesce.util.json_values import finite
from quiesce.util.jsontext import digest_of

# The places where a call in flight can be. A call that waits at the gate counts as parked (H5).
GATE, MODEL, RESOURCE, RETRY, STEP = "gate", "model", "resource", "retry", "step"
STATELESS = "stateless"  # counts as parked too, because a restore can make the call again
RESULT = 0  # a call number for the loop's result, which waits at the gate like a call
Ending = tuple[Any, RunError | None]  # a run's result and its error


class ServerRun:
    """One live run of a rollout, with its journal of calls and what each open call waits for.

    Args:
        mark_dirty: Called with the rollout id whenever the run's state may have changed.
    """

    clock: WorkClock
    clock_lag_s = 0
    has_steps = False  # whether its loop has called one of the user's steps
    repeats_ids = True  # whether it begins with the same ids as the last run of its journal
    is_isolated = True  # whether its code cannot disturb the next run of its rollout

    def __init__(
        self,
        request: wire.RunRequest,
        plan: ResumePlan,
        journal: Journal,
        mark_dirty: Callable[[str], None],
    ) -> None:
        self.rollout_id, self.run, self.lineage = request.rollout_id, request.run, request.lineage
        self.task = task_as_begun(request.task, journal.task)
        self.task_digest = task_digest(request.task)
        self.journal, self._mark_dirty = journal, partial(mark_dirty, request.rollout_id)
        self.in_flight: dict[int, str] = {}  # the place of each call in flight, by its number
        # The ids of the model calls whose generation a crash may have interrupted.
        self.interrupted_calls = set[str]()
        if plan.journal is not None and plan.cause != "forked":
            unanswered = (entry for entry in plan.journal.entries if entry.outcome is None)
            self.interrupted_calls.update(entry.call for entry in unanswered if entry.call)
        self.is_from_log = bool(request.logged)
        self.refusal: Refused | None = None  # why it was cancelled, if it was
        self.plan, self.with_journal = plan, request.with_journal
        self.during_pause = request.during_pause
        self.sampling = request.sampling
        self.group_header = request.group
        self.aligned = plan.sessions != "rebuild_first"  # whether its sessions match its journal
        self.suspended_state: SavedRun | None = (
            None  # the state to recover from, once it is suspended
        )
        self.work: asyncio.Task[Any] | None = None  # the task that runs the rollout
        self.reply: asyncio.Future[wire.RunReply] = asyncio.get_running_loop().create_future()
        self.reply.add_done_callback(lambda reply: reply.cancelled() or reply.exception())

    @property
    def recovering(self) -> bool:
        """Whether other servers' state for this run may not match its journal, as after a crash."""
        return self.plan.sessions != "trust"

    @property
    def over(self) -> bool:
        """Whether the run has finished or was cancelled."""
        return self.reply.done()

    @property
    def has_effects(self) -> bool:
        """Whether it may have met what a discarded run of its rollout has left behind."""
        return side_effect(self.journal.unrecorded) is not None

    @property
    def has_keyless_call(self) -> bool:
        """Whether a crash now would leave a session that survives it in an unknown state."""
        return False

    def finish(self, reply: wire.RunReply) -> None:
        """End the run with this result."""
        self.reply.set_result(reply)

    def cancel(self, code: str, detail: str) -> Refused:
        """End the run without a result, and return the error that its /run request gets.

        Its task is cancelled, and its calls are refused from now on.
        """
        text = f"{self.rollout_id} run {self.run}: {detail}"
        needs_repair = code == wire.NEEDS_REPAIR
        refusal = wire.RepairRefusal(text, detail) if needs_repair else Refused(code, text)
        if not self.over:
            self.refusal = refusal
            self.reply.set_exception(refusal)
        self._stop()
        return refusal

    async def unwind(self) -> None:
        """Wait for whatever the run's task has left executing. The base class leaves nothing."""

    def diverge(self, detail: str) -> Refused:
        """Cancel the run because its replay differs from the saved run."""
        return self.cancel(wire.REPLAY_MISMATCH, detail)

    async def suspend(
        self, code: str, detail: str, rewind: Callable[[Record], Record] | None = None
    ) -> Refused:
        """Cancel the run, but retain its journal so that a later run can continue from it (L6).

        Args:
            rewind: Returns the journal to retain, given the whole one.
        """
        if await self._wait_until_savable() and not self.over:
            self.suspended_state = self._saved(rewind)
        return self.cancel(code, detail)

    async def _wait_until_savable(self) -> bool:
        """Wait until the journal can be saved for a later run, and return False if it cannot.

        The base class has nothing to wait for.
        """
        return True

    def _saved(self, rewind: Callable[[Record], Record] | None) -> SavedRun:
        if isinstance(saved := self.state_to_save(), SavedRun):
            return saved
        whole = self.record()
        record = whole if rewind is None else rewind(whole)
        journal = Journal(record)
        if len(record.events) < len(whole.events):
            journal.note_going_back(Journal(whole))
        return SavedRun(self.rollout_id, self.run, self.lineage, self.task_digest, journal)

    def _stop(self) -> None:
        """Mark the run as changed, and cancel its task."""
        self._mark_dirty()
        if self.work is not None:
            self.work.cancel()

    def move(self, number: int, place: str) -> None:
        """Record what call `number` is waiting for, such as the model, a retry or a pause's end."""
        self.in_flight[number] = place
        self._mark_dirty()

    def leave(self, number: int) -> None:
        """Record that a call has ended."""
        self.in_flight.pop(number, None)
        self._mark_dirty()

    def start_over_reason(self) -> str | None:
        """Return the reason why the run cannot be saved, or None if it can."""
        return None if self.refusal is None or self.suspended_state else self.refusal.code

    @property
    def awaits_verdict(self) -> bool:
        """Whether a probe has yet to show if one of its cancelled calls has met an outage."""
        return False

    def state_to_save(self) -> ServerRun | SavedRun:
        """Return what a snapshot saves: the retained state if it is suspended, or else the run."""
        return self.suspended_state or self

    def record(self) -> Record:
        """Return an immutable copy of the journal's contents."""
        return self.journal.record()


RolloutState = ServerRun | SavedRun | RetainedResult


def build_run_reply(run: ServerRun, result: Any, failure: RunError | None) -> wire.RunReply:
    """Build the response to /run. A result whose reward is not finite is reported as an error."""
    try:
        if is_left_out(result) and finite(result.get("reward")) is None:
            result = {name: value for name, value in result.items() if name != "reward"}
        plain, pickled = encode_result(result, wire.UNSENDABLE)
    except Exception as problem:  # noqa: BLE001  # A thread of the agent may still be changing it.
        plain, pickled = None, ""
        failure = failure or RunError(BAD_RESULT, str(problem))
    result = run.journal.masked_result(plain, run.task)
    error = None if failure is None else run.journal.keys.mask_error(failure.message)
    return wire.RunReply(
        rollout_id=run.rollout_id,
        attempt_index=run.run.attempt_index,
        result=result,
        result_pickle=pickled if result == plain else "",
        result_digest=digest_of({"result": result, "error": error}),
        rows=run.journal.rows(),
        turns=len(run.journal.committed()),
        replayed=run.journal.replayed_turns,
        other_models=other_models(run.journal.record()),
        error=error,
        error_kind=failure.kind if failure else None,
        frames=run.journal.keys.mask_error(failure.frames) if failure else "",
        journal=journal_to_send(run.record(), is_wanted=run.with_journal),
        resumptions=wire.resumptions_by_kind(run.journal.resumptions),
        has_effects=run.has_effects,
        clock_lag_s=run.clock_lag_s,
    )


def journal_to_send(record: Record, *, is_wanted: bool) -> dict[str, Any] | None:
    """Encode a journal for the reply to /run, if the trainer wants it or needs its images."""
    is_needed = is_wanted or any(entry.holds_images for entry in record.entries)
    return encode_journal(evolve(record, suspects="")) if is_needed else None
