"""The side of a resource server that handles holds, saves, restores and control messages."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import branching, recovery, wire
from quiesce.participants.gym.protocol.tracked import TrackedDict
from quiesce.participants.gym.servers.hold.gate import Gate
from quiesce.participants.gym.servers.hold.part import Export, Part, Read
from quiesce.participants.gym.servers.hold.spares import Spares
from quiesce.participants.gym.servers.http.asgi import log_raised
from quiesce.participants.gym.servers.http.kept import KeptReplies
from quiesce.participants.gym.servers.resource import sessions as saved
from quiesce.participants.gym.servers.resource.calls import Calls
from quiesce.participants.gym.servers.resource.sessions import Mode, Session
from quiesce.participants.gym.servers.resource.states import States

log = logger("quiesce.gym.resource")

LOOKUP_PATIENCE_S = 5.0


class HeldSessions(Part[Session]):
    """The base class of `ResourceServer`, which implements `Part` for its sessions."""

    kind: wire.Kind = "resource"
    # Numbers the generations of sessions in this process. A restore starts a new one, so that an
    # app without a codec does not find the old sessions.
    _lives = itertools.count()

    def __init__(
        self, name: str, root: Path | str, states: States, mode: Mode, *, forkable: bool
    ) -> None:
        self._forkable = forkable
        self.name, self.mode, self.isolation, self._states = name, mode, states.isolation, states
        self._sessions = TrackedDict[Session]()
        shared = self.isolation == "shared"
        self._part = saved.SessionsPart(self._sessions, states.codec, mode, shared=shared)
        self._left_out: dict[str, object] = {}  # the call that each left-out rollout is stuck in
        self._staged = {}
        self._calls, self._kept = Calls(), KeptReplies()
        self._unmarked = 0  # number of calls in flight that belong to no rollout
        self._retiring: dict[str, asyncio.Task[None]] = {}
        self._frozen = False
        self._oldest_incarnation = 0
        self._used, self._life = False, next(self._lives)
        self.gate = Gate(self, root)
        self._spares = Spares[Session](self.gate, self._heed, lambda session: session.revision)

    @property
    def _shared(self) -> bool:
        """Whether the sessions are saved as one shared state, which any call may change."""
        return (self.isolation, self.mode) == ("shared", "export")

    async def _retire(self, message: wire.Retire) -> wire.Report:
        await self.gate.until_open()
        busy = self._calls.running()
        for rollout_id in message.rollouts:
            if rollout_id not in busy:
                self._forget_if_over(rollout_id, message.incarnation)
            elif rollout_id not in self._retiring:
                waiting = self._retire_after_calls(rollout_id, message.incarnation)
                self._retiring[rollout_id] = asyncio.create_task(waiting)
        return self.gate.status()

    async def _retire_after_calls(self, rollout_id: str, incarnation: int) -> None:
        """Drop a session after its call in flight, which would otherwise write to it again."""
        try:
            while True:
                await self.gate.until_open()
                async with self._calls.turn_of(rollout_id):
                    if not self.gate.closed:
                        self._forget_if_over(rollout_id, incarnation)
                        return
        except Exception as error:  # noqa: BLE001  the codec is user code
            log_raised(log, f"drop_session({rollout_id!r})", error)
        finally:
            del self._retiring[rollout_id]

    def _forget_if_over(self, rollout_id: str, incarnation: int) -> None:
        session = self._sessions.entries.get(rollout_id)
        if session is not None and session.run.incarnation <= incarnation:
            self._forget(rollout_id)

    async def _inventory(self, incarnation: int) -> list[str]:
        sessions = self._sessions.entries.items()
        return [name for name, session in sessions if session.run.incarnation <= incarnation]

    def _check_forkable(self) -> None:
        """Raise Refused(not_forkable) unless sessions can be forked safely (B4).

        A fork sends what its parent sent. An app that finds sessions by anything in those requests
        would apply the fork's calls to the parent.
        """
        if self.mode == "restart_only":
            why = "it has no state to copy: give it a codec"
        elif self.isolation == "shared":
            why = "its sessions share their state"
        elif not self._forkable:
            why = f"pass forkable=True if it finds sessions by the header {wire.ROLLOUT} alone"
        else:
            return
        raise Refused(branching.NOT_FORKABLE, f"{self.name} cannot fork a session: {why}")

    async def _lookup(self, message: branching.Lookup) -> branching.Copy:
        """Return a copy of a rollout's session for a fork.

        A fork can do without one, so a long call or a failing codec gives an empty copy.
        """
        rollout_id = message.rollout_id
        with contextlib.suppress(TimeoutError, Refused):
            async with asyncio.timeout(LOOKUP_PATIENCE_S), self._calls.turn_of(rollout_id):
                session = self._sessions.entries.get(rollout_id)
                # A session that the last hold left out is consistent again, as its call has ended.
                whole = session is not None and not session.uncertain and session.state is None
                if whole and self._forkable and not self._shared:
                    return branching.Copy(session=self._part.record(rollout_id))
        return branching.Copy()

    async def _offer(self, message: branching.Offer) -> wire.Report:
        """Store the copy of a parent's session, from which a fork's session is built (B4)."""
        self._check_forkable()
        if message.session is not None:
            own = message.session | {"rollout_id": message.rollout_id, "lineage": message.lineage}
            try:
                spares, _ = saved.checked(lambda _: iter([own]))
            except ValueError as problem:
                raise Refused(wire.BAD_REQUEST, f"session: {problem}") from None
            if self.mode == "export" and spares[message.rollout_id].log.behind:
                why = "its clients know it by the id that its handshake gave them"
                raise Refused(branching.NOT_FORKABLE, f"{self.name} cannot fork a session: {why}")
            # A session read by a `recall` is the fork's own, and newer than the parent's.
            known = self._spares.by_rollout.get(message.rollout_id)
            if known is None or known.lineage != message.lineage:
                self._spares.add(spares)
        return self.gate.status()

    def _heed(self, message: recovery.Recall) -> None:
        """Drop all sessions if a `recall` message says to forget everything (L7)."""
        if message.forget:
            self._staged = {}
            self.activate(self._oldest_incarnation)

    def _forget(self, rollout_id: str) -> None:
        self._sessions.drop(rollout_id)
        self._kept.drop(rollout_id)
        self._spares.by_rollout.pop(rollout_id, None)
        self._states.clear_away(rollout_id)

    def begin(self) -> None:
        self._frozen = False
        for rollout_id, call in list(self._left_out.items()):
            # A call that one save stopped waiting for does not delay the next (H8).
            if not self.gate.gives_up or self._calls.under_way.get(rollout_id) is not call:
                del self._left_out[rollout_id]
                self._leave_out(rollout_id, left_out=False)

    def freeze(self) -> None:
        self._frozen = True

    def blockers(self) -> list[str]:
        """Return the rollouts whose calls in flight may change what is saved."""
        if self._shared:
            others = ["calls without a rollout"] * bool(self._unmarked)
            return [*sorted(self._calls.under_way), *others]
        return sorted(filter(self._is_saved, self._calls.under_way))

    def _is_saved(self, rollout_id: str) -> bool:
        session = self._sessions.entries.get(rollout_id)
        return session is not None and session.start_over_reason(self.mode) is None

    def give_up(self) -> None:
        if self._shared:
            return  # a call affects the shared state, so no session can be left out
        for rollout_id in self._calls.under_way:
            self._leave_out(rollout_id, left_out=True)
        self._left_out.update(self._calls.under_way)

    def _leave_out(self, rollout_id: str, *, left_out: bool) -> None:
        if session := self._sessions.entries.get(rollout_id):
            session.left_out = left_out
            self._sessions.stir(rollout_id)

    def export(self, _: wire.Commit) -> Export:
        if self._shared:
            torn = [name for name, known in self._sessions.entries.items() if known.uncertain]
            if torn:
                raise Refused(wire.UNCERTAIN, f"shared state after: {', '.join(torn[:100])}")
        self._part.others += bool(self._unmarked)  # such a call may have changed any session
        self._part.look()
        return self._part.export()

    def before_ahead(self, _: wire.Precopy) -> Iterator[None]:
        yield from self._part.look_at_all(self._stands_still)

    def ahead(self, _: wire.Precopy) -> Export:
        """Export the idle sessions, or none if a call might change any session."""
        self._part.look(self._stands_still)
        return evolve(self._part.export(), still=self._stands_still)

    def _stands_still(self, name: str) -> bool:
        alone = self.isolation != "shared" and not self._unmarked
        return alone and name in self._sessions.entries and name not in self._calls.under_way

    def check(self, read: Read) -> tuple[dict[str, Session], wire.Report]:
        return saved.checked(read)

    def activate(self, incarnation: int) -> None:
        """Replace the live sessions with the staged ones.

        This may be repeated if a codec raised, because an import replaces the session. If a call of
        an older run is still running, only its own rollout waits for it (see `_undo`).
        """
        running = self._calls.running()
        for rollout_id in self._sessions.entries.keys() - running:
            self._states.clear_away(rollout_id)
        self._oldest_incarnation, self._kept = incarnation, KeptReplies()
        self._spares.clear()
        self._life = next(self._lives) if self._used else self._life
        self._sessions.become({})
        there = {
            name: session
            for name, session in self._staged.items()
            if name in running or self._states.puts(name, session.state)
        }
        for name, session in there.items():
            session.run = wire.RunId(incarnation, session.run.attempt_index + 1)
            session.left_out = name in running
            if not session.left_out:
                session.state = None
        self._sessions.become(there)
        self._staged, self._left_out = {}, {}
        self._calls.end_runs()

    def share(self, _: str, restored: Mapping[str, Session]) -> Mapping[str, Any]:
        return self._part.share(restored)

    def _undo(self, rollout_id: str) -> None:
        """Replace a session with its saved state, after a call that outlived a restore."""
        self._states.clear_away(rollout_id)
        session = self._sessions.entries.get(rollout_id)
        if session is not None and self._states.puts(rollout_id, session.state):
            session.left_out, session.state = False, None
        else:
            self._sessions.drop(rollout_id)

    def live_runs(self) -> int:
        return len(self._sessions.entries)
