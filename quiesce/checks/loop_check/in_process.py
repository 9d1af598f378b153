"""Implements `check_loop` for a loop that can run in this process."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import secrets
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from time import monotonic, sleep  # the real ones: patches leave this package alone
from typing import Any, Self

import httpx
from attrs import define, field, frozen

from quiesce.checks.differences import difference, first_difference, json_or_text
from quiesce.checks.drill.received import ReceivedCall, noting_calls
from quiesce.checks.driver import InterruptedPlay, TaskTrial, result_difference
from quiesce.checks.in_process import started
from quiesce.checks.loop_check.model import Model, ScriptedModel
from quiesce.checks.loop_check.report import RAN_AGAIN, STARTED_OVER, WRONG, LoopReport
from quiesce.checks.loop_check.servers import InProcessServers
from quiesce.checks.one_rollout import (
    RESTORED,
    ROLLOUT,
    SAVED,
    TIMED,
    Reports,
    SingleRolloutTrainer,
)
from quiesce.checks.reruns import describe_loss, why_run_again
from quiesce.checks.steady_requests import MakeResource
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import SavedRun
from quiesce.participants.histories.history import History
from quiesce.replay.context import CURRENT, THIS_THREAD
from quiesce.replay.event_loop import RunAwareMixin
from quiesce.replay.run_clock import RunClock
from quiesce.replay.work_time import EPSILON_S, HoldTimes
from quiesce.servers.agent.calls import UntimedWork
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.server import AgentServerCore, AgentSettings
from quiesce.servers.agent.transport import JournalTransport
from quiesce.servers.runs.options import Loop
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import STEP, Beginning, Entry, Failure, Record
from quiesce.storage.journal.resume import ResumePlan
from quiesce.storage.journal.unrecorded import rerun_reason
from quiesce.util.reply import Reply

BEGINNING = Beginning(seed="5eed" * 17, at_us=1_000_000, wall_us=1_700_000_000_000_000)
# How long to wait for a silent thread, which may itself be waiting for another event.
PATIENCE_S = 0.5
POLL_S = 0.001


# -- tracing calls and their effects ---------------------------------------------------------------


@frozen
class TracedCall:
    """A request or a step of the loop.

    Attributes:
        what: Its name, such as `POST policy/v1/responses`.
        body: The request's body, parsed if it is JSON, or the digest of a step.
    """

    what: str
    body: Any


@frozen
class TracedOutcome:
    """The outcome of call `number`, as the loop received it."""

    number: int
    outcome: str


Trace = list[TracedCall | TracedOutcome]


class ObservedTransport(JournalTransport):
    """A run's transport that traces its calls and their outcomes."""

    trace: Trace
    effects: list[TracedCall]

    def _issue(self, server: str, route: bytes, request: httpx.Request, body: bytes) -> Entry:
        """Append the request to the trace, and return its journal entry."""
        what = f"{request.method} {server}{route.decode('ascii')}"
        self.trace.append(TracedCall(what, json_or_text(body)))
        return super()._issue(server, route, request, body)

    def _issue_step(self, name: str, digest: str, inputs: str) -> Entry:
        """Append the `@step` call to the trace, and return its journal entry."""
        self.trace.append(TracedCall(f"{STEP} {name}", digest))
        return super()._issue_step(name, digest, inputs)

    def _delivered(self, entry: Entry, outcome: Reply | Failure) -> Reply | Failure:
        """Return the call's reply or failure as the loop gets it, and append it to the trace."""
        outcome = super()._delivered(entry, outcome)
        self.trace.append(TracedOutcome(entry.number, _format_outcome(outcome)))
        return outcome

    async def step(
        self,
        name: str,
        digest: str,
        work: Callable[[], Awaitable[Reply | Failure]],
        inputs: str,
        extras: UntimedWork | None = None,
    ) -> Reply | Failure:
        """Run or replay an async `@step`, adding it to `effects` only if it really runs."""

        async def recorded() -> Reply | Failure:
            """Add the step to `effects`, and run it."""
            self.effects.append(TracedCall(f"{STEP} {name}", digest))
            return await work()

        return await super().step(name, digest, recorded, inputs, extras)

    def step_now(
        self,
        name: str,
        digest: str,
        work: Callable[[], Reply | Failure],
        inputs: str = "",
        extras: UntimedWork | None = None,
    ) -> Reply | Failure:
        """Run or replay a blocking `@step`, adding it to `effects` only if it really runs."""

        def recorded() -> Reply | Failure:
            """Add the step to `effects`, and run it."""
            self.effects.append(TracedCall(f"{STEP} {name}", digest))
            return work()

        return super().step_now(name, digest, recorded, inputs, extras)


