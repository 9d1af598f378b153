"""Takes each rollout through the ROLLOUT table, whatever entry point it came from."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from attrs import define, evolve, field

from quiesce.fsm.ports.outcome import InvariantError, Refused
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.tables.recover import LOST
from quiesce.fsm.tables.rollout import (
    BROKEN,
    GIVE_UP,
    MOVED,
    OUTAGE,
    OWN_FAILURES,
    RETRY,
    ROLLOUT,
    WITHDRAWN,
    ErrorPolicy,
)
from quiesce.fsm.tables.save import FAILED, OK
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.delivery import Backoff, RunDelivery
from quiesce.participants.controller.evidence import (
    FIRST_CALL_REFUSED,
    MIN_TASKS,
    FailureEvidence,
    Suspect,
)
from quiesce.participants.controller.ledger import BAD_RESULT, LOOP_FAILED, LedgerEntry
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.controller.results import ROWS_MISSING
from quiesce.participants.gym.protocol import ends, wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.ends import RunError
from quiesce.util.error_log import ThrottledLog
from quiesce.util.errors import BadValue
from quiesce.util.logs import logger

_log = logger("quiesce.pump")
NO_TASK = "no_task"  # A group was dropped because the loader did not return its prompt.
BAD_TASK = "bad_task"  # A group was dropped because its prompt cannot be sent.
NOT_REPLAYED = "its failed run cannot be continued after the repair"
OLD_ERROR = "its error may be from before a repair"
# A rollout that has this many outages in a row while others succeed has a fault in its task.
MAX_OWN_OUTAGES = 6
_REFUSALS = {wire.TOO_LARGE: "the task is too large", NOT_FORKABLE: "the fork cannot be made"}


@define
class _Run:
    """What the steps have learned about one run of a rollout.

    Attributes:
        successes: How many other rollouts had succeeded when it began.
        reason: The code under which the ledger and the costs record its start-over or drop.
        retries_left: How many more start-overs that count the rollout may have.
        is_excused: Whether its start-over does not count.
        is_tasks_outage: Whether it keeps meeting outages while other rollouts succeed.
        keeps_slot: Whether its next run is sent at once, because no server has it until then.
    """

    entry: LedgerEntry
    successes: int
    retries_left: int
    request: wire.RunRequest = field(init=False)
    error: RunError = field(init=False)
    reply: wire.RunReply | None = None
    reason: str = LOOP_FAILED
    is_excused: bool = False
    is_tasks_outage: bool = False
    keeps_slot: bool = False

    @property
    def name(self) -> str:
        return self.entry.rollout_id


class _Outages(NamedTuple):
    """How many outages a rollout has had in a row, and how many successes preceded the first."""

    in_a_row: int
    successes: int


class RolloutDriver:
    """The steps of the ROLLOUT table. Each is named as in the table, and returns an event.

    Attributes:
        broken: Why the set-up needs a repair, once a rollout has stopped for that.
        stopping: The rollouts that are recording their stop.
        last_drop: Which group was dropped last, and why.
        refusal: The last refusal of a task or a fork by a server.
        bad_tasks: How many tasks in a row could not be sent.
    """

    def __init__(
        self,
        rl: RlController,
        delivery: RunDelivery,
        backoff: Backoff,
        on_hold: Callable[[str], None],
        describe_task: Callable[[LedgerEntry], str],
    ) -> None:
        self.delivery = delivery
        self.evidence = FailureEvidence(on_hold)
        self.stopping: set[str] = set()
        self._rl = rl
        self._backoff = backoff
        self._describe_task = describe_task
        self._plane_errors = ThrottledLog(_log)
        self._logged_frames: set[str] = set()
        self._outages: dict[str, _Outages] = {}
        self.reset(ErrorPolicy())

    def reset(self, policy: ErrorPolicy) -> None:
        """Forget what made the pump stop last time, and follow `policy` from now on."""
        self.policy = policy
        self.broken = ""
        self.last_drop = ""
        self.refusal: Refused | None = None
        self.bad_tasks = 0
        totals = self._rl.costs.totals()
        self.evidence.inherit(totals.get("ends/result", 0), totals.get("ends/agent_error", 0))

    async def drive(self, rollout_id: str) -> None:
        """Take a rollout to an end, or back to the queue for its next run."""
        rl = self._rl
        machine = Machine(ROLLOUT)
        while (entry := rl.ledger.get(rollout_id)) and machine.state == ROLLOUT.initial:
            run = _Run(
                entry, self.evidence.successes, max(0, rl.max_start_overs - entry.start_overs)
            )
            while step := machine.step:
                event = await getattr(self, f"_{step}")(run)
                if machine.fire(event).target == ROLLOUT.initial:
                    break
            if event != MOVED:
                rl.adrift.discard(rollout_id)
            if rollout_id != self.evidence.canary and not run.keeps_slot:  # The canary does too.
                break
        if machine.state != ROLLOUT.initial:
            self.delivery.recovery.forget(rollout_id)
            self._outages.pop(rollout_id, None)

    async def _send(self, run: _Run) -> str:
        if await self._wait_if_dropping(run.entry):
            return WITHDRAWN
        await self.delivery.recovery.refresh()
        for attempt in range(self._backoff.attempts):
            try:
                request = self._rl.sent(run.name) or await self._rl.send(run.name)
            except InvariantError:
                raise
            except BadValue as error:
                run.reason = BAD_TASK
                run.error = RunError(ends.TASK_ERROR, str(error))
                return GIVE_UP
            except Exception as error:  # noqa: BLE001  The loader is user code.
                run.error = RunError(ends.TASK_ERROR, f"the loader raised {error!r}")
                await self._backoff.wait(attempt)
                continue
            if request is None:
                return WITHDRAWN
            run.request = request
            self.bad_tasks = 0
            return OK
        run.reason = NO_TASK
        return GIVE_UP

    async def _play(self, run: _Run) -> str:
        if (entry := self._rl.in_flight(run.request)) is None:
            return WITHDRAWN
        # A run that was sent before the pump last stopped may predate the repair.
        is_old = run.entry.state == "dispatched"
        try:
            outcome = await self.delivery.follow(entry.server, run.request)
        except Refused as refusal:
            if refusal.code == wire.WITHHELD or (refusal.code == wire.NEEDS_REPAIR and is_old):
                return await self._resubmit(run, refusal.code)
            return self._refused(run, refusal)
        if outcome is None:
            return MOVED if self._rl.ledger.is_unfinished(run.name) else WITHDRAWN
        if isinstance(outcome, str):
            run.reason, run.is_excused = self.delivery.recovery.excuse(entry, outcome)
            if run.request.after_repair and outcome in (wire.RESTART_ONLY, wire.REPLAY_MISMATCH):
                run.reason = NOT_REPLAYED
                run.is_excused = True
            if outcome == wire.STILL_STUCK:
                run.retries_left = 0
            run.error = RunError(ends.LOST, wire.describe_reason(run.reason))
            return LOST
        if entry.reason == wire.NEEDS_REPAIR and entry.result_digest == outcome.result_digest:
            return await self._resubmit(run, wire.NEEDS_REPAIR)
        return await self._check_setup(run, outcome, is_old=is_old)

    async def _check_setup(self, run: _Run, outcome: wire.RunReply, *, is_old: bool) -> str:
        """Accept a reply, unless the set-up has caused its error, now or before a repair."""
        try:
            why = await self._blames_setup_for(run, outcome.refusal) if outcome.refusal else None
        except TimeoutError:
            return await self._recover_held(run)
        # If nothing was sampled, starting over is no second chance, and it profits from a repair.
        could_not_start = outcome.is_unsampled or (outcome.is_outage and not outcome.turns)
        is_setup = why or could_not_start or outcome.error_kind == ends.SETUP_ERROR
        is_new = run.request.expect == "fresh" or outcome.refused_in == run.request.attempt_index
        if is_setup and (is_old or not is_new):
            run.reason = OLD_ERROR
            run.is_excused = True
            run.error = RunError(ends.SETUP_ERROR, outcome.refusal or str(outcome.error))
            return LOST
        if outcome.turns:
            self.evidence.add_turn()
        elif why:
            run.reply = outcome
            run.error = RunError(ends.SETUP_ERROR, why)
            return BROKEN
        return await self._received(run, outcome)

    async def _resubmit(self, run: _Run, reason: str) -> str:
        await self.delivery.recovery.resubmit(run.request, reason)
        return MOVED

    async def _blames_setup_for(self, run: _Run, refusal: str) -> str | None:
        """Hold a run whose first call was refused, even if its agent has scored that."""
        if (
            not (self.policy.compares and self.policy.stops)
            or self.evidence.successes > run.successes
        ):
            return None
        suspect = Suspect(
            run.name,
            task=self._describe_task(run.entry),
            signature=FIRST_CALL_REFUSED,
            description=f"the first model call of {self._describe(run)} was refused. {refusal}",
            is_repeat=run.entry.reason == ends.SETUP_ERROR,
        )
        return await self._hold(run, suspect)

    async def _hold(self, run: _Run, suspect: Suspect) -> str | None:
        """Return why the set-up is to blame, if it is. Raises TimeoutError if a server is lost."""
        async with self._rl.recoveries.holds.calling(run.entry.server):
            return await self.evidence.blames_setup(suspect)

    async def _recover_held(self, run: _Run) -> str:
        """Have a server load a held failure again, since snapshots get it only from there."""
        self._rl.adrift.add(run.name)
        run.keeps_slot = True
        await self.delivery.recover(run.request)
        return MOVED

    def _refused(self, run: _Run, refusal: Refused) -> str:
        if refusal.code == wire.NEEDS_REPAIR:
            cause = refusal.cause if isinstance(refusal, wire.RepairRefusal) else refusal.detail
            run.error = RunError(ends.SETUP_ERROR, f"{self._describe(run)} has stopped. {cause}")
            return BROKEN
        if refusal.code not in _REFUSALS:
            raise refusal
        self.refusal = refusal
        run.error = RunError(ends.TASK_ERROR, f"{_REFUSALS[refusal.code]}: {refusal}")
        run.retries_left = 0
        return FAILED

    async def _received(self, run: _Run, reply: wire.RunReply) -> str:
        rl = self._rl
        await rl.keep(run.request, reply)
        if reply.error is not None:  # A result counts once it is known to be valid.
            rl.costs.count("ends", reply.end)
        if rl.in_flight(run.request) is None:
            return WITHDRAWN
        rl.recoveries.record_end(reply)
        self.delivery.recovery.forget(run.name)
        run.reply = reply
        outages = self._outages.pop(run.name, _Outages(0, self.evidence.successes))
        if (error := wire.error_in(reply)) is None:
            return OK
        run.error = error
        if reply.is_outage:
            run.reason = reply.end
            run.is_excused = outages.in_a_row < rl.max_outages
            self._outages[run.name] = outages._replace(in_a_row=outages.in_a_row + 1)
            return OUTAGE
        if error.kind == ends.BAD_RESULT:  # Every sample would return the same types (W39).
            run.retries_left = 0
        if error.kind == ends.UNCAPTURED and ends.AGENT_ERROR in self.policy.reported:
            run.retries_left = 0  # The sample may have caused it.
        return BROKEN if error.kind == ends.SETUP_ERROR else FAILED

    async def _score(self, run: _Run) -> str:
        assert run.reply is not None
        try:
            await self._persist(partial(self._rl.finish, run.request, run.reply))
        except (Refused, ValueError, OSError, TimeoutError) as error:
            _log.warning("Could not store the result of %s: %s", run.name, error)
            is_own = isinstance(error, ValueError)
            self._rl.costs.count("ends", ends.AGENT_ERROR if is_own else "result")
            run.error = RunError(ends.BAD_RESULT if is_own else ends.LOST, str(error))
            run.reason = BAD_RESULT if is_own else getattr(error, "code", ROWS_MISSING)
            # A storage fault is an outage, and not the task's failure.
            run.is_excused = not is_own and run.entry.discarded < self._rl.max_outages
            if isinstance(error, BadValue):
                run.retries_left = 0
            return FAILED if is_own else LOST
        self._rl.costs.count("ends", "result")
        self.evidence.add_success()
        return OK

    async def _mask(self, run: _Run) -> str:
        assert run.reply is not None
        if self._outages[run.name].in_a_row == 1:
            _log.warning(
                "%s gets no reward: %s. It starts over or is left out.",
                run.name,
                run.error.message,
            )
        if not run.entry.is_side:
            await self._persist(partial(self._rl.mask, run.request, run.reply))
        return FAILED if self._rl.in_flight(run.request) else OK

    async def _compare(self, run: _Run) -> str:
        evidence = self.evidence
        error = run.error
        if not self.policy.compares or run.reply is None or error.kind in ends.LIMITS:
            return OK
        if run.reply.is_outage:
            return self._compare_outage(run, run.reply.turns)
        if self.policy.trusts_samples and error.kind == ends.UNCAPTURED:
            return OK
        if self.policy.trusts_samples and run.reply.turns:
            evidence.add_outcome()
            if error.frames and error.frames not in self._logged_frames:
                self._logged_frames.add(error.frames)
                _log.warning(
                    "%s is returned as failed, and so are later rollouts that fail here. %s",
                    self._describe(run),
                    _with_frames(error),
                )
            return OK
        is_of_task = run.reply.refusal or (error.kind == ends.TASK_ERROR and evidence.has_worked)
        if is_of_task or evidence.successes > run.successes or not self.policy.stops:
            evidence.add_own_failure()
            return OK
        will_retry = self.policy.decide(error.kind, may_retry=True) == RETRY
        suspect = Suspect(
            run.name,
            task=self._describe_task(run.entry),
            signature=(error.kind, error.frames),
            description=f"{self._describe(run)} failed with {_with_frames(error)}",
            retries_left=run.retries_left if will_retry else 0,
            is_repeat=run.entry.reason in (wire.NEEDS_REPAIR, NOT_REPLAYED),
            is_replay=run.request.after_repair and run.reply.replayed == run.reply.turns > 0,
        )
        try:
            why = await self._hold(run, suspect)
        except TimeoutError:
            return await self._recover_held(run)
        if why and run.request.after_repair and not evidence.has_had_turn:
            # The replays may have given up on their first calls again, without sending them.
            run.is_excused = True
            run.error = RunError(ends.LOST, error.message)
        elif why:
            run.error = RunError(error.kind, why)
            return BROKEN
        return OK

    def _compare_outage(self, run: _Run, turns: int) -> str:
        successes = self.evidence.successes
        outages = self._outages[run.name]
        others_succeed = successes - outages.successes > len(self._outages)
        if others_succeed and outages.in_a_row >= MAX_OWN_OUTAGES:
            kind: ends.ErrorKind = ends.LOST if self.policy.trusts_samples else ends.TASK_ERROR
            run.error = RunError(kind, run.error.message)
            run.is_tasks_outage = True
            run.is_excused = False
            run.retries_left = 0
        may_return = successes or turns or self.policy.waits_for_start
        if may_return or sum(other.in_a_row for other in self._outages.values()) < MIN_TASKS:
            return OK
        why = f"No rollout can start, because {run.error.message}."
        run.error = RunError(ends.SETUP_ERROR, why)
        return BROKEN

    async def _decide(self, run: _Run) -> str:
        if self._rl.in_flight(run.request) is None:
            return WITHDRAWN
        if run.name == self.evidence.canary and run.request.after_repair:
            run.is_excused = True
            return RETRY
        if run.is_tasks_outage and run.error.kind == ends.LOST and not run.entry.is_side:
            return GIVE_UP  # No repair of the job would help, so training must be able to pass it.
        return self.policy.decide(run.error.kind, may_retry=run.is_excused or run.retries_left > 0)

    async def _start_over(self, run: _Run) -> str:
        _log.info("%s starts over: %s", run.name, wire.describe_reason(run.reason))
        if run.reason == LOOP_FAILED:
            _log.warning("The agent loop of %s failed: %s", self._describe(run), run.error.message)
        # Without a delay, a tool that is broken for one second would use up all start-overs.
        if run.error.kind in OWN_FAILURES:
            await self._backoff.wait(run.entry.start_overs)
        elif run.error.kind in ends.OUTAGES:
            await self._backoff.wait(self._outages[run.name].in_a_row - 1)
        start_over = partial(self._rl.start_over, counted=not run.is_excused)
        if run.reason == OLD_ERROR:  # A refusal that outlived its stop could be scored.
            self.stopping.add(run.name)
        try:
            await self._persist(partial(start_over, run.request, run.reason))
        finally:
            self.stopping.discard(run.name)
        self._rl.recoveries.forget(run.name)
        return OK

    async def _report(self, run: _Run) -> str:
        """Store a row without a reward. It has tokens only if no outage has shaped them (O2)."""
        is_own = run.error.kind in OWN_FAILURES | self.policy.reported
        bare = wire.RunReply(
            rollout_id=run.name,
            attempt_index=run.request.attempt_index,
            result=None,
            result_digest=run.reply.result_digest if run.reply else "",
            rows=(),
            turns=0,
            replayed=0,
            error=run.error.message if is_own else f"Given up: {run.error.message}",
            error_kind=run.error.kind if is_own else ends.LOST,
        )
        replies = [bare]
        if is_own and run.reply and not run.reply.is_outage:
            replies.insert(0, evolve(run.reply, error=bare.error, error_kind=bare.error_kind))
        for reply in replies:
            try:
                await self._persist(partial(self._rl.finish, run.request, reply))
            except (Refused, ValueError) as error:
                _log.warning("Could not store the tokens of %s: %s", run.name, error)
            else:
                return OK
        return FAILED

    async def _drop(self, run: _Run) -> str:
        """Drop the rollout's group, and log that once for all siblings."""
        entry = self._rl.ledger.get(run.name)
        if entry is None or entry.is_closed or await self._wait_if_dropping(entry):
            return OK
        tries = f"it started over too often, and {run.name} failed again with " * bool(
            entry.start_overs
        )
        dropped = f"{entry.group} ({self._describe_task(entry)}) is dropped: {tries}"
        _log.warning("%s%s", dropped, run.error.message)
        self.last_drop = dropped + _with_frames(run.error)
        self.bad_tasks += run.reason == BAD_TASK
        reason = run.reason if run.reason in (BAD_TASK, NO_TASK) else GAVE_UP
        with self._rl.giving_up(entry.group):
            await self._persist(partial(self._rl.drop, entry.group, reason))
        return OK

    async def _stop(self, run: _Run) -> str:
        """Leave the rollout unfinished, in such a way that it continues after the repair."""
        rl = self._rl
        self.broken = self.broken or run.error.message
        self.stopping.add(run.name)
        try:
            if run.reply and run.error.kind == ends.SETUP_ERROR:
                await self._persist(
                    partial(rl.start_over, run.request, ends.SETUP_ERROR, counted=False)
                )
            elif run.reply:
                async with rl.mutation("recover") as permit:
                    if rl.in_flight(run.request) is not None:
                        rl.ledger.await_repair(permit, run.name, run.reply.result_digest)
        finally:
            self.stopping.discard(run.name)
        return OK

    def _describe(self, run: _Run) -> str:
        return f"{run.name} ({self._describe_task(run.entry)})"

    async def _wait_if_dropping(self, entry: LedgerEntry) -> bool:
        """If the rollout's group is being dropped, wait for the drop and return True.

        A run that started now would only be cancelled by that drop.
        """
        if entry.group not in self._rl.dropping:
            return False
        while entry.group in self._rl.dropping:
            await self._rl.bell.next_event().wait()
        return True

    async def _persist(self, change: Callable[[], Awaitable[object]]) -> None:
        """Call `change`, retrying if the data plane fails. Raise if all tries fail.

        No rollout can continue without the data plane, so `change` gets twice as many attempts as a
        request to a server.
        """
        attempts = 2 * self._backoff.attempts
        for attempt in range(attempts):
            try:
                await change()
            except (OSError, TimeoutError) as error:
                self._plane_errors.record("A call to the data plane failed", error)
                if attempt + 1 == attempts:
                    raise
                await self._backoff.wait(attempt)
            else:
                self._plane_errors.reset()
                return


def _with_frames(error: RunError) -> str:
    if not error.frames:
        return error.message
    return f"{error.message}\nTraceback (most recent call last):\n{error.frames}"
