"""What a hold asks of the loops of an agent server: who moves, and who is left out."""

from __future__ import annotations

import asyncio
from collections.abc import Set
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import weights, wire
from quiesce.participants.gym.servers.agent.runs import PARKED_AT, LoopRun
from quiesce.participants.gym.servers.agent.waiting import stand_still
from quiesce.participants.gym.servers.hold.part import Export, Read
from quiesce.participants.gym.servers.hold.routes import Route
from quiesce.participants.gym.servers.hold.state import now_s
from quiesce.participants.gym.servers.runs.known import (
    MODEL,
    KeptResult,
    SavedRun,
)
from quiesce.participants.gym.servers.runs.saved import AgentPart, checked
from quiesce.participants.gym.servers.runs.server import Mode, RunServer

REPLAY_POLL_S = 0.02


class Rollouts(RunServer[LoopRun]):
    """The `Part` of an agent server. mode: `restart_only` saves no runs, only results."""

    def __init__(self, mode: Mode, *common: Any) -> None:
        super().__init__(*common)
        self.mode = mode
        # Those that may move since they were found parked: a pause need not ask thousands that are.
        self._restless = self._known.changes()
        self._at_model = False  # may some have been found parked at a model call?
        self._left_out: dict[LoopRun, Set[int]] = {}  # and for which calls
        self._part = AgentPart(self._known, saves_runs=mode == "export")
        self.app.routes[weights.STOP_CLOCKS] = Route(wire.Control, self._stop_clocks)
        self.app.routes[f"{wire.CHECKPOINT}/drain"] = Route(wire.Drain, self._drain)
        precopy = f"{wire.CHECKPOINT}/precopy"
        self.app.routes[precopy] = evolve(self.app.routes[precopy], work=self._precopy)

    async def _precopy(self, message: wire.Precopy) -> wire.Report:
        """Wait for replays to finish first, so that they do not lengthen the pause."""
        runs = map(self._known.entries.get, self._restless)
        replaying = [run for run in runs if isinstance(run, LoopRun) and run.is_replaying]
        end_s = now_s() + message.timeout_s / 3
        while replaying and not self.gate.closed and now_s() < end_s:
            await asyncio.sleep(REPLAY_POLL_S)
            replaying = [run for run in replaying if run.is_replaying]
        return await self.gate.precopy(message)

    async def _stop_clocks(self, message: wire.Control) -> wire.Report:
        if self.gate.closed and self.gate.fence == message.fence:
            runs = (run for run in self._known.entries.values() if isinstance(run, LoopRun))
            self._detach(stand_still(self.gate, runs))
        return self.gate.status()

    def begin(self) -> None:
        for run, calls in list(self._left_out.items()):
            # Nobody waits for one call in two saves (H8).
            if not self.gate.gives_up or calls.isdisjoint(run.under_way):
                del self._left_out[run]
                self._leave_out(run, left_out=False)
        if self._at_model and not self.gate.holds_replies:
            self._restless.update(dict.fromkeys(self._known.entries))
            self._at_model = False

    def blockers(self) -> list[str]:
        if self.mode == "restart_only":
            return []  # nothing of them is saved
        return self._moving()

    async def _drain(self, message: wire.Drain) -> wire.Report:
        """Also say whether stateless tools are still working, which a weight update must know."""
        report, entries = await self.gate.drain(message), self._known.entries
        runs = (entries.get(name) for name in self._restless)
        calls = sum(isinstance(run, LoopRun) and run.waits_for_stateless_call for run in runs)
        return evolve(report, counts={weights.STATELESS_CALLS: calls}) if calls else report

    def _moving(self) -> list[str]:
        moving, replies_held = list[LoopRun](), self.gate.holds_replies
        for name in list(self._restless):
            run = self._known.entries.get(name)
            threaded = isinstance(run, LoopRun) and run.scheduler.jobs.any
            if threaded and self.gate.still:
                continue  # H5: the drain found it parked, and nothing reaches its journal since
            if isinstance(run, LoopRun) and not run.parked(replies_held=replies_held):
                moving.append(run)
            elif isinstance(run, LoopRun) and run.waits_for_stateless_call:
                run.stand_still_if_parked()  # it stays listed, since every hold must stop its clock
            elif not threaded:  # threads stir nobody
                del self._restless[name]
                self._at_model = self._at_model or replies_held
        return sorted(run.rollout_id for run in moving if run.start_over_reason() is None)

    def give_up(self) -> None:
        self.gate.hold_replies()  # those that wait for a model reply stand at a turn end
        for rollout_id in self.blockers():
            known = self._known.entries[rollout_id]
            if isinstance(known, LoopRun):
                self._leave_out(known, left_out=True)
                # A model call stands at a turn end: it is no reason to be left out again.
                places = known.under_way.items()
                self._left_out[known] = {n for n, at in places if at not in (*PARKED_AT, MODEL)}

    def _succeeds(self, run: LoopRun, successor: LoopRun) -> None:
        """A snapshot that is without the one is without the other."""
        if self._left_out.pop(run, None) is not None:
            successor.left_out, self._left_out[successor] = True, frozenset()

    def _leave_out(self, run: LoopRun, *, left_out: bool) -> None:
        run.left_out = left_out
        self._known.stir(run.rollout_id)

    def export(self, _: wire.Commit) -> Export:
        if self.mode != "restart_only" and (moving := self._moving()):
            raise Refused(wire.BUSY, f"not parked: {', '.join(moving[:100])}")
        self._part.look()
        return self._part.export()

    def _stands_still(self, rollout_id: str) -> bool:
        """A run at rest changes nothing before it hears something, which its version shows."""
        known = self._known.entries.get(rollout_id)
        return known is not None and (not isinstance(known, LoopRun) or known.scheduler.at_rest)

    def check(self, read: Read) -> tuple[dict[str, SavedRun | KeptResult], wire.Report]:
        return checked(read)
