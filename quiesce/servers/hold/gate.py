"""The gate of a Gym server, which handles the trainer's control messages (specs/hold.md).

A gate knows nothing about HTTP. It reaches its server's state only through a `Part`. Every
change of phase is synchronous, so a message takes effect either completely or not at all.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any, Literal, Protocol
from uuid import uuid4

from attrs import evolve, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.running import gc_control
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.running.timing import now_s
from quiesce.fsm.tables import hold
from quiesce.fsm.tables.hold import HOLD
from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.protocol.recovery import SyncLog
from quiesce.participants.gym.protocol.weights import HEADER as WEIGHTS_HEADER
from quiesce.participants.gym.protocol.weights import WeightsState, pause_id
from quiesce.servers.hold.part import (
    Part,
    PartExport,
    SavedLines,
    check_root,
    read_part,
    run_disk_io,
)
from quiesce.servers.hold.settings import ServerSettings
from quiesce.servers.hold.writing import Syncing, Writer
from quiesce.storage.folder.location import root_path
from quiesce.storage.format import names
from quiesce.util import strict
from quiesce.util.jsontext import canonical
from quiesce.util.logs import logger
from quiesce.util.shielding import shield

log = logger("quiesce.gym.gate")

MAX_NAMES = 100  # the most blockers that one response lists
MAX_SHOWN = 80  # the most characters of a refused name that an error quotes
STRAGGLER_SHARE = 0.9  # share of prepare's timeout for stragglers; the rest is for responding (H8)
FENCE_WAIT_S = 5.0  # how long a restore waits for calls of runs that it will close (H8)
RECOUNT_S = 0.01  # counting thousands of blockers after each change would stall the server
type Work[M: wire.Control] = Callable[[M], Coroutine[Any, Any, wire.Report]]
_Write = Callable[[wire.Commit, PartExport, threading.Event], Coroutine[Any, Any, wire.Report]]


class GateView(Protocol):
    """A server's pause state (its gate) as one run sees it. `ServerGate` implements it."""

    @property
    def closed(self) -> bool:
        """Whether a pause blocks new work."""

    @property
    def drained(self) -> bool:
        """Whether the server is paused and its calls have ended, so no saved state may change."""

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

    def wake_drain(self) -> None:
        """Wake a save that waits for calls in flight, so that it checks them again."""

    def touch(self, *, included: bool = True) -> None:
        """Report that the server's state has changed.

        If snapshots include that state (`included`) and a save is copying it, the save fails.
        """


@frozen
class _RecordedOperation:
    """An operation of the current save or restore, kept so a retry gets the same response (H2)."""

    arguments: bytes
    task: asyncio.Task[wire.Report]


