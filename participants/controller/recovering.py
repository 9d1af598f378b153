"""The steps of RECOVER for one run: whether it waits, moves, or starts over (specs/recover.md)."""

from __future__ import annotations

import contextlib
from collections import Counter
from typing import cast

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import BadValue, Refused
from quiesce.fsm.tables.recover import AWAY, LOST, SILENT
from quiesce.fsm.tables.save import FAILED, OK
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.gym_calls import Recovers, answer_of
from quiesce.participants.controller.rollout import Rollout
from quiesce.participants.controller.routing import NO_ANSWER
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.placement import home, service_of
from quiesce.participants.gym.protocol.recovery import Outlook

_log = logger("quiesce.pump")

SURELY_LOST = frozenset({wire.SERVER_LOST, wire.SERVER_AWAY, wire.GIVEN_UP})
# These have other causes too, which no recovery helps.
PERHAPS_LOST = frozenset({wire.REVISION_MISMATCH, wire.NO_CONTINUATION, wire.CONFLICT})
MAX_RECOVERIES = 16  # L9: of one history; it may be what kills its servers
NO_OUTAGE = 8  # a call that keeps failing while everybody answers counts as so many


def event_of(reason: str) -> str:
    """Of the step `play`. reason: why it brought no result, if it did not."""
    if not reason:
        return OK
    if reason == NO_ANSWER:
        return SILENT
    return LOST if reason in SURELY_LOST | PERHAPS_LOST else FAILED


class Recovering:
    """A Gym without `recover` says nothing of its servers: its runs are recovered where they are,
    without the snapshot."""

    def __init__(self, rl: RlController) -> None:
        self._rl, self._outlook = rl, Outlook()
        self._gym = cast("Recovers", rl.gym) if hasattr(rl.gym, "recover") else None
        self._times = Counter[str]()  # by rollout

    @property
    def informed(self) -> bool:
        return self._gym is not None

    async def recall(self, entry: Rollout, reason: str, *, excused: bool) -> str:
        """Have the snapshot read for whatever was lost. Returns the event. excused: its agent
        server has been away or held, so its silence may be over by now."""
        if self._gym is None:
            return self._count(entry, OK) if reason in SURELY_LOST - {wire.GIVEN_UP} else FAILED
        try:
            self._hear(await answer_of(self._gym.recover()))
        except Refused:
            return AWAY  # the actor itself is
        outlook = self._outlook
        if entry.server in outlook.lost:
            ready = not outlook.reading and await self._replicas(entry)
            return self._count(entry, LOST) if ready else AWAY
        if entry.server in outlook.silent:
            return FAILED if excused and await self._is_stranded(entry) else AWAY
        if entry.server in outlook.held or outlook.reading:
            return AWAY
        self._rl.gate.admit(entry.server)  # it is open, whether or not it has confirmed that
        if reason == NO_ANSWER:
            return OK if excused else FAILED
        if reason in PERHAPS_LOST and outlook.silent - {*await self._rl.agents()}:
            return AWAY  # That server may have restarted, and cannot be told of the snapshot.
        if reason in PERHAPS_LOST and not outlook.losses:
            return FAILED
        if reason == wire.SERVER_AWAY and outlook.silent:
            return OK
        return self._count(entry, OK, NO_OUTAGE if reason == wire.SERVER_AWAY else 1)

    async def move(self, request: wire.RunRequest, reason: str) -> None:
        """L6: run n+1 of the same history."""
        rl, name = self._rl, request.rollout_id
        if (entry := rl.in_flight(request)) is None:
            return
        others = await self._replicas(entry) if entry.server in self._outlook.lost else []
        server = home(name, others or [entry.server])
        async with rl.mutation("recover") as slot:
            if rl.in_flight(request) is not None:
                _log.info("%s is resubmitted to %s: %s", name, server, wire.explained(reason))
                rl.ledger.recover(slot, name, server)
                rl.recoveries.resubmitted(name, entry.attempt_index + 1, reason)

    async def start_over(self, request: wire.RunRequest, reason: str) -> None:
        """L1: it is no fault of a rollout that its server is away."""
        if (entry := self._rl.in_flight(request)) is None:
            return
        away = entry.server in self._outlook.silent and event_of(reason) != FAILED
        if away or reason == wire.GIVEN_UP:
            reason = NO_ANSWER  # which sends it to the next server
        excused = away and self._count(entry, OK) == OK
        await self._rl.start_over(request, reason, counted=not excused)
        self._rl.recoveries.forget(request.rollout_id)
        if not excused:
            self.forget(request.rollout_id)

    def forget(self, rollout_id: str) -> None:
        """Its history has ended."""
        self._times.pop(rollout_id, None)

    async def refresh(self) -> None:
        """Before a run is sent: a server that was given up may be back."""
        if self._outlook.lost and self._gym is not None:
            with contextlib.suppress(Refused):
                now = await answer_of(self._gym.outlook())
                self._hear(evolve(self._outlook, lost=now.lost))

    async def admit_open_servers(self) -> None:
        """Let work go again to servers that did not confirm a release, once they are open."""
        if self._gym is not None:
            with contextlib.suppress(Refused):
                self._hear(outlook := await answer_of(self._gym.recover()))
                for name in self._rl.gate.excluded - outlook.silent - outlook.held:
                    self._rl.gate.admit(name)

    def _hear(self, outlook: Outlook) -> None:
        for name in outlook.lost - self._outlook.lost:
            self._rl.backoffs.cut(name)
        self._outlook, self._rl.avoided = outlook, outlook.lost
        self._rl.recoveries.unreachable = outlook.silent
        for name in outlook.lost:
            self._rl.gate.admit(name)  # runs that wait for it are told that it is given up

    def _count(self, entry: Rollout, event: str, times: int = 1) -> str:
        """L9: the event, or `failed` if it was recovered too often."""
        self._times[entry.rollout_id] += times
        return event if self._times[entry.rollout_id] <= MAX_RECOVERIES else FAILED

    async def _replicas(self, entry: Rollout) -> list[str]:
        service, away = service_of(entry.server), self._outlook.lost | self._outlook.silent
        agents = await self._rl.agents()
        return [name for name in agents if service_of(name) == service and name not in away]

    async def _is_stranded(self, entry: Rollout) -> bool:
        """No replica can take its history, but another agent can begin it anew."""
        try:
            others = set(await self._rl.candidates(entry.anew(NO_ANSWER)))
        except BadValue:
            return False
        others -= self._outlook.silent | self._outlook.lost
        return bool(others) and not await self._replicas(entry)