class ObservedAgent(AgentServerCore):
    """An agent server that traces its runs.

    Attributes:
        trace: The calls and outcomes of all runs.
        effects: The steps that were executed instead of replayed.
        restored: The journal that a run has continued from, if any.
        id_salt: If set, runs take their uuids from it and not from the fixed seed.
        ignores_effects: Whether runs are replayed although they start processes or create files.
    """

    def __init__(self, settings: AgentSettings) -> None:
        super().__init__(settings)
        self.trace: Trace = []
        self.effects: list[TracedCall] = []
        self.restored: Record | None = None
        self.id_salt = ""
        self.ignores_effects = False

    def _new_transport(self, run: LoopRun, router: ServiceRouter) -> JournalTransport:
        """Create a transport for the run that writes to this server's trace and effects."""
        transport = ObservedTransport(run, self.gate, router)
        transport.trace, transport.effects = self.trace, self.effects
        return transport

    def _new_run(
        self, request: wire.RunRequest, plan: ResumePlan, saved: SavedRun | None = None
    ) -> LoopRun:
        run = super()._new_run(request, plan, saved)
        self.restored = self.restored or plan.journal
        run.root = None  # The check interrupts no step, but its clean-up would void their marks.
        if self.ignores_effects:
            vars(run.scheduler)["note_unrecorded"] = lambda *_: None
        if salt := secrets.token_hex() if run.saved_calls else self.id_salt:
            run.scheduler.renew_ids(salt)
        return run


def _format_outcome(outcome: Reply | Failure) -> str:
    """Format a call's response as its status and body, or its failure as kind and message."""
    if isinstance(outcome, Failure):
        return f"{outcome.kind}: {outcome.message}"
    return f"{outcome.status} {outcome.body.decode(errors='replace')}"


# -- a deterministic event loop --------------------------------------------------------------------
# Every run starts with the same random seed, and gets its replies in the same order.


class DeterministicClock(RunClock):
    """Delivers replies in the order of their arrival, as the times of instant calls vary."""

    def __init__(self, loop: Any, begin: Beginning, holds: HoldTimes) -> None:
        super().__init__(loop, begin, holds)
        self._arrivals: dict[int, int] = {}  # each finished call's place, by its number

    def _is_first(self, number: int) -> bool:
        place = self._arrivals.setdefault(number, len(self._arrivals))
        # A reply that waits for a timer must not hold back one that this timer waits for.
        return all(
            self._arrivals.get(other, place) >= place
            for other, call in self.calls.items()
            if call.at_s <= self.next_deadline_s() + EPSILON_S
        )


def _wait_for_earlier_threads() -> None:
    job = THIS_THREAD.job
    run = CURRENT.get()
    end_s = monotonic() + PATIENCE_S
    while job and run and monotonic() < end_s:
        if all(other.name >= job.name for other in run.jobs.working_jobs()):
            return
        sleep(POLL_S)


