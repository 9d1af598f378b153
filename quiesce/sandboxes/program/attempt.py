"""One start of a program, whose model calls are recorded or answered from the saved journal."""

from __future__ import annotations

import asyncio
import json
import math
import secrets
from collections.abc import Mapping

import httpx

from quiesce.fsm.running.timing import now_s
from quiesce.models.apis.requests import Request
from quiesce.models.trained_models import model_of
from quiesce.participants.gym.protocol.wire import ResumeMethod
from quiesce.sandboxes.backends.port import Program, State
from quiesce.sandboxes.program.budget import OwnLimits
from quiesce.sandboxes.program.commands import ShellCommands
from quiesce.sandboxes.program.history_guard import HistoryGuard
from quiesce.sandboxes.program.recorded_history import RecordedHistory
from quiesce.sandboxes.program.runs import ProgramRun, log
from quiesce.sandboxes.program.saver import ProgramContext, Saver
from quiesce.servers.runs.calls import CallSender, Outcome
from quiesce.servers.runs.outages import describe_failure, is_unsupported
from quiesce.servers.runs.rollout_states import GATE
from quiesce.storage.disk.contents import Contents
from quiesce.storage.journal.journal import Entry, ReplayMismatch
from quiesce.util.reply import Reply

PATIENCE_S = 120.0  # how long a replay waits for other conversations once one is at its open call
NESTED_PATIENCE_S = 5.0  # the same, if shell commands may have made all remaining calls
TIMEOUT_CODES = (124, 137, 143, -9)  # how `timeout` may end when its time is up
MAX_DELAY_SHARE = 0.1  # of a wait, up to which a hang-up can still be the sample's outcome
NOTICEABLE_S = 0.1  # a delay of ours that may have made a program hang up


