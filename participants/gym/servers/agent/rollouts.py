"""The agent server's side of a hold, which tracks the active runs and leaves out stragglers."""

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
    """The `Part` of an agent server. With `mode="restart_only"` it saves results but no runs."""

    def __init__(self, mode: Mode, *common: Any) -> None:
        super().__init__(*common)
        self.mode = mode
        # The runs that may have become active since they were found parked. A pause checks only
        # these, not the thousands that are still parked.
        self._restless = self._known.changes()
        self._at_model = False  # some runs may count as parked only because replies are held
        self._left_out: dict[LoopRun, Set[int]] = {}  # with the calls that made each a straggler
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
        """Stop the clocks of the parked runs until the current hold ends."""
        if self.gate.closed and self.gate.fence == message.fence:
            runs = (run for run in self._known.entries.values() if isinstance(run, LoopRun))
            self._detach(stand_still(self.gate, runs))
        return self.gate.status()

    def begin(self) -> None:
        for run, calls in list(self._left_out.items()):
            # A run stays left out while the same call hangs, so only one save waits for it (H8).
            if not self.gate.gives_up or calls.isdisjoint(run.under_way):
                del self._left_out[run]
                self._leave_out(run, left_out=False)
        if self._at_model and not self.gate.holds_replies:
            self._restless.update(dict.fromkeys(self._known.entries))
            self._at_model = False

    def blockers(self) -> list[str]:
        if self.mode == "restart_only":
            return []  # no runs are saved, so none can block a save
        return self._moving()

    async def _drain(self, message: wire.Drain) -> wire.Report:
        """Drain, and report the stateless calls in flight, which a weight update needs to know."""
        report, entries = await self.gate.drain(message), self._known.entries
        runs = (entries.get(name) for name in self._restless)
        calls = sum(isinstance(run, LoopRun) and run.waits_for_stateless_call for run in runs)
        return evolve(report, counts={weights.STATELESS_CALLS: calls}) if calls else report

    def _moving(self) -> list[str]:
        """Return the ids of the saveable runs that are not parked, and prune `_restless`."""
        moving, replies_held = list[LoopRun](), self.gate.holds_replies
        for name in list(self._restless):
            run = self._known.entries.get(name)
            threaded = isinstance(run, LoopRun) and run.scheduler.jobs.any
            if threaded and self.gate.still:
                continue  # the drain found it parked, and its journal cannot change now (H5)
            if isinstance(run, LoopRun) and not run.parked(replies_held=replies_held):
                moving.append(run)
            elif isinstance(run, LoopRun) and run.waits_for_stateless_call:
                run.stand_still_if_parked()  # it stays listed, since every hold must stop its clock
            elif not threaded:  # threads send no notification, so their runs stay listed
                del self._restless[name]
                self._at_model = self._at_model or replies_held
        return sorted(run.rollout_id for run in moving if run.start_over_reason() is None)

    def give_up(self) -> None:
        self.gate.hold_replies()  # this parks the runs that only wait for a model reply
        for rollout_id in self.blockers():
            known = self._known.entries[rollout_id]
            if isinstance(known, LoopRun):
                self._leave_out(known, left_out=True)
                # A model call can be parked, so it is no reason to leave the run out again.
                places = known.under_way.items()
                self._left_out[known] = {n for n, at in places if at not in (*PARKED_AT, MODEL)}

    def _succeeds(self, run: LoopRun, successor: LoopRun) -> None:
        """Leave the successor out of the snapshot if the run that it replaces was left out."""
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
        """Return whether the rollout cannot change without its journal's version changing.

        That holds for an idle run, which changes nothing until it receives an event.
        """
        known = self._known.entries.get(rollout_id)
        return known is not None and (not isinstance(known, LoopRun) or known.scheduler.at_rest)

    def check(self, read: Read) -> tuple[dict[str, SavedRun | KeptResult], wire.Report]:
        return checked(read)