class DeterministicMixin(RunAwareMixin):
    """Lets the threads of a run make their calls in the order of their names.

    Otherwise their order would depend on which thread is faster, and differ between runs.
    """

    def call_soon_threadsafe(self, callback: Any, *args: Any, **options: Any) -> Any:  # type: ignore[override]
        if not self.is_this_thread():
            _wait_for_earlier_threads()
        return super().call_soon_threadsafe(callback, *args, **options)

    def beginning(self) -> Beginning:
        """Return the fixed seed and clock values with which every run starts."""
        return BEGINNING

    def run_clock(self, begin: Beginning, holds: HoldTimes) -> RunClock:
        return DeterministicClock(self, begin, holds)


class DeterministicLoop(DeterministicMixin, asyncio.SelectorEventLoop):
    """An event loop on which runs have a fixed seed, clock and order of thread events."""


# -- the check -------------------------------------------------------------------------------------


@frozen
class RunTrace:
    """The reply, trace and side effects of a run from its start to its end."""

    reply: wire.RunReply
    error: str | None
    trace: Trace
    effects: list[TracedCall]


class ServerSet(SingleRolloutTrainer):
    """A new set of servers for one run, with its trace and the trainer's side of the protocol."""

    def __init__(self, check: LoopCheck, folder: Path, model: ScriptedModel) -> None:
        folder.mkdir(exist_ok=True)
        made = InProcessServers(
            folder,
            check.loop,
            model,
            MemoryDataPlane(),
            check.resources,
            kind=ObservedAgent,
            model_url=check.model_url,
        )
        assert isinstance(made.agent, ObservedAgent)
        self.agent, self.trace, self.effects = made.agent, made.agent.trace, made.agent.effects
        self.agent.id_salt = str(folder) if check.needs_new_ids else ""
        self.agent.ignores_effects = check.ignores_effects
        self._environments = made.environments
        for server in made.environments:
            server.inner = noting_calls(server.inner, server.name, self._note_effect)
        super().__init__(folder, check.task, made.agent, (made.policy, *made.environments))
        self._apps = contextlib.AsyncExitStack()

    def _note_effect(self, call: ReceivedCall) -> None:
        self.effects.append(TracedCall(call.route, json_or_text(call.body)))

    async def begin(self) -> Self:
        """Run the startup of the resource servers' apps, and return this object."""
        for server in self._environments:
            await self._apps.enter_async_context(started(server.app))
        return self

    async def close(self) -> None:
        """Delete the rollout's sessions, which module globals might retain, and stop the apps."""
        retire = wire.Retire(incarnation=RESTORED.incarnation, rollouts=(ROLLOUT,))
        for server in self.client.of("resource"):
            await self.client.post_for_report(server, wire.RETIRE, retire, timeout_s=30.0)
        await self._apps.aclose()

    async def save(self, model: ScriptedModel) -> Reports:
        """Begin to pause the agent server, let `model` answer its pending call, and then save."""
        closing = wire.Prepare(fence=SAVED, lease_s=60.0, straggler="start_over", **TIMED)
        # Close first, so that the loop's concurrent work gets no further than in an uninterrupted
        # run.
        await self.agent.gate.prepare(closing)
        model.open.set()
        return await self.commit(closing)

    def why_not_saved(self, saved: Reports) -> str:
        """Return why the rollout would start over, or "" if it was saved."""
        for name, report in saved.items():
            for restart in report.restarts:
                return f"{restart.reason} (reported by the {name} server)"
        return ""

    async def end(self, running: asyncio.Task[wire.RunReply]) -> None:
        """Discard the rollout that was just saved, resume the servers, and shut them down."""
        await self.actor.retire([ROLLOUT], incarnation=SAVED.incarnation, timeout_s=30.0)
        await asyncio.gather(running, return_exceptions=True)
        await self.actor.resume_checkpoint(wire.Release(fence=SAVED, **TIMED))
        await self.close()


