"""Replays a finished rollout, to put back what it had shared in memory or to check its result.

Such a replay sends nothing and executes no step. It changes no result, and no snapshot saves it.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property

import httpx

from quiesce.participants.gym.protocol import replays, wire
from quiesce.replay.catch_up import SLACK_S
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.servers.agent.calls import OutgoingCalls, UntimedWork
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.transport import JournalTransport
from quiesce.servers.hold.gate import GateView
from quiesce.servers.runs.rollout_states import build_run_reply
from quiesce.servers.runs.server import ending_of
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.credentials import recorded_route
from quiesce.storage.journal.journal import STEP, Entry, Failure, Record
from quiesce.storage.journal.unrecorded import EVENT, UnrecordedKind
from quiesce.util.jsontext import digest_of
from quiesce.util.reply import Reply

CHECK_S = 0.25
CallKind = tuple[str, str, str, str]  # the server, method, route and digest


class _PartnerScheduler(Scheduler):
    def note_unrecorded(self, kind: UnrecordedKind, what: str) -> None:
        """Unwind the agent before an effect that its journal does not show."""
        if kind != EVENT and (self.cancelled or not self.over):
            raise ThreadCancelled(what)


class PartnerRun(LoopRun):
    """The replay of a finished rollout.

    Attributes:
        group_journals: The journals of its group. A call that one member has made for all, such as
            a judge's, may now fall to this one.
    """

    scheduler_class = _PartnerScheduler
    group_journals: Iterable[Record] = ()

    def cancel_leftover_tasks(self) -> bool:
        """Cancel the run if it leaves tasks that seem to serve no other, and return if it did.

        No journal shows what they did after the rollout's end, and they would do it again.
        """
        root = self.scheduler.subtasks.root
        left = [
            task
            for task in asyncio.all_tasks()
            if (subtask := getattr(task, "subtask", None)) and subtask.root is root
            if not task.cancelling()
        ]
        if not left or self.scheduler.has_met_peers:
            return False
        self.cancel(wire.NOT_RECORDED, "its tasks would continue after its end")
        for task in left:
            task.cancel()
        return True


class CheckedRun(PartnerRun):
    """The replay of a finished rollout at its original date, which shows a change of its agent.

    Attributes:
        new_call: The first call that no journal of its group has, or that is one turn too many.
        calls_of_process: The calls of all such replays in this process.
    """

    new_call: CallKind | None = None
    calls_of_process: set[CallKind]
    _passed_over: Entry | None = None  # the saved call in whose place it has made another

    def _plan_catch_up(self, record: Record, *, is_fast: bool) -> None:  # noqa: ARG002
        self.scheduler.catch_up.keep_date()

    def number_for(
        self, server: str, method: str, route: str, digest: str, inputs: str
    ) -> int | None:
        kind = server, method, recorded_route(route), digest
        if not (self.over or self.new_call):
            self._note_call(kind)
        return super().number_for(server, method, route, digest, inputs)

    def _note_call(self, kind: CallKind) -> None:
        self.calls_of_process.add(kind)
        self._calls[kind] += 1
        is_extra_turn = kind in self._saved_turns and self._calls[kind] > self._saved_calls[kind]
        if is_extra_turn or kind not in self._kinds_of_group:
            self.new_call = kind
        elif self.scheduler.replay is not None and not self.scheduler.is_concurrent:
            journal = self.journal
            if journal.unreplayed and not (due := journal.entry(journal.issued + 1)).is_kind(*kind):
                self._passed_over = due

    @cached_property
    def _calls(self) -> Counter[CallKind]:
        return Counter()

    @cached_property
    def _saved_calls(self) -> Counter[CallKind]:
        assert self.plan.journal is not None
        return Counter(map(_kind_of, self.plan.journal.entries))

    @cached_property
    def _saved_turns(self) -> Counter[CallKind]:
        assert self.plan.journal is not None
        entries = self.plan.journal.entries
        return Counter(_kind_of(it) for it in entries if it.committed and not it.unused)

    @cached_property
    def _kinds_of_group(self) -> set[CallKind]:
        return {_kind_of(entry) for journal in self.group_journals for entry in journal.entries}

    @property
    def is_quiet(self) -> bool:
        """Whether it only waits, as for a member of its group that is not replayed."""
        scheduler = self.scheduler
        is_sleeping = scheduler.clock.is_sleeping() and scheduler.replay is None
        return not (self.is_calling or scheduler.is_working or is_sleeping)

    def outcome(self) -> str | None:
        """Return how it has ended, or None if that says nothing about the agent."""
        if self.new_call:
            return replays.outcome_of_new_call(self.new_call)
        if self.over or self.work is None or not self.work.done():
            return self._omission([_kind_of(self._passed_over)]) if self._passed_over else None
        reply = build_run_reply(self, *ending_of(self.work))
        return self._omission(self._saved_turns) or replays.outcome_of(reply.result, reply.error)

    def _omission(self, kinds: Iterable[CallKind]) -> str | None:
        """Return the outcome of a replay that has left out a turn among these calls, or None."""
        for kind in kinds:
            # Another rollout may have made the call for all, or have put its reply into a cache.
            is_shared = not self._calls[kind] and kind in self.calls_of_process
            if self._calls[kind] < self._saved_turns[kind] and not is_shared:
                return f"{replays.REQUEST} {digest_of(['without', *kind])}"
        return None


def _kind_of(entry: Entry) -> CallKind:
    return entry.server, entry.method, entry.route, entry.digest


async def until_ended_or_quiet(runs: Sequence[CheckedRun]) -> None:
    """Wait for these replays, but not for those that have been waiting for a while."""
    quiet_s = 0.0
    while quiet_s < SLACK_S and (
        left := {it.work: it for it in runs if it.work and not it.work.done()}
    ):
        calls = sum(run.scheduler.calls_made for run in runs)
        await asyncio.wait(left, timeout=CHECK_S)
        has_called = calls != sum(run.scheduler.calls_made for run in runs)
        is_quiet = not has_called and all(run.over or run.is_quiet for run in left.values())
        quiet_s = quiet_s + CHECK_S if is_quiet else 0.0


class _SavedOutcomes(OutgoingCalls):
    _run: PartnerRun

    def _request_rebuild(self, entry: Entry, request: httpx.Request) -> None:
        """Do nothing, because its sessions have ended."""

    def begin(self, entry: Entry, *_: object) -> None:
        """Answer a call that has no outcome from the group's journals, or else end the replay."""
        run = self._run
        if run.plan.journal is not None and entry.number <= len(run.plan.journal.entries):
            return  # The rollout has finished without waiting for it.
        for saved in (each for journal in run.group_journals for each in journal.entries):
            is_equal = saved.is_kind(entry.server, entry.method, entry.route, entry.digest)
            if is_equal and saved.outcome and saved.revision is None and saved.server != STEP:
                run.journal.settle(entry, saved.outcome, run.run.attempt_index)
                run.scheduler.enqueue_outcome(entry.number, saved.outcome)
                return
        run.cancel(wire.NOT_RECORDED, f"its call {entry.number} is new")

    begin_step = begin  # type: ignore[assignment]


class PartnerTransport(JournalTransport):
    """Answers calls and steps only from journals."""

    def __init__(self, run: PartnerRun, gate: GateView, router: ServiceRouter) -> None:
        super().__init__(run, gate, router, _SavedOutcomes)

    def repeat_shared_calls(self) -> None:
        """Do nothing, because this replay sends nothing."""

    def step_now(
        self,
        name: str,
        digest: str,
        _: Callable[[], Reply | Failure],
        inputs: str = "",
        extras: UntimedWork | None = None,
    ) -> Reply | Failure:
        def refuse() -> Reply | Failure:
            raise self._run.cancel(wire.NOT_RECORDED, f"its step {name!r} is new")

        return super().step_now(name, digest, refuse, inputs, extras)
