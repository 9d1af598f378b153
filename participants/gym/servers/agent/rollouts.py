"""What an agent server knows of its rollouts, and what a hold asks of them."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Set
from typing import Literal

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.tracked import TrackedDict
from quiesce.participants.gym.servers.agent.runs import (
    GATE,
    MODEL,
    KeptResult,
    Known,
    Run,
    SavedRun,
)
from quiesce.participants.gym.servers.agent.saved import AgentPart, checked
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.hold.part import Export, Part, Read

Mode = Literal["export", "restart_only"]


class Rollouts(Part[SavedRun | KeptResult]):
    """The `Part` of an agent server. mode: `restart_only` saves no runs, only results."""

    kind: wire.Kind = "agent"
    gate: Gate

    def __init__(self, mode: Mode) -> None:
        self.mode = mode
        self._known = TrackedDict[Known]()
        # Those that may move since they were found parked: a pause need not ask thousands that are.
        self._restless = self._known.changes()
        self._at_model = False  # may some have been found parked at a model call?
        self._left_out: dict[Run, Set[int]] = {}  # and for which calls
        self._closed: OrderedDict[str, wire.RunId] = OrderedDict()  # runs that are over
        self._oldest_incarnation = 0
        self._staged = {}
        self._part = AgentPart(self._known, saves_runs=mode == "export")

    def begin(self) -> None:
        for run, calls in list(self._left_out.items()):
            # Nobody waits for one call in two saves (H8).
            if not self.gate.gives_up or calls.isdisjoint(run.under_way):
                del self._left_out[run]
                self._leave_out(run, left_out=False)
        if self._at_model and not self.gate.holds_replies:
            self._restless.update(dict.fromkeys(self._known.entries))
            self._at_model = False

    def freeze(self) -> None:
        pass  # closed is enough: whatever runs parks by itself

    def blockers(self) -> list[str]:
        if self.mode == "restart_only":
            return []  # nothing of them is saved
        return self._moving()

    def _moving(self) -> list[str]:
        moving, replies_held = list[Run](), self.gate.holds_replies
        for name in list(self._restless):
            run = self._known.entries.get(name)
            threaded = isinstance(run, Run) and run.scheduler.jobs.any
            if threaded and self.gate.still:
                continue  # H5: the drain found it parked, and nothing reaches its journal since
            if isinstance(run, Run) and not run.parked(replies_held=replies_held):
                moving.append(run)
            elif not threaded:  # threads stir nobody
                del self._restless[name]
                self._at_model = self._at_model or replies_held
        return sorted(run.rollout_id for run in moving if run.start_over_reason() is None)

    def give_up(self) -> None:
        self.gate.hold_replies()  # those that wait for a model reply stand at a turn end
        for rollout_id in self.blockers():
            known = self._known.entries[rollout_id]
            if isinstance(known, Run):
                self._leave_out(known, left_out=True)
                # A model call stands at a turn end: it is no reason to be left out again.
                places = known.under_way.items()
                self._left_out[known] = {n for n, at in places if at not in (GATE, MODEL)}

    def _leave_out(self, run: Run, *, left_out: bool) -> None:
        run.left_out = left_out
        self._known.stir(run.rollout_id)

    def export(self, _: wire.Commit) -> Export:
        if self.mode != "restart_only" and (moving := self._moving()):
            raise Refused(wire.BUSY, f"not parked: {', '.join(moving[:100])}")
        self._part.look()
        return self._part.export()

    def before_ahead(self, _: wire.Precopy) -> Iterator[None]:
        yield from self._part.look_at_all(self._stands_still)

    def ahead(self, _: wire.Precopy) -> Export:
        self._part.look(self._stands_still)
        return evolve(self._part.export(), still=self._stands_still)

    def _stands_still(self, rollout_id: str) -> bool:
        """A run at rest changes nothing before it hears something, which its version shows."""
        known = self._known.entries.get(rollout_id)
        return known is not None and (not isinstance(known, Run) or known.scheduler.at_rest)

    def check(self, read: Read) -> tuple[dict[str, SavedRun | KeptResult], wire.Report]:
        return checked(read)

    def activate(self, incarnation: int) -> None:
        for run in self._runs():
            run.cancel(wire.STALE_ATTEMPT, "a snapshot was restored")
        self._oldest_incarnation = incarnation
        self._closed.clear()
        self._known.become(
            {name: _next_run(staged, incarnation) for name, staged in self._staged.items()}
        )
        self._staged = {}

    def live_runs(self) -> int:
        return sum(not run.scheduler.over for run in self._runs())

    def _runs(self) -> list[Run]:
        return [known for known in self._known.entries.values() if isinstance(known, Run)]


def _next_run(known: SavedRun | KeptResult, incarnation: int) -> SavedRun | KeptResult:
    """Run n of the snapshot continues as run n+1 (R3)."""
    attempt_index = known.run.attempt_index + 1
    if isinstance(known, SavedRun):  # it stays the same one: thousands are activated at one instant
        known.run = wire.RunId(incarnation, attempt_index)
        return known
    reply = evolve(known.reply, attempt_index=attempt_index)
    return KeptResult(reply, incarnation, restored=True)
