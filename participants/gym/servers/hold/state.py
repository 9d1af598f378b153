"""Tracks whether a Gym server is held, by which fence, and until when (specs/hold.md, H1 and H3).

All state changes are synchronous, so a message takes effect either completely or not at all.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping
from typing import Any, Literal, Protocol

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running import gc_control
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.hold import HOLD
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.weights import HEADER as WEIGHTS_HEADER
from quiesce.participants.gym.protocol.weights import WeightsState, pause_id
from quiesce.participants.gym.servers.hold.part import Part

log = logger("quiesce.gym.gate")


class GateView(Protocol):
    """A server's gate as one run sees it. `Hold` implements it."""

    @property
    def closed(self) -> bool:
        """Whether a pause blocks new work."""

    @property
    def still(self) -> bool:
        """Whether a pause has drained, so that no saved state may change."""

    @property
    def holds_replies(self) -> bool:
        """Whether model replies are held back until the pause ends."""

    @property
    def weights(self) -> WeightsState | None:
        """The newest known version of the weights and whether they are updating, or None."""

    @property
    def stateless(self) -> frozenset[str]:
        """The names of the services that keep no state between calls."""

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds, checking it whenever the gate changes."""

    async def until_open(self) -> None:
        """Wait until no pause blocks new work."""

    def stir(self) -> None:
        """Wake a save that waits for calls in flight, so that it checks them again."""

    def touch(self, *, included: bool = True) -> None:
        """Report a state change. In a drained pause, an `included` one spoils the save."""


class Hold:
    """The state machine, fence and lease of a server's hold.

    Attributes:
        moved: Whether the part changed while the server had to be quiet.
        weights: The newest state of the weights that this server has received.
        on_weights: Called with the previous and the new state when `weights` changes.
        stateless: The services that keep no state between calls.
    """

    def __init__(self, part: Part[Any]) -> None:
        self.part = part
        self.drain_mode: Literal["calls", "none"] = "calls"
        self.fence: Fence | None = None
        self.moved = False
        self.weights: WeightsState | None = None
        self.on_weights: Callable[[WeightsState | None, WeightsState], None] = lambda _, __: None
        self.stateless = frozenset[str]()
        self._machine = Machine(HOLD)
        self._lease_end_s = 0.0
        self._waiting_since_s: list[float] = []  # when each call began to wait for the current hold
        self._ended_by = ""  # the event of HOLD that ended the hold of the current fence
        self._ended_restore = False
        self._over = threading.Event()  # set when the hold ends; each hold has a new one
        self._turned = asyncio.Event()  # set, and then replaced, whenever the gate changes
        self._stirred = asyncio.Event()  # set when the blockers may have changed

    # -- for the server behind the gate --------------------------------------------------------

    @property
    def phase(self) -> str:
        """The name of the current state of the pause's state machine."""
        return self._machine.state

    @property
    def closed(self) -> bool:
        """Whether new work is blocked, as it is from prepare or fence until the release."""
        return self.phase != hold.OPEN

    @property
    def still(self) -> bool:
        """Whether nothing may change at all, from the end of the drain until the release."""
        return self.closed and self.phase not in hold.STOPPING

    @property
    def holds_replies(self) -> bool:
        """Whether model replies are held back. With drain="none" that starts at closing (H5)."""
        return self.still or (self.closed and self.drain_mode == "none")

    def seen_by(self, during_pause: str) -> GateView:
        """Return this gate as it applies to a run with this `RunRequest.during_pause` (U12)."""
        return _EvaluationGate(self, during_pause) if during_pause else self

    def is_held_by(self, pause: str) -> bool:
        """Return whether the pause with this id holds the server. A save's fence never matches."""
        state = self.weights
        if state is None or not (self.closed and state.paused and state.fence == self.fence):
            return False
        return pause_id(state.fence) == pause

    def receive_context(self, headers: Mapping[str, str]) -> None:
        """Store the context that the trainer sends in the headers of every request."""
        self.receive_weights(headers.get(WEIGHTS_HEADER))
        if (services := headers.get(wire.STATELESS)) is not None:
            self.stateless = frozenset(filter(None, services.split(",")))

    def receive_weights(self, header: str | None) -> None:
        """Store the weights' state from a request header, if it is the newest of this job (U9)."""
        state = None if header is None else WeightsState.decoded(header)
        if state is None or (self.fence is not None and self.fence.root != state.fence.root):
            return
        if state.follows(before := self.weights):
            self.weights = state
            self.on_weights(before, state)
            self._turn()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Make a call wait for a condition, which is checked whenever the gate changes.

        During a hold, the wait counts as time that a rollout has lost (H22).
        """
        if self.closed and not condition():
            self._waiting_since_s.append(now_s())
        while not condition():
            await self._turned.wait()

    async def until_open(self) -> None:
        while self.closed:
            await self._turned.wait()

    def hold_replies(self) -> None:
        """Switch to drain="none", so that rollouts waiting for the model meet the deadline."""
        self.drain_mode = "none"
        self._turn()

    def stir(self) -> None:
        """Wake a waiting drain, because its blockers may have changed."""
        self._stirred.set()

    def touch(self, *, included: bool = True) -> None:
        """Report a change of state, and wake a waiting drain.

        If the server has to be quiet and the state is `included` in its part, the change
        invalidates the save (S4, H9).
        """
        self.moved = self.moved or (included and self.still)
        self.stir()

    # -- which messages are accepted -----------------------------------------------------------

    def _check(self, name: str, message: wire.Control) -> None:
        """Raise `Refused` if the message is not allowed now. `name` is a key of `hold.MESSAGES`."""
        self._admit(name, message)
        if self.phase not in hold.MESSAGES[name].accepted_in:
            raise self._wrong_phase(name)

    def _admit(self, name: str, message: wire.Control, *, take_over: bool = False) -> None:
        """Refuse a stale fence, or adopt a newer one and end the older hold (H1)."""
        self._lapse_if_due()
        fence, known = message.fence, self.fence
        if known is not None and fence.root != known.root:
            if self.part.live_runs() and not take_over:
                raise Refused(
                    wire.FOREIGN_ROOT,
                    f"rollouts of another job live here (its root is {known.root}): give this job "
                    "servers of its own, or end those with restore(if_foreign='take_over')",
                )
            self._adopt(fence)
        elif known is None or fence > known:
            self._adopt(fence)
        elif fence < known:
            raise Refused(wire.STALE_FENCE, f"{message.label}: a newer fence is known: {known}")
        elif self._ended_by:
            event = hold.MESSAGES[name].event
            if code := hold.refusal_after(self._ended_by, event, restoring=self._ended_restore):
                raise Refused(code, f"{message.label}: this hold has ended ({self._ended_by})")

    def _adopt(self, fence: Fence) -> None:
        """Switch to a newer fence, and end the pause of the older one if it still lasts."""
        if self.closed:
            log.warning("hold of %s ended by the newer %s", self.fence, fence)
            self._let_go(hold.NEWER)
        self.fence, self._ended_by, self._ended_restore = fence, "", False
        self.moved = False

    def _wrong_phase(self, name: str) -> Refused:
        """Return the error for a message that the current phase does not allow."""
        why = ": was it started anew since the others stopped?" if self.phase == hold.OPEN else ""
        return Refused(wire.INVALID_PHASE, f"{name} is not possible while {self.phase}{why}")

    # -- closing and opening -------------------------------------------------------------------

    def _close(self, event: str, lease_s: float) -> None:
        """Pause the server by this state machine event, for `lease_s` unless renewed."""
        self._machine.fire(event)
        self._over, self._waiting_since_s = threading.Event(), []
        self._renew(lease_s)
        gc_control.defer_collections(self, held=True)
        self.part.begin()
        self._turn()

    def _let_go(self, event: str) -> None:
        """Reopen the gate after a resume, a rollback, an expired lease or a newer fence."""
        self._ended_by, self._ended_restore = event, self.phase in hold.RESTORING
        if self._ended_restore and event != hold.RESUME:
            self.part.drop()
        self._machine.fire(event)
        self._over.set()
        gc_control.resume_collections(self)
        self._turn()

    def _waits(self) -> dict[str, int]:
        """Return how long the hold has made calls wait so far, as the counts of a report."""
        waited_s = now_s() * len(self._waiting_since_s) - sum(self._waiting_since_s)
        runs = self.part.live_runs() if self.part.kind == "agent" else 0
        return {wire.WAITED_US: round(waited_s * 1e6), wire.LIVE_RUNS: runs}

    def _renew(self, lease_s: float) -> None:
        """Make the pause expire `lease_s` from now, unless it is renewed again (H3).

        Earlier timers are not cancelled. They find that the lease has not expired, and do nothing.
        """
        self._lease_end_s = now_s() + lease_s
        asyncio.get_running_loop().call_at(self._lease_end_s, self._lapse_if_due)

    def _lapse_if_due(self) -> None:
        """End the hold if its lease has expired.

        Every message calls this too, because after a stall messages are handled before timers.
        """
        if self.closed and now_s() >= self._lease_end_s:
            log.warning("hold of %s ended: its lease was not renewed", self.fence)
            self._let_go(hold.LAPSE)

    def _turn(self) -> None:
        """Wake everything that waits for the gate to change."""
        self._turned.set()
        self._turned = asyncio.Event()
        self.stir()


class _EvaluationGate:
    """The gate for a run that began inside a pause. Every hold but that pause closes it."""

    def __init__(self, hold: Hold, pause: str) -> None:
        self._hold, self._pause = hold, pause
        self.until, self.stir, self.touch = hold.until, hold.stir, hold.touch

    @property
    def closed(self) -> bool:
        """Whether new work is blocked by a pause other than the one this run began in."""
        return self._hold.closed and not self._hold.is_held_by(self._pause)

    @property
    def still(self) -> bool:
        """Whether another pause than the run's own has drained, so nothing may change."""
        return self._hold.still and self.closed

    @property
    def holds_replies(self) -> bool:
        """Whether another pause than the run's own holds back model replies."""
        return self._hold.holds_replies and self.closed

    @property
    def weights(self) -> WeightsState | None:
        """The newest known version of the weights and whether they are updating, or None."""
        return self._hold.weights

    @property
    def stateless(self) -> frozenset[str]:
        """The names of the services that keep no state between calls."""
        return self._hold.stateless

    async def until_open(self) -> None:
        await self.until(lambda: not self.closed)


def now_s() -> float:
    """Return the event loop's monotonic time in seconds."""
    return asyncio.get_running_loop().time()