class ServerGate:
    """Pauses and resumes one server. The gate is closed while the server is paused (H1, H3).

    Attributes:
        settings: What the server was built from.
        root: The snapshot root as this server sees it.
        has_private_root: Whether that is a folder of its own, which has no snapshots.
        moved: Whether the part changed while the server had to be quiet.
        weights: The newest state of the weights that this server has received.
        on_weights: Called with the previous and the new state when `weights` changes, and when
            `weights_confirmed` becomes true.
        on_change: Called whenever `closed` or `holds_replies` may have changed.
        weights_confirmed: Whether the trainer itself has sent a state. Other servers may lag.
        stateless: The services that keep no state between calls.
    """

    def __init__(self, part: Part[Any], settings: ServerSettings) -> None:
        self.part = part
        self.settings = settings
        self.drain_mode: Literal["calls", "none"] = "calls"
        self.fence: Fence | None = None
        self.moved = False
        self.weights: WeightsState | None = None
        self.on_weights: Callable[[WeightsState | None, WeightsState], None] = lambda _, __: None
        self.on_change: Callable[[], None] = lambda: None
        self.weights_confirmed = False
        self.stateless = frozenset[str]()
        self._machine = Machine(HOLD)
        self._lease_end_s = 0.0
        self._waiting_since_s: list[float] = []  # when each call began to wait for the current hold
        self._ended_by = ""  # the event of HOLD that ended the hold of the current fence
        self._ended_restore = False
        self._hold_ended = threading.Event()  # set when the hold ends; each hold has a new one
        self._changed = asyncio.Event()  # set, and then replaced, whenever the gate changes
        self._blockers_changed = asyncio.Event()  # set when the blockers may have changed
        self._instance = uuid4().hex  # lets the trainer detect a restart
        self.root = root_path(settings.root)
        self.has_private_root = settings.has_private_root
        self._responses: dict[str, _RecordedOperation] = {}  # by event of HOLD
        self._straggler_deadline_s = math.inf
        place = placement.part_folder(part.kind, placement.check_server(part.name))
        self._writer = Writer(self.root, place, part)
        self._syncing: dict[Fence, Syncing] = {}  # the background write of the last capture
        self._staged_state: Mapping[str, Any] = {}  # The part removes what it discards.
        self._staged_lines: dict[str, SavedLines] = {}
        self._writing: asyncio.Task[wire.Report] | None = None

    def capabilities(
        self,
        mode: Literal["export", "stateless", "restart_only"],
        isolation: wire.Isolation,
        **more: Any,
    ) -> wire.Capabilities:
        """Return the description of this server that the trainer requests.

        `mode` says what a snapshot can do with the server's state, and `isolation` whether sessions
        share state. `more` sets other fields. The worker count is always 1, because the state lives
        in this process.
        """
        return wire.Capabilities(
            schema_version=wire.SCHEMA_VERSION,
            kind=self.part.kind,
            name=self.part.name,
            mode=mode,
            isolation=isolation,
            num_workers=1,
            phase=self.phase,
            instance=self._instance,
            live_runs=self.part.live_runs(),
            **more,
        )

    @property
    def skips_stragglers(self) -> bool:
        """Whether this pause skips rollouts that do not stop in time, instead of failing."""
        return math.isfinite(self._straggler_deadline_s)

    # -- for the server behind the gate --------------------------------------------------------

    @property
    def phase(self) -> str:
        """The name of the current state of the pause's state machine."""
        return self._machine.state

    @property
    def closed(self) -> bool:
        """Whether new work is blocked, because the server is pausing or paused."""
        return self._machine.state != hold.OPEN

    @property
    def drained(self) -> bool:
        """Whether the server is paused and its calls have ended, so no saved state may change."""
        return self.closed and self.phase not in hold.STOPPING

    @property
    def holds_replies(self) -> bool:
        """Whether model replies are being delayed until the server resumes (H5).

        The delay starts once calls in flight have ended, or, with drain="none", as the pause
        begins.
        """
        return self.closed and (self.drain_mode == "none" or self.drained)

    def seen_by(self, during_pause: str) -> GateView:
        """Return the pause state as one run sees it (U12).

        An evaluation run names the pause in which it started as `during_pause`, and that pause does
        not block it. For other runs the argument is "", and the result is this gate.
        """
        return _EvaluationGate(self, during_pause) if during_pause else self

    def is_held_by(self, pause: str) -> bool:
        """Return whether the server is in the trainer's pause with this id. Saves never match."""
        state = self.weights
        if state is None or not (self.closed and state.paused and state.fence == self.fence):
            return False
        return pause_id(state.fence) == pause

    def receive_context(self, headers: Mapping[str, str]) -> None:
        """Store what the headers of a trainer's request say about the job.

        They give the version of the model's weights, and the names of services that keep no state.
        """
        self.receive_weights(headers.get(WEIGHTS_HEADER))
        if not self.weights_confirmed and self.weights is not None and WEIGHTS_HEADER in headers:
            self.weights_confirmed = True
            self.on_weights(self.weights, self.weights)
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
            self._notify_waiters()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition()` is true, checking it whenever the pause state changes.

        A wait that begins during a pause is added to the delay reported for that pause (H22).
        """
        if self.closed and not condition():
            self._waiting_since_s.append(now_s())
        while not condition():
            await self._changed.wait()

    async def until_open(self) -> None:
        """Wait until no pause blocks new work."""
        while self.closed:
            await self._changed.wait()

    def hold_replies(self) -> None:
        """Stop waiting for model calls in this pause, and hold back their replies until it ends.

        Rollouts that wait for the model then count as paused, as with drain="none".
        """
        self.drain_mode = "none"
        self._notify_waiters()

    def wake_drain(self) -> None:
        """Wake a save that waits for calls in flight, so that it checks them again."""
        self._blockers_changed.set()

    def touch(self, *, included: bool = True) -> None:
        """Report that the server's state has changed, and wake a save that waits for calls.

        If snapshots include that state (`included`) and the server had already stopped for a save,
        the change invalidates the save (S4, H9).
        """
        self.moved = self.moved or (included and self.drained)
        self.wake_drain()

    # -- messages that do not change the hold --------------------------------------------------

    async def precopy(self, message: wire.Precopy) -> wire.Report:
        """Write changed state ahead of a save, while the server keeps running (H11)."""
        self._expire_if_due()
        if self.closed:
            raise self._wrong_phase("precopy")
        return self._report(await self._writer.precopy(message))

    async def check_root(self, message: wire.Control) -> wire.Report:
        """Raise unless this server can write to the same snapshot folder as the trainer."""
        if not self.has_private_root:
            await run_disk_io(check_root, self.root, message.fence)
        return self._report()

    def status(self) -> wire.Report:
        """Report the pause's phase and the work that it waits for. This is allowed at any time."""
        self._expire_if_due()
        return self._report(blockers=self.part.blockers() if self.closed else ())

    async def report_status(self, _: wire.Control) -> wire.Report:
        return self.status()

    async def sync_log(self, message: SyncLog) -> wire.Report:
        """Bring the job's log up to date. That needs no hold, and in one it is the commit."""
        if self.is_drained_for(message):
            self.moved = False
        return self._report(await self.part.sync_log(message))

    def is_drained_for(self, message: wire.Control) -> bool:
        return self.drained and message.fence == self.fence

    # -- messages that are meant to be repeated ------------------------------------------------

    async def drain(self, message: wire.Drain) -> wire.Report:
        """Wait up to `timeout_s` until no work is in flight."""
        self._check("drain", message)
        blockers: Sequence[str] = ()
        if not self.drained:
            self.part.freeze()
            blockers = await self._wait_for_quiet(message)
        if not blockers and not self.drained:
            self._machine.fire(hold.QUIET)
            self._notify_waiters()
        return self._report(blockers=blockers)

    async def renew(self, message: wire.Renew) -> wire.Report:
        """Extend the time the server may stay paused, and report if its state changed (S4)."""
        self._check("renew", message)
        self._renew(message.lease_s)
        return self.status()

    async def discard(self, message: wire.Discard) -> wire.Report:
        """Drop the state that a restore has loaded for the message's rollouts."""
        self._check("discard", message)
        self.part.discard(message.rollouts)
        return self._report()

    # -- messages whose response is recorded ---------------------------------------------------

    async def prepare(self, message: wire.Prepare) -> wire.Report:
        """Stop accepting new work. This responds at once, and `drain` does the waiting."""

        async def close(message: wire.Prepare) -> wire.Report:
            """Close the gate for a save, and set when to stop waiting for slow rollouts."""
            give_up_s = STRAGGLER_SHARE * message.timeout_s
            starts_over = message.straggler == "start_over"
            self._straggler_deadline_s = now_s() + give_up_s if starts_over else math.inf
            self.drain_mode = message.drain
            self._close(hold.PREPARE, message.lease_s)
            return evolve(self._report(), can_capture=True)

        return await self._once("prepare", message, close)

    async def fence_off(self, message: wire.FenceOff) -> wire.Report:
        """Pause the server for a restore. This responds at once; `drain` does the waiting (R4).

        For a restore, `drain` does not wait for model calls, and waits only briefly for other
        calls, because their callers may have died with the trainer.
        """

        async def close(message: wire.FenceOff) -> wire.Report:
            """Close the gate for a restore, and set when to stop waiting for open calls."""
            wait_s = min(FENCE_WAIT_S, STRAGGLER_SHARE * message.timeout_s)
            self._straggler_deadline_s, self.drain_mode = now_s() + wait_s, "none"
            self._close(hold.FENCE, message.lease_s)
            return self._report()

        return await self._once("fence", message, close, take_over=message.take_over)

    async def commit(self, message: wire.Commit) -> wire.Report:
        """Write and fsync this server's snapshot files, and return a report that lists them (H4).

        It writes only into the unpublished folder of this save (F5.4).
        """
        _check_folder(message)
        return await self._once("commit", message, partial(self._commit, self._writer.commit))

    async def capture(self, message: wire.Commit) -> wire.Report:
        """Save the server's state, but respond before it is written to disk (H23)."""
        _check_folder(message)
        return await self._once("commit", message, partial(self._commit, self._capture))

    async def sync(self, message: wire.Control) -> wire.Report:
        """Wait until the files that `capture` began are written and fsynced, and report them."""
        if (syncing := self._syncing.get(message.fence)) is None:
            raise Refused(
                wire.INVALID_PHASE,
                f"This server has captured no state for {message.label}. "
                "Send `capture` before `sync`.",
            )
        return self._report(wire.Report("", files=await shield(syncing)))

    async def stage(self, message: wire.Stage) -> wire.Report:
        """Load and validate this server's snapshot files, without using the state yet (R1, H10)."""
        return await self._once("restore", message, self._stage)

    async def resume(self, message: wire.Release) -> wire.Report:
        """End the pause. After a restore, first switch to the state that was loaded (R1)."""

        async def resume(message: wire.Release) -> wire.Report:
            """Activate the restored state, if there is one, and reopen the gate."""
            if self.phase == hold.STAGED:
                self.part.activate(message.fence.incarnation)
                self._writer.continue_from(self._staged_lines, self._staged_state)
            return await self._release(hold.RESUME)

        return await self._once("activate" if message.activate else "resume", message, resume)

    async def rollback(self, message: wire.Release) -> wire.Report:
        """Drop the state that a restore has loaded, and let the earlier work continue."""
        return await self._once("rollback", message, lambda _: self._release(hold.ROLLBACK))

    async def _once[M: wire.Control](
        self, name: str, message: M, work: Work[M], *, take_over: bool = False
    ) -> wire.Report:
        """Run an operation once per save or restore, and give a retry the same response (H2).

        `name` is the operation, and `work(message)` performs it. With `take_over`, the message is
        accepted even if the server still has another job's rollouts.
        """
        self._admit(name, message, take_over=take_over)
        event = hold.MESSAGES[name].event
        # A retry may have another timeout, so that is not compared.
        arguments = canonical(strict.write(evolve(message, timeout_s=0.0)))
        recorded = self._responses.get(event)
        if recorded is None:
            task = asyncio.create_task(self._perform(name, message, work))
            task.add_done_callback(lambda task: self._forget_failure(event, task))
            self._responses[event] = recorded = _RecordedOperation(arguments, task)
        elif recorded.arguments != arguments:
            raise Refused(
                wire.CONFLICT,
                f"{name} was sent before with other arguments. A retry must repeat the same ones.",
            )
        return await shield(recorded.task)

    async def _perform[M: wire.Control](self, name: str, message: M, work: Work[M]) -> wire.Report:
        """Run `work(message)`, or raise Refused if the message is no longer allowed."""
        self._check(name, message)  # a newer message may have arrived before this task began
        return await work(message)

    def _forget_failure(self, event: str, task: asyncio.Task[wire.Report]) -> None:
        """Drop the cached response of an operation that failed, so a retry runs it again."""
        recorded = self._responses.get(event)
        failed = task.cancelled() or task.exception() is not None
        if failed and recorded is not None and recorded.task is task:
            del self._responses[event]
        if failed:
            self._notify_waiters()  # A prepare may have ended the older hold without waking them.

    # -- which messages are accepted -----------------------------------------------------------

    def _check(self, name: str, message: wire.Control) -> None:
        """Raise `Refused` if the message is not allowed now. `name` is a key of `hold.MESSAGES`."""
        self._admit(name, message)
        if self.phase not in hold.MESSAGES[name].accepted_in:
            raise self._wrong_phase(name)

    def _admit(self, name: str, message: wire.Control, *, take_over: bool = False) -> None:
        """Raise `Refused` if the message belongs to an outdated save, pause or restore (H1).

        A message of a newer one ends the current pause. `name` is the requested operation. A
        different job is refused while rollouts are active here, unless `take_over` is true.
        """
        self._expire_if_due()
        fence, current = message.fence, self.fence
        if current is not None and fence.root != current.root:
            if self.part.live_runs() and not take_over:
                raise Refused(
                    wire.FOREIGN_ROOT,
                    "This server has rollouts of another job, whose folder has the id "
                    f"{current.root}. Give this job servers of its own, or end those rollouts "
                    "with restore(if_foreign='take_over').",
                )
            self._adopt(fence)
        elif current is None or fence > current:
            if name == "prepare" and self.phase == hold.CLOSING:
                # It was held ahead of this save, and its rollouts might block it again.
                self._reopen(hold.NEWER, wakes=False)
            self._adopt(fence)
        elif fence < current:
            raise Refused(
                wire.STALE_FENCE,
                f"{message.label} was superseded by a newer save, pause or restore ({current}).",
            )
        elif self._ended_by:
            event = hold.MESSAGES[name].event
            if code := hold.refusal_after(self._ended_by, event, restoring=self._ended_restore):
                raise Refused(
                    code, f"This server is no longer paused for {message.label} ({self._ended_by})."
                )

    def _adopt(self, fence: Fence) -> None:
        """Switch to the newer save, pause or restore `fence`, and end and forget the older one."""
        if self.closed:
            log.warning(
                "The pause for %s has ended, because the newer save, pause or restore %s "
                "replaces it.",
                self.fence,
                fence,
            )
            self._reopen(hold.NEWER)
        self.fence, self._ended_by, self._ended_restore = fence, "", False
        self.moved = False
        self._responses.clear()

    def _wrong_phase(self, name: str) -> Refused:
        """Return the error for a message that the current phase does not allow."""
        why = (
            " It may have restarted since the others were paused."
            if self.phase == hold.OPEN
            else ""
        )
        return Refused(
            wire.INVALID_PHASE, f"Cannot {name} while the server's phase is {self.phase}.{why}"
        )

    # -- closing and opening -------------------------------------------------------------------

    def _close(self, event: str, lease_s: float) -> None:
        """Pause the server by this state machine event, for `lease_s` unless renewed."""
        self._machine.fire(event)
        self._hold_ended, self._waiting_since_s = threading.Event(), []
        self._renew(lease_s)
        gc_control.defer_collections(self, held=True)
        self.part.begin()
        self._notify_waiters()

    def _reopen(self, event: str, *, wakes: bool = True) -> None:
        """End the pause, because of a resume, a rollback, its expiry or a newer pause."""
        self._ended_by, self._ended_restore = event, self.phase in hold.RESTORING
        if self._ended_restore and event != hold.RESUME:
            self.part.drop()
        self._machine.fire(event)
        self._hold_ended.set()
        self._staged_state = {}
        gc_control.resume_collections(self)
        if wakes:
            self._notify_waiters()

    def _waits(self) -> dict[str, int]:
        """Return the total microseconds that calls have waited in this pause, and a run count.

        The result is used as `Report.counts`. Only agent servers count their active runs.
        """
        waited_s = now_s() * len(self._waiting_since_s) - sum(self._waiting_since_s)
        runs = self.part.live_runs() if self.part.kind == "agent" else 0
        return {wire.WAITED_US: round(waited_s * 1e6), wire.LIVE_RUNS: runs}

    def _renew(self, lease_s: float) -> None:
        """Make the pause expire `lease_s` from now, unless it is renewed again (H3).

        Earlier timers are not cancelled. They find that the lease has not expired, and do nothing.
        """
        self._lease_end_s = now_s() + lease_s
        asyncio.get_running_loop().call_at(self._lease_end_s, self._expire_if_due)

    def _expire_if_due(self) -> None:
        """Resume the server if the trainer has not extended the pause in time.

        Every message calls this too, because after a stall messages are handled before timers.
        """
        if self.closed and now_s() >= self._lease_end_s:
            log.warning(
                "The pause for %s has ended, because the job did not renew its lease in time. "
                "This server accepts work again, so a save or restore that still needs the pause "
                "will fail. Check whether the job has stalled or died.",
                self.fence,
            )
            self._reopen(hold.LAPSE)

    def _notify_waiters(self) -> None:
        """Wake everything that waits for the gate to change."""
        self.on_change()
        self._changed.set()
        self._changed = asyncio.Event()
        self.wake_drain()

    # -- the work ------------------------------------------------------------------------------

    async def _wait_for_quiet(self, message: wire.Drain) -> Sequence[str]:
        """Wait until no work is in flight or time is up, and report the work that remains."""
        end_s = now_s() + message.timeout_s
        while not self.drained and (blockers := self._blockers()):
            at_s = now_s()
            if at_s >= end_s:
                return blockers
            self._blockers_changed.clear()
            until_s = (
                min(end_s, self._straggler_deadline_s)
                if at_s < self._straggler_deadline_s
                else end_s
            )
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._blockers_changed.wait(), until_s - at_s)
            if len(blockers) > MAX_NAMES:
                await asyncio.sleep(RECOUNT_S)
            self._check_still_held(message)
        return ()

    def _blockers(self) -> Sequence[str]:
        """Return the work in flight, after excluding overdue rollouts from the save if allowed."""
        blockers = self.part.blockers()
        if blockers and now_s() >= self._straggler_deadline_s:
            self.part.give_up()
            return self.part.blockers()
        return blockers

    async def _capture(
        self, message: wire.Commit, export: PartExport, stop: threading.Event
    ) -> wire.Report:
        """Serialize the state in `export` and return a report, while files are still written."""
        report, syncing = await self._writer.capture(message, export, stop)
        self._syncing = {message.fence: syncing}
        return evolve(report, has_ledger="ledger" in export.records)

    async def _commit(self, write: _Write, message: wire.Commit) -> wire.Report:
        """Export the server's state, save it with `write`, and mark the save as committed."""
        export = self.part.export(message)
        self.moved = False
        self._writing = task = asyncio.create_task(write(message, export, self._hold_ended))
        report = await task
        self._check_still_held(message)
        self._machine.fire(hold.COMMIT)
        return self._report(report)

    async def _stage(self, message: wire.Stage) -> wire.Report:
        """Read the server's state from a snapshot, and set it aside until it is activated."""
        checked, lines = await run_disk_io(
            read_part, self.root, message, self.part.kind, self.part.name, self.part.check
        )
        self._check_still_held(message)
        report = self.part.stage(checked)
        self._staged_state, _ = checked
        self._staged_lines = lines
        self._machine.fire(hold.STAGE)
        return self._report(report)

    async def _release(self, event: str) -> wire.Report:
        """Resume the server, wait for any snapshot write to end, and return a report.

        `event` tells the state machine why the pause ends, such as a resume or a rollback.
        """
        writing = self._writing
        counts, self._staged_lines = self._waits() if self.closed else {}, {}
        if not self._ended_by:
            self._reopen(event)
        report = evolve(self._report(), counts=counts)
        if writing is not None:  # rollouts resume at once, but the response waits (H4)
            await asyncio.wait([writing])
        return report

    def _check_still_held(self, message: wire.Control) -> None:
        """Raise `Refused` if the message's pause has ended, as it may have during an await."""
        self._check("renew", message)

    def _report(
        self, report: wire.Report | None = None, blockers: Sequence[str] = ()
    ) -> wire.Report:
        """Return `report`, or a new report, with the gate's current state and these blockers."""
        return evolve(
            report or wire.Report(phase=self.phase),
            phase=self.phase,
            fence=self.fence,
            instance=self._instance,
            moved=self.moved,
            quiet=not blockers and not (self.closed and not self.drained),
            blockers=tuple(map(self.part.waits_for, blockers[:MAX_NAMES])),
            blocker_count=len(blockers),
        )


class _EvaluationGate:
    """The pause state for an evaluation run, which ignores the pause in which it began."""

    def __init__(self, gate: ServerGate, pause: str) -> None:
        self._gate, self._pause = gate, pause
        self.until, self.wake_drain, self.touch = gate.until, gate.wake_drain, gate.touch

    @property
    def closed(self) -> bool:
        """Whether new work is blocked by a pause other than the one this run began in."""
        return self._gate.closed and not self._gate.is_held_by(self._pause)

    @property
    def drained(self) -> bool:
        """Whether the server is fully paused. The pause that this run began in is ignored."""
        return self._gate.drained and self.closed

    @property
    def holds_replies(self) -> bool:
        """Whether a pause delays model replies. The pause that this run began in is ignored."""
        return self._gate.holds_replies and self.closed

    @property
    def weights(self) -> WeightsState | None:
        """The newest known version of the weights and whether they are updating, or None."""
        return self._gate.weights

    @property
    def stateless(self) -> frozenset[str]:
        """The names of the services that keep no state between calls."""
        return self._gate.stateless

    async def until_open(self) -> None:
        """Wait until no pause blocks this run, ignoring the pause that it began in."""
        await self.until(lambda: not self.closed)


def _check_folder(message: wire.Commit) -> None:
    """Raise Refused unless the commit names the unpublished folder of its own save."""
    if not names.is_draft_of(message.fence, message.folder):
        raise Refused(
            wire.BAD_REQUEST,
            f"folder: {message.folder[:MAX_SHOWN]!r} is not the unpublished folder of the save "
            f"{message.fence}. Send the folder name that the store chose for that save",
        )