@define(slots=False, eq=False)
class LoopCheck(TaskTrial[RunTrace]):
    """The implementation of `check_loop`. `event_loop` creates the event loop for all runs."""

    loop: Loop
    task: dict[str, Any]
    model: Model
    resources: Sequence[MakeResource]
    depends_on_time: bool = False
    limit_s: float = field(default=60.0, kw_only=True)
    event_loop: Callable[[], asyncio.AbstractEventLoop] = field(default=DeterministicLoop)
    model_url: str | None = field(default=None, kw_only=True, repr=False)
    # Judge as release 0.2.0 did, in which a loop was replayed or else started over.
    ignores_effects: bool = field(default=False, kw_only=True)
    # With the same uuids, a run would find the files that an earlier one has named after them.
    needs_new_ids: bool = field(default=False, init=False)

    def run(self) -> LoopReport:
        """Return the report of all restores. Raise AssertionError if the loop fails by itself."""
        self.name = getattr(self.loop, "__name__", type(self.loop).__name__)
        self.restore_limit_s = 2 * self.limit_s
        with (
            tempfile.TemporaryDirectory(prefix="quiesce-loop-") as self._folder,
            asyncio.Runner(loop_factory=self.event_loop) as runner,
        ):
            return LoopReport(self.name, runner.run(self.verdicts()), self._rows_without_tokens)

    async def play(self) -> RunTrace:
        model = ScriptedModel(self.model)
        folder = Path(self._folder, f"whole{len(self.undisturbed)}")
        servers = await ServerSet(self, folder, model).begin()
        reply = await servers.run(0, expect="fresh")
        await servers.close()
        if not self.undisturbed and rerun_reason(History.of_reply(reply).journal.unrecorded):
            self.needs_new_ids = True
            self.references = 2
        if len(self.undisturbed) < self.references:
            (policy,), status = servers.client.of("policy"), wire.Control(fence=SAVED, **TIMED)
            counts = (await servers.client.operate("status", policy, status)).counts
            self._rows_without_tokens = counts["rows_without_tokens"]
            self._turns = model.asked
        return RunTrace(reply, model.problem or reply.error, servers.trace, servers.effects)

    def points(self) -> Iterable[int]:
        return range(1, self._turns + 1)

    async def interrupt(self, point: int) -> InterruptedPlay[RunTrace] | None:
        try:
            return await self._save_and_restore(Path(self._folder, str(point)), point)
        except Refused as refusal:
            return InterruptedPlay(point, WRONG, f"the save or restore was refused: {refusal}")

    async def _save_and_restore(self, folder: Path, turn: int) -> InterruptedPlay[RunTrace] | None:
        model = ScriptedModel(self.model, hold_from=turn)
        first = await ServerSet(self, folder, model).begin()
        running = first.run(0, expect="fresh")
        reached = asyncio.create_task(model.reached.wait())
        await asyncio.wait({running, reached}, return_when=asyncio.FIRST_COMPLETED)
        if not reached.done():
            reached.cancel()
            await first.close()
            reply = await running
            end = f"failed: {reply.error}" if reply.error else f"returned {reply.result!r}"
            why = f"the loop {end} before this turn's save, unlike in the first run"
            return None if self.depends_on_time else InterruptedPlay(turn, WRONG, why)
        saved = await first.save(model)
        trace, effects = list(first.trace), list(first.effects)
        why = first.why_not_saved(saved)
        await first.end(running)
        if why:
            return InterruptedPlay(turn, STARTED_OVER, why)
        second = await ServerSet(self, folder, model).begin()
        await second.restore(saved)
        try:
            reply = await second.finish_restored(saved)
        except Refused as refusal:
            return InterruptedPlay(
                turn, STARTED_OVER, _describe_refusal(refusal, trace, second.trace)
            )
        finally:
            await second.close()
        later = _without_interrupted_steps(second.effects, effects, second.agent.restored)
        whole = trace if saved[second.agent.name].finished else second.trace
        restored = RunTrace(reply, reply.error, whole, effects + later)
        if wire.RAN_AGAIN not in reply.resumptions:
            problem = _replay_mismatch(trace, restored)
            return (
                InterruptedPlay(turn, WRONG, problem)
                if problem
                else InterruptedPlay(turn, run=restored)
            )
        journal = second.agent.restored
        assert journal is not None
        if self.ignores_effects:
            return InterruptedPlay(turn, STARTED_OVER, why_run_again(journal))
        if loss := describe_loss(journal, History.of_reply(reply).journal):
            return InterruptedPlay(turn, STARTED_OVER, loss)
        return InterruptedPlay(turn, RAN_AGAIN, why_run_again(journal), restored)

    def compare(self, run: RunTrace) -> str:
        calls = _calls_in(run.trace)
        ran_again = wire.RAN_AGAIN in run.reply.resumptions
        duplicate = "" if ran_again else _duplicate_effect(run.effects, calls)
        if self.depends_on_time:
            return duplicate
        if ran_again or self.needs_new_ids:
            results = [each.reply.result for each in self.undisturbed[: self.references]]
            return duplicate or result_difference(run.reply.result, results)
        return (
            _first_different_call("call", _calls_in(self.reference.trace), calls)
            or _first_different_call("effect", self.reference.effects, run.effects)
            or difference(run.reply.result, self.reference.reply.result, "result")
        )


