"""Replays a finished rollout, only to put back what it had shared in its process's memory.

Such a replay sends nothing and executes no step. It has no result, and no snapshot saves it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

import httpx

from quiesce.participants.gym.protocol import wire
from quiesce.replay.scheduler import Scheduler
from quiesce.replay.thread_jobs import ThreadCancelled
from quiesce.servers.agent.calls import OutgoingCalls
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.transport import JournalTransport
from quiesce.servers.hold.gate import GateView
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import STEP, Entry, Failure, Record
from quiesce.storage.journal.unrecorded import EVENT, UnrecordedKind
from quiesce.util.reply import Reply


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
        self, name: str, digest: str, _: Callable[[], Reply | Failure], inputs: str = ""
    ) -> Reply | Failure:
        def refuse() -> Reply | Failure:
            raise self._run.cancel(wire.NOT_RECORDED, f"its step {name!r} is new")

        return super().step_now(name, digest, refuse, inputs)
