"""One run of an agent loop, with its scheduler and the rules for when it is parked."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import Protocol

import httpx
from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.tables.run import CANCEL, FINISH
from quiesce.participants.gym.protocol import branching, wire
from quiesce.replay import catch_up
from quiesce.replay.blocking import is_held
from quiesce.replay.event_loop import make_run_aware
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.step_marks import StepMarks
from quiesce.replay.work_time import HoldTimes
from quiesce.servers.hold.gate import GateView
from quiesce.servers.runs.rollout_states import (
    GATE,
    RESOURCE,
    STATELESS,
    STEP,
    ServerRun,
)
from quiesce.servers.runs.write_ahead import WriteAhead
from quiesce.storage.journal.credentials import recorded_route
from quiesce.storage.journal.journal import (
    PIECE,
    Entry,
    Event,
    Ids,
    Journal,
    Record,
    ReplayMismatch,
)
from quiesce.storage.journal.pieces import without_lost_pieces
from quiesce.storage.journal.resume import ResumePlan
from quiesce.storage.journal.saved_calls import (
    ATTACHED_OBJECT,
    PICKLED_OBJECT,
    SavedCalls,
    calls_with_last_ids,
    can_keep_sessions,
    for_rerun,
    has_live_calls,
    has_replayed_step,
    is_user_step,
)
from quiesce.storage.journal.unrecorded import (
    DIVERGED,
    STEP_CONNECTION,
    is_first_to_change,
    side_effect,
)
from quiesce.util import open_files
from quiesce.util.logs import logger

log = logger("quiesce.gym.agent")

ALIGNING = -1  # a pseudo call number, in flight until a branch's sessions match its journal
_AFTER_A_CRASH = ("restored", "recovered")
PARKED_AT = (GATE, STATELESS)
STEP_POLL_PAUSES_S = (0.0, *[0.01] * 100, *[1.0] * 30)


class _Sessions(Protocol):
    """What the end of a run needs from its `AttachedSessions`."""

    async def confirm_if_used(self) -> None: ...

    async def close(self) -> None: ...


class LoopRun(ServerRun):
    """A run of an agent loop.

    Attributes:
        replace: If set, it is called when the run diverges, and may replace it with another.
        recover: If set, it replaces the run with one that continues from this journal.
        saved_pieces: By call, the saved events of the streams that it has yet to open.
        saved_calls: In a rerun, the calls that it may repeat.
        messages: The `messages_key` of each call to any model, from the first that failed.
        has_recorded_key: Whether a key that was refused has come from a step or a session.
        unreached: By such a key, why a call failed before it could be recorded.
        judging: The tasks that find out whether its cancelled calls have met an outage.
        may_leave_replay: Whether a replay that differs may continue as a rerun.
        root: Where it marks the steps that use connections, unless it executes none.
        group: The name of its group, if that may have shared the memory of an earlier process.
        last_headers: By attached tool, those of the last request, which the journal lacks.
        attached: Its sessions in those tools, until they are closed.
    """

    scheduler_class = Scheduler
    is_isolated = False
    may_leave_replay = False
    recover: Callable[[LoopRun, Record], object] | None = None
    attached: _Sessions | None = None
    root: Path | None = None
    judging: tuple[asyncio.Task[str], ...] = ()

    def __init__(
        self,
        request: wire.RunRequest,
        plan: ResumePlan,
        gate: GateView,
        mark_dirty: Callable[[str], None],
        *,
        fast_restore: bool = False,
        write_ahead: WriteAhead | None = None,
        holds: HoldTimes | None = None,
        unsaved_tools: frozenset[str] = frozenset(),
        attached_tools: Collection[str] = (),
    ) -> None:
        loop = make_run_aware(asyncio.get_running_loop())
        plan = evolve(plan, journal=plan.journal and without_lost_pieces(plan.journal))
        record = plan.journal or Record(loop.beginning())
        salt = ""
        # The ids of a rerun name its sessions, so only a run with the same can continue in them.
        self.repeats_ids = plan.way == "replay" or (
            plan.way == "rerun"
            and plan.cause in _AFTER_A_CRASH
            and can_keep_sessions(record, attached_tools)
        )
        if plan.way != "replay":
            now = loop.beginning()
            salt = record.ids.seed if self.repeats_ids else now.seed
            if attached_tools and not self.repeats_ids:
                record = evolve(record, ids=Ids(salt, len(record.entries)))
            record = for_rerun(
                record,
                now,
                unsaved_tools,
                keeps_steps=plan.way == "rerun",
                kept_sessions=attached_tools if self.repeats_ids else (),
            )
        super().__init__(request, plan, Journal(record), mark_dirty)
        self.saved_calls = None
        self.saved_pieces: dict[int, list[Event]] = {}
        for event in record.events:
            if event.kind == PIECE:
                self.saved_pieces.setdefault(event.number, []).append(event)
        self.has_recorded_key = False
        self.unreached: dict[int, str] = {}
        self.messages: dict[int, int] = {}
        self.last_headers: dict[str, httpx.Headers] = {}
        if plan.way != "replay":
            self.saved_calls = SavedCalls(
                self.journal,
                partial(_log_difference, self.rollout_id),
                is_rescored=plan.cause == "rescored",
            )
            self.journal.note_resumption("ran_again")
        self._attached_tools = attached_tools
        self._gate, self.write_ahead = gate, write_ahead
        self._since_s: dict[int, float] = {}  # when each call in flight left the gate
        self.lacked_files = False  # whether its loop ran while descriptors were used up
        self.replace: Callable[[LoopRun, str], object] | None = None
        if not self.aligned:
            self.in_flight[ALIGNING] = RESOURCE
        self.scheduler = self.scheduler_class(
            self.journal,
            loop,
            gate,
            on_active=self._mark_dirty,
            on_idle=self._on_idle,
            on_mismatch=self.diverge,
            on_stall=self._on_stall,
            holds=holds,
            salt=salt,
        )
        self.scheduler.repeats_ids = self.repeats_ids
        self.clock = self.scheduler.clock
        self.caught_up: asyncio.Future[None] | None = None  # Its admission waits for this.
        if plan.journal is not None:
            self._plan_catch_up(record, is_fast=fast_restore)
            # A failure that the repair has made obsolete must not get a turn, or it would stand.
            # And a run that has sent a call can no longer go back.
            waits = request.after_repair or plan.go_backs_left
            self.scheduler.catch_up.overlaps_calls = not waits
        if plan.journal is not None and plan.way == "rerun_with_steps" and self.follows_lost_run:
            self.scheduler.abandoned_steps = list(filter(is_user_step, plan.journal.entries))
        self.group = request.sharing.group if request.sharing else ""
        self.sharing = request.sharing
        self.scheduler.has_absent_peers = bool(self.group)
        if plan.lacks_step_files:  # With other names, a call that names the files differs.
            self.scheduler.temporary_files.close(has_result=False)
        self._mark_dirty()

    def _plan_catch_up(self, record: Record, *, is_fast: bool) -> None:
        """Decide how much of its saved time the run skips."""
        plan = self.plan
        if plan.cause in ("forked", "rescored") or record.forks:
            self.scheduler.catch_up.keep_date()
            return
        called = {entry.server for entry in record.entries}
        opens_sessions = not (self.repeats_ids or called.isdisjoint(self._attached_tools))
        if is_fast:
            skippable_s = math.inf
        elif plan.way == "replay":
            skippable_s = catch_up.skippable_in_replay_s(record)
        elif plan.way == "rerun" and not (has_live_calls(record) or opens_sessions):
            skippable_s = catch_up.skippable_in_rerun_s(record)
        else:
            skippable_s = 0.0
        self.scheduler.catch_up.plan(skippable_s, catch_up.logged_s(record))

    def go_live(self) -> bool:
        """Prepare for sending a call. Return False if another run has taken over instead."""
        clocks = self.scheduler.catch_up
        if not clocks.is_active:
            return True
        if self.caught_up is not None and not self.caught_up.done():
            self.caught_up.set_result(None)
        if clocks.is_late and self.start_over(f"is {clocks.left_s:.1f} s behind its journal"):
            return False
        clocks.go_live()
        return True

    def start_over(self, reason: str) -> bool:
        """Replace a restored run with one in real time, and return whether that was possible."""
        scheduler = self.scheduler
        if scheduler.on_rerun is None or self.over:
            return False
        self.journal.note_unrecorded(DIVERGED)
        Context().run(scheduler.on_rerun, reason, True)
        return True

    async def go_back_to_lost_stream(self) -> Refused:
        """Have a new run take over, because the agent has read part of a reply that is lost."""
        if self.recover is not None and await self._wait_until_savable() and not self.over:
            self.recover(self, self.record())
        return self.cancel(wire.UNCERTAIN, "a reply that its agent had begun to read is lost")

    def reject_reply(self, entry: Entry, reason: str) -> None:
        """Have a new run ask for a saved reply again, because the agent has used it otherwise."""
        if self.recover is not None and not self.journal.is_inherited(entry.number):
            self.journal.discard(entry)
            self.journal.note_unrecorded(DIVERGED)
            self.recover(self, self.record())
        self.cancel(self.divergence_code, reason)

    def finish(self, reply: wire.RunReply) -> None:
        """End the run with this result, and shut down its scheduler."""
        super().finish(reply)
        self.scheduler.temporary_files.note_result()
        if reply.error is not None and self.scheduler.jobs.are_executing:
            self._stop()  # A time limit leaves the agent's thread running, and a retry may follow.
        else:
            self.scheduler.end(FINISH)
            if self.scheduler.transport is not None:
                self.scheduler.transport.repeat_shared_calls()
            if self.scheduler.jobs.waits_for_loop:  # An abandoned thread may hold a shared lock.
                self.scheduler.fail_open_calls(httpx.TransportError(self.why_over))
            self.scheduler.release()

    @property
    def has_effects(self) -> bool:
        return super().has_effects or self.scheduler.has_attached_sessions

    @property
    def is_reproduction(self) -> bool:
        """Whether it only repeats a sample's actions, and so can have no result."""
        return self.saved_calls is not None and self.saved_calls.has_stood_in

    @property
    def awaits_verdict(self) -> bool:
        return not all(task.done() for task in self.judging)

    async def until_judged(self) -> None:
        """Wait until the journal has the verdicts on all calls that the loop has cancelled."""
        if self.judging:
            await asyncio.wait(self.judging)

    @property
    def stateless_tools(self) -> frozenset[str]:
        return self._gate.stateless

    @property
    def why_over(self) -> str:
        """The error text for a call that is made after the run has been stopped."""
        return str(self.refusal or f"{self.rollout_id}: the run that made this call is over")

    async def unwind(self) -> None:
        """Wait for the threads of a run that was stopped, and give up its temporary folder."""
        scheduler = self.scheduler
        if scheduler.cancelled and scheduler.transport is not None:
            scheduler.transport.calls.close()
            scheduler.fail_open_calls(httpx.TransportError(self.why_over))
        pause_s = 0.001
        while (
            scheduler.cancelled and scheduler.jobs.are_executing and not scheduler.has_stuck_thread
        ):
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, 1.0)
        # The clean-up of a checkpointed object was skipped, but not that of any other step.
        is_intact = scheduler.leaves_sessions and scheduler.has_attached_sessions
        if scheduler.step_marks is not None and (
            not is_intact or scheduler.has_noted(STEP_CONNECTION)
        ):
            scheduler.step_marks.close()
        if scheduler.environments is not None:
            if not scheduler.leaves_sessions:
                await scheduler.environments.close()
            scheduler.environments.release()
        if self.attached is not None and not scheduler.leaves_sessions:
            await self.attached.close()
        self.attached = None
        scheduler.temporary_files.close(has_result=not (self.refusal or scheduler.superseded))

    @property
    def divergence_code(self) -> str:
        """The error code for a run whose replay differs, or whose sessions cannot be rebuilt."""
        return branching.NOT_FORKABLE if self.plan.is_fork else wire.REPLAY_MISMATCH

    def diverge(self, detail: str) -> Refused:
        """Cancel the run because its replay differs from the journal, and return the error.

        If that can save any turns, a new run first takes over.
        """
        if self.replace is not None and not self.over:
            self.replace(self, detail)
        return self.cancel(self.divergence_code, detail)

    def number_for(
        self, server: str, method: str, route: str, digest: str, inputs: str
    ) -> int | None:
        """Return a call's number, or None if it is the next one. Raises ReplayMismatch."""
        scheduler = self.scheduler
        if self.over:
            return None
        kind = server, method, recorded_route(route), digest
        if scheduler.replay is not None:
            number = scheduler.replay.number_for(kind, scheduler.sender)
            is_new = number > self.journal.size
            if is_new or self.journal.entry(number).is_kind(*kind) or not self.leave_replay():
                return number
        scheduler.before_call()
        if self.saved_calls is None:
            return None
        return self.saved_calls.take(kind, inputs, scheduler.sender)

    def _on_stall(self, detail: str) -> None:
        if not self.leave_replay():
            self.diverge(detail)

    def leave_replay(self) -> bool:
        """Let a replay continue as a rerun from where it is, and return whether it can.

        A new run would do twice what this one has done to shared memory, and would end the tasks
        with which this one serves others.
        """
        scheduler = self.scheduler
        journal = self.journal
        if not self.may_leave_replay or self.over or scheduler.replay is None:
            return False
        # A skipped step or a repeated effect explains a difference too, and needs a new run.
        has_other_cause = has_replayed_step(journal) or journal.unrecorded
        # The clocks jump as it goes live.
        is_exposed = scheduler.catch_up.is_observed and scheduler.catch_up.left_s
        if has_other_cause or is_exposed or scheduler.awaits_abandoned_call:
            return False
        if not (scheduler.has_peers or scheduler.has_met_peers):
            return False
        timed = for_rerun(journal.record(), journal.beginning, (), keeps_steps=True)
        journal.forget_order(timed.entries)
        for step in filter(is_user_step, journal.unclaimed()):
            journal.discard(step)
        journal.note_unrecorded(DIVERGED)
        journal.note_resumption("ran_again")
        self.saved_calls = SavedCalls(
            journal,
            partial(_log_difference, self.rollout_id),
            is_rescored=False,
            was_replay=True,
        )
        scheduler.catch_up.excuse()
        scheduler.finish_replay()
        return True

    @property
    def is_behind(self) -> bool:
        """Whether the saved run had come further."""
        if self.saved_calls is None:
            return not self.scheduler.replayed.is_set()
        return self.saved_calls.has_model_calls

    @property
    def is_calling(self) -> bool:
        """Whether it has a call or a step that will end without the help of another run."""
        scheduler = self.scheduler
        if scheduler.replayed.is_set():
            return bool(self.in_flight or scheduler.clock.calls)
        is_pacing = scheduler.replay is not None and scheduler.replay.is_pacing
        return is_pacing or any(number > 0 for number in self.in_flight)

    @property
    def is_paused(self) -> bool:
        return self._gate.closed and not self.over

    @property
    def follows_lost_run(self) -> bool:
        """Whether an earlier run may have got further than the journal that this one continues."""
        return self.plan.cause in _AFTER_A_CRASH and not self.journal.forks

    def note_step(self, entry: Entry) -> None:
        """Note that the loop calls one of the user's steps. Raises if a fork must not skip it."""
        scheduler = self.scheduler
        is_skipped = entry.outcome is not None
        if not entry.route.startswith((PICKLED_OBJECT, ATTACHED_OBJECT)):
            self.has_steps = True
        actions = self.journal.unrecorded
        if is_skipped and self.plan.is_fork and is_first_to_change(entry.route, actions):
            raise self.diverge(f"it would skip the step {entry.route}, which may change its inputs")
        scheduler.has_skipped_step |= is_skipped
        self.open_step_marks()

    def note_attached_tool(self, server: str) -> None:
        """Note that the loop calls a tool whose session outlives a crash."""
        scheduler = self.scheduler
        scheduler.has_attached_tool = True
        scheduler.has_skipped_step |= server in self.journal.revisions and self.is_behind
        self.open_step_marks()

    @property
    def has_step_marks(self) -> bool:
        return self.scheduler.step_marks is not None and self.scheduler.step_marks.has_marks

    @property
    def may_lag_sessions(self) -> bool:
        """Whether a session that survives may have had a call that this run has not made."""
        marks = self.scheduler.step_marks
        if marks is not None and marks.forbids_new_step:
            return True
        tools = self._attached_tools
        if self.saved_calls is not None and self.saved_calls.has_calls_to(tools):
            return True
        return any(call.unused for call in calls_with_last_ids(self.journal.record(), tools))

    @property
    def has_keyless_call(self) -> bool:
        marks = self.scheduler.step_marks
        return marks is not None and any(number in marks.keyless for number in self.in_flight)

    def open_step_marks(self) -> StepMarks | None:
        """Return the record of the rollout's calls that have begun, unless the run needs none."""
        scheduler = self.scheduler
        if scheduler.step_marks is None and self.root is not None and not self.over:
            scheduler.step_marks = StepMarks(
                self.root,
                self.rollout_id,
                self.journal.beginning,
                self.plan.journal,
                skips_steps=self.follows_lost_run and self.plan.way != "rerun_with_steps",
            )
            scheduler.owns_saved_sessions |= self.follows_lost_run and scheduler.step_marks.is_own
        return scheduler.step_marks

    def note_unsaved_tool(self, server: str) -> None:
        """Note a call to a tool whose session is not saved. Raises ReplayMismatch in a replay."""
        what = f"calls the tool {server}, whose state is not saved"
        if self.repeats_ids and self.plan.cause in (*_AFTER_A_CRASH, "rescored"):
            # The lost run may have got further than its journal, and used the same ids there.
            raise ReplayMismatch(f"it {what}")
        self.scheduler.note_own_io(what)

    def note_repeated_effects(self) -> None:
        """Mark the sample if an earlier run may have done the same outside its journal.

        That includes actions after the last snapshot, so it is known only at the end.
        """
        journal = self.journal
        for kind, turns in journal.resumptions if side_effect(journal.unrecorded) else ():
            is_marked = ("repeated_effects", turns) in journal.resumptions
            if kind in (*_AFTER_A_CRASH, "forked") and not is_marked:
                journal.note_resumption("repeated_effects", turns)

    def note_end(self) -> None:
        """Note how far the date of a fork or a rescoring lags."""
        if self.scheduler.catch_up.keeps_date:
            self.clock_lag_s = max(0, self.scheduler.catch_up.wall_lag_ns // 10**9)

    def _stop(self) -> None:
        """End the scheduler and cancel the loop's task."""
        if not self.scheduler.over:
            self.scheduler.jobs.withdraw_queued()
            is_lost = self.refusal is not None and self.refusal.code == wire.SERVER_LOST
            has_successor = self.scheduler.superseded or self.suspended_state is not None
            self.scheduler.leaves_sessions = is_lost or has_successor
        self.scheduler.end(CANCEL)
        for task in self.judging:
            task.cancel()
        super()._stop()

    def move(self, number: int, place: str) -> None:
        """Record what call `number` is waiting for, and start timing it when it is sent."""
        if self.in_flight.get(number, GATE) == GATE and number != ALIGNING:
            self._since_s[number] = self.scheduler.loop.real_time()
        super().move(number, place)

    def leave(self, number: int) -> None:
        """Record that call `number` is no longer in flight."""
        self._since_s.pop(number, None)
        super().leave(number)

    async def _wait_until_savable(self) -> bool:
        """Wait a limited time for the run's steps, which the next run would repeat beside them."""
        for pause_s in STEP_POLL_PAUSES_S if self.aligned else ():
            if self.over or STEP not in self.in_flight.values():
                break
            await asyncio.sleep(pause_s)
        return self.aligned

    def record(self) -> Record:
        """Return the journal's contents, with the latest states of its seeded generators."""
        self.scheduler.save_generators()
        return super().record()

    def is_draining(self, since_s: float) -> bool:
        """Return whether a call that was sent after this time is in flight, or is being handled."""
        for number, place in self.in_flight.items():  # no generator: there are thousands of runs
            if place not in PARKED_AT and self._since_s.get(number, since_s) > since_s:
                return not self.over
        is_busy = self.scheduler.has_ready_callbacks and not self.scheduler.is_busy_waiting
        return is_busy and not is_held(self.scheduler)

    def longest_call(self) -> tuple[Entry, str, float] | None:
        """Return the oldest call that a drain waits for, its place, and its age in seconds."""
        unparked = [
            (since_s, number)
            for number, since_s in self._since_s.items()
            if self.in_flight[number] not in PARKED_AT
        ]
        if not unparked:
            return None
        since_s, number = min(unparked)
        took_s = self.scheduler.loop.real_time() - since_s
        return self.journal.entry(number), self.in_flight[number], took_s

    def _on_idle(self) -> None:
        """React to the loop going idle: queue its journal for disk, and wake a waiting save."""
        self.lacked_files = self.lacked_files or open_files.are_used_up()
        if (
            self.write_ahead is not None
            and self.aligned
            and not self.over
            and self.scheduler.is_idle
        ):
            self.write_ahead.enqueue(self)
        self._gate.wake_drain()


def _log_difference(rollout_id: str, detail: str) -> None:
    Context().run(
        log.warning,
        "%s runs again, and continues live from where it differs from its saved run: %s. "
        "`quiesce run --drill` shows the difference.",
        rollout_id,
        detail,
    )


def rebuild_transport_error(
    kind: str, message: str, request: httpx.Request
) -> httpx.TransportError:
    """Rebuild the httpx error that a journal recorded, so that the loop can receive it."""
    found = getattr(httpx, kind, httpx.TransportError)
    if not (isinstance(found, type) and issubclass(found, httpx.TransportError)):
        found = httpx.TransportError
    return found(message, request=request)