class ProgramAttempt:
    """One start of a program in a new sandbox. A run has one for each attempt to resume it.

    Args:
        method: How the program gets back to the run's save point, or None to start from the image.

    Attributes:
        name: The name of its sandbox.
        mismatch: Resolves to a description of what differed if the program cannot reach its save
            point, or cannot continue as it would have without the restore.
    """

    def __init__(
        self,
        run: ProgramRun,
        method: ResumeMethod | None,
        context: ProgramContext,
        contents: Contents,
        own_limits: OwnLimits,
    ) -> None:
        self.name = f"{run.rollout_id[:40]}-{secrets.token_hex(6)}"
        self.run, self._method, self._context, self._point = run, method, context, run.saved.point
        self.saver = Saver(run, self.name, context, contents)
        self.budget, self.lost_calls = self.saver.budget, self.saver.lost_calls
        self.patterns, self._own_limits = context.patterns, own_limits
        self.mismatch: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.live = asyncio.Event()  # set once the program is at or past its save point
        self._calls = CallSender(run, self.saver.gate, context.router)
        self._steps = self._point.steps if self._point and method == "replay" else None
        self._step, self._files_lock = 0, asyncio.Lock()
        self._history_guard = HistoryGuard(
            run.journal, run.restored, same_files=self._steps is not None
        )
        self._open_calls = () if self._point is None else self._point.open_calls
        entries = run.saved.record().entries
        if method == "memory":  # the program is already at its open calls
            entries = tuple(entries[number - 1] for number in self._open_calls)
        self.recorded = RecordedHistory(run.journal, entries, self._open_calls)
        self._has_started = asyncio.Event()
        self.commands = ShellCommands(run, self.saver, self.recorded, self.live)
        # The saved calls that the program hung up on, by `Request.end`.
        calls = map(run.journal.entry, () if run.plan.cause == "forked" else self._open_calls)
        self._interrupted = [entry.digest for entry in calls if entry.outcome is None]
        self._abandoned: dict[str, Entry] = {}
        self._finishing_replay: asyncio.Task[None] | None = None
        run.clock.stop()
        run.clock.reset(0.0 if self._point is None else self._point.active_s)
        if method is None:
            self.live.set()

    @property
    def first_state(self) -> State | None:
        """The files that the sandbox starts with, or None for the plain image."""
        if self._steps is not None:
            return self._steps.home
        return None if self._point is None else self._point.state

    def started(self, program: Program) -> None:
        """Note that the program is running, and start its clock unless it is being resumed."""
        self._has_started.set()
        self.saver.replayable &= program.records_commands
        if self.live.is_set():
            self.run.clock.start()

    def diverge(self, why: str) -> None:
        """Report that the program's replay differs from its saved run, so that it is stopped.

        Only the first reason counts.
        """
        if not self.mismatch.done():
            self.mismatch.set_result(why)

    def tasks(self) -> list[asyncio.Task[None]]:
        """Return the background tasks that restore or copy the program's files."""
        return [task for task in (self._finishing_replay, self.run.copying) if task is not None]

    async def call(
        self, request: Request, target: bytes, headers: Mapping[str, str], body: bytes
    ) -> Outcome:
        """Answer a model call from the saved journal or from the model.

        `target` is the URL's path and query, and `request` is the parsed `body`. The call is
        cancelled if the program disconnects. Raises ReplayMismatch, LimitReached, or Refused if the
        rollout has to start over.
        """
        self.commands.in_setup = False
        if unknown := self.saver.conversations.record_request(request):
            self.warn_of_bypass(
                f"its history has {unknown} replies that did not come through quiesce"
            )
        lost = self.lost_calls
        sequence = lost.begin(request)
        began_s = now_s()
        active_s = self.run.clock.peek_s()
        try:
            outcome = lost.deferred(request) or await self._recorded_outcome(request)
            outcome = outcome or await self._generate(request, target, headers, body)
        except asyncio.CancelledError:
            if not self.budget.reached:  # after a limit, the rollout is over and needs no reply
                waited_s = now_s() - began_s
                delay_s = waited_s - (self.run.clock.peek_s() - active_s)
                holds = self.run.clock.holds
                met_hold = not holds.open.is_running or holds.released_s > began_s
                held = met_hold or delay_s > NOTICEABLE_S
                lost.hung_up(request, sequence, waited_s, held=held)
                was_delayed = held and delay_s > MAX_DELAY_SHARE * waited_s
                if self.live.is_set() and not (was_delayed or self.run.over):
                    outgoing = self.policy_request("POST", target, headers, body)
                    lost.check_hang_up(request, self._calls.model_responds(outgoing, waited_s))
            raise
        if isinstance(outcome, Reply):
            self.saver.conversations.record_reply(request, outcome)
        if failure := describe_failure(outcome, model=True):
            lost.failed(request, failure, unsupported=is_unsupported(outcome))
        else:
            lost.record_reply(request, sequence)
        return outcome

    def check_own_limits(self, exit_code: int | None = None) -> None:
        """Raise ReplayMismatch if a resumed program outlasts a limit on its command line.

        A restore resets the program's own turn counter and timer, so it would stop too late. With
        its memory, the timer includes the downtime, so it would stop too early.
        """
        own, advice = self._own_limits, "which the restore has reset. Set the server's"
        if self._method == "handoff" and self.budget.turns > own.turns:
            raise ReplayMismatch(
                f"the program exceeds its own limit of {own.turns} turns, {advice} max_turns"
            )
        if self._method == "memory" and own.timeout_s < math.inf and exit_code in TIMEOUT_CODES:
            raise ReplayMismatch(
                "the program's `timeout` command has counted the downtime before the restore. Set "
                "the server's max_active_s instead"
            )
        if self._method is not None and self.run.clock.peek_s() > own.timeout_s:
            raise ReplayMismatch(
                f"the program exceeds `timeout {own.timeout_s:g}`, {advice} max_active_s"
            )

    def policy_request(
        self, method: str, target: bytes, headers: Mapping[str, str], body: bytes
    ) -> httpx.Request:
        """Build a request to this rollout's policy server. `target` is the path and query."""
        router = self._context.router
        url = router.url_for(router.policy, self.run.rollout_id, target)
        return httpx.Request(method, url, headers=headers, content=body)

    def warn_of_bypass(self, evidence: str) -> None:
        """Warn once that the program seems to call a model without using the gateway."""
        what = "Only calls to the URL in OPENAI_BASE_URL or ANTHROPIC_BASE_URL are saved"
        if self.run.warn(
            "bypass",
            f"the program seems to call a model without going through quiesce: {evidence}. {what}",
        ):
            self._context.counts["bypassed"] += 1

    # -- recorded calls ------------------------------------------------------------------------

    async def _recorded_outcome(self, request: Request) -> Outcome | None:
        """Return the recorded outcome, or None if the request must go to the model."""
        if self._method == "handoff" and (side_call := self.recorded.side_call(request)):
            return side_call.outcome
        entry = self._abandoned.pop(request.end, None)
        if entry is None and self.recorded.left and (entry := self._claim(request)) is None:
            return None
        try:
            if entry is None or entry.number in self._open_calls:
                await self.live.wait()
            else:
                await self.restore_turn_files(entry.number)
        except asyncio.CancelledError:
            self._abandoned |= {} if entry is None else {request.end: entry}
            raise
        return None if entry is None else entry.outcome

    def _claim(self, request: Request) -> Entry | None:
        """Return the saved call that matches a resumed program's request, if there is one.

        None means that the request must go to the model. Once the program reaches a call that was
        in flight at the save, start the task that restores the sandbox's files.
        """
        entry = (self.recorded.hand_off if self._method == "handoff" else self.recorded.replay)(
            request
        )
        if entry is not None:
            self._history_guard.record_match(request, entry.number)
            if self._method == "handoff":
                self._history_guard.hand_off()
            if self._finishing_replay is not None:
                self._finishing_replay.cancel()
            if self._finishing_replay is not None or entry.number in self._open_calls:
                self._finishing_replay = asyncio.create_task(self._finish_replay())
        return entry

    async def restore_turn_files(self, number: int) -> None:
        """In a replay, set the sandbox's files to their state at saved call `number`.

        Do nothing if no change to the files was saved for that call.
        """
        async with self._files_lock:
            if self._steps is None or number <= self._step or number not in self._steps.states:
                return
            self._step, contents = number, self.saver.contents
            try:
                state = self._steps.state(number, contents)
                await self._context.sandbox.put(self.name, state, contents)
            except Exception as error:  # noqa: BLE001  the sandbox is user code
                # Only the files at the save point must be right. `HistoryGuard` catches the rest.
                self._history_guard.same_files = False
                log.info(
                    "Could not restore one turn's files in sandbox %s (%s). The replay continues "
                    "without them.",
                    self.name,
                    error,
                )

    async def _finish_replay(self) -> None:
        """Wait for the program to repeat its remaining saved calls, then restore its files.

        This runs once the program repeats a call that was in flight at the save. It is cancelled
        and started again each time another saved call arrives.
        """
        if self.recorded.left:
            await asyncio.sleep(NESTED_PATIENCE_S if self.recorded.may_be_over else PATIENCE_S)
            if not self.recorded.may_be_over:
                missing = self.recorded.left[0].call
                self.diverge(f"the program is waiting, but has not repeated {missing}")
                return
            self.recorded.left.clear()
        await self._restore_save_point()

    async def _restore_save_point(self) -> None:
        """Restore the save point's files, and let the program continue.

        The program's built-in tools ran again in the replay, and may have changed files twice.
        """
        assert self._point is not None
        await self._has_started.wait()  # with its memory, it calls before the sandbox is verified
        try:
            async with self._files_lock:
                self._steps = None
                await self._context.sandbox.put(self.name, self._point.state, self.saver.contents)
        except Exception as error:  # noqa: BLE001  the sandbox is user code
            self.diverge(f"the program's files could not be restored ({error})")
            return
        journal = self.run.journal
        journal.replayed_turns = len(self.run.saved.journal.committed())
        if self._method == "handoff":
            journal.note_resumption("handed_off")
        self._context.counts[f"by_{self._method}"] += 1
        log.info(
            "%s resumes after turn %d by %s",
            self.run.rollout_id,
            journal.replayed_turns,
            self._method,
        )
        self.run.clock.start()
        self.live.set()

    # -- the model -----------------------------------------------------------------------------

    async def _generate(
        self, request: Request, target: bytes, headers: Mapping[str, str], body: bytes
    ) -> Outcome:
        """Check the rollout's limits, then journal a new model call and send it.

        After a restore, its earlier messages are replaced by those that the model originally saw.
        """
        is_turn = self._context.trained.includes(model_of(request.body))
        if is_turn:
            await self.budget.admit()
        outcome = None
        try:
            self.check_own_limits()
            seen = self._history_guard.corrected(request)
            body = body if seen is request else json.dumps(seen.body).encode()
            policy, nested = self._context.router.policy, bool(self.saver.commands)
            forkable = self._context.archive is not None
            entry = self.run.journal.add_model_call(policy, seen, nested=nested, forkable=forkable)
            if entry.call and entry.digest in self._interrupted:  # Its call id may have changed.
                self._interrupted.remove(entry.digest)
                self.run.interrupted_calls.add(entry.call)
            self._history_guard.sent(request, entry.number)
            outcome = await self._send_and_save(
                entry, self.policy_request("POST", target, headers, body)
            )
        finally:
            if is_turn:
                self.budget.release(outcome)
        return outcome

    async def _send_and_save(self, entry: Entry, outgoing: httpx.Request) -> Outcome:
        """Send a call to the model, and take a save point while it generates."""
        run, saver, gate = self.run, self.saver, self.saver.gate
        saver.calls.add(entry.number)
        if self.live.is_set():
            saver.begin()
        run.clock.open_call(entry.number)
        try:
            outcome, row = await self._calls.call_model(entry, outgoing)
            run.clock.call(entry.number).finish()
            run.move(entry.number, GATE)  # count as parked, so that no save waits for a copy
            gate.wake_drain()
            await run.until_copied()  # the program must wait until the copy is complete
            while gate.holds_replies:
                await gate.until(lambda: not gate.holds_replies)
                await run.until_copied()
            run.clock.close_call(entry.number, is_delivered=True)
            self._calls.settle(entry, outcome, row=row)
        except BaseException:
            # A program that hangs up has waited in real time, so the unfinished try counts.
            run.clock.call(entry.number).finish()
            run.clock.close_call(entry.number, is_delivered=False)
            run.journal.abandon(entry)
            raise
        finally:
            saver.calls.discard(entry.number)
            run.leave(entry.number)
            gate.wake_drain()
        run.save_reply(entry.number)
        saver.warn_if_behind()
        return outcome