def _calls_in(trace: Trace) -> list[TracedCall]:
    """Return the calls among a run's traced events, in order."""
    return [event for event in trace if isinstance(event, TracedCall)]


def _without_interrupted_steps(
    later: Sequence[TracedCall], earlier: Sequence[TracedCall], saved: Record | None
) -> list[TracedCall]:
    """Return the effects after a restore, without the steps that were running at the save.

    A save does not wait for a step, so such a step rightly runs again.
    """
    interrupted = [effect for effect in earlier if effect.what.startswith(f"{STEP} ")]
    for entry in saved.entries if saved else ():
        step = TracedCall(f"{entry.server} {entry.route}", entry.digest)
        if entry.outcome is not None and step in interrupted:
            interrupted.remove(step)
    effects = list(later)
    for step in interrupted:
        if step in effects:
            effects.remove(step)
    return effects


def _replay_mismatch(trace: Trace, restored: RunTrace) -> str:
    """Describe the first event from before the save that the restored run lacks, if any."""
    found = first_difference(trace, _in_order_of(trace, restored.trace)[: len(trace)])
    return "" if found is None else f"replayed, event {found[0] + 1} is {found[2]}, not {found[1]}"


def _in_order_of[T](expected: Sequence[T], actual: Sequence[T]) -> list[T]:
    """Reorder `actual` as far as it has the same items, because threads may overtake each other."""
    left = list(actual)
    ordered = []
    for item in itertools.takewhile(left.__contains__, expected):
        ordered.append(item)
        left.remove(item)
    return ordered + left


def _duplicate_effect(effects: Sequence[TracedCall], calls: Sequence[TracedCall]) -> str:
    """Describe a call that was executed more often than the loop made it, or return ""."""
    left = list(calls)
    for effect in effects:
        if effect not in left:
            return f"{effect.what} was done once more than the loop asked for: {effect.body}"
        left.remove(effect)
    return ""


def _first_different_call(
    kind: str, before: Sequence[TracedCall], after: Sequence[TracedCall]
) -> str:
    """Describe the first call that differs between the two lists, or return ""."""
    found = first_difference(before, _in_order_of(before, after))
    if found is None:
        return ""
    at, expected, made = found
    if expected is None or made is None or expected.what != made.what:
        names = [call.what if call else "missing" for call in (made, expected)]
        return f"{kind} {at + 1} is {names[0]}, not {names[1]}"
    return f"{kind} {at + 1}, {expected.what}: {difference(made.body, expected.body, 'body')}"


def _describe_refusal(refusal: Refused, trace: Trace, restored: Trace) -> str:
    """Describe why the rollout could not continue, naming the call that differed."""
    made = _calls_in(restored)
    other = _first_different_call("call", _calls_in(trace)[: len(made)], made)
    return f"{refusal.code}: {other or refusal.detail}"
