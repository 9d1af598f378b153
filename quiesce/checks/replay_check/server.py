"""An agent server that replays one saved run as a restore does, and stops before any live call."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial
from typing import Any

import httpx
from attrs import frozen

from quiesce.checks.replay_check.containment import (
    DryJobs,
    DryScheduler,
    Stopped,
    install,
    interrupted_after,
    wait_until_unwound,
)
from quiesce.checks.replay_check.saved_names import SavedNames
from quiesce.checks.replay_check.user_frames import running_at, waiting_at
from quiesce.checks.replay_check.verdict import (
    DIVERGES,
    GOES_ON,
    TIMED_OUT,
    UNREPEATABLE,
    Outcome,
)
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.agents import SavedRun
from quiesce.participants.histories.history import History
from quiesce.replay.context import CURRENT
from quiesce.servers.agent.calls import OutcomeOrError, OutgoingCalls, UntimedWork
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.agent.server import AgentServerCore, AgentSettings
from quiesce.servers.agent.transport import JournalTransport
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.runs.options import Loop
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.credentials import recorded_body, recorded_route
from quiesce.storage.journal.journal import (
    STEP,
    Entry,
    Event,
    Failure,
    Journal,
)
from quiesce.storage.journal.resume import ResumePlan
from quiesce.util.jsontext import digest_of
from quiesce.util.reply import Reply


@frozen
class IssuedCall:
    """A call that the replayed loop makes.

    Attributes:
        kind: The server, method, route and digest, as `Entry.is_kind` takes them.
        body: The request's body, or None for a step.
    """

    kind: tuple[str, str, str, str]
    body: str | None


@frozen
class Stop:
    """Why and where a replay was stopped.

    Attributes:
        matched_calls: How many calls matched the journal.
        unmatched_call: The call that did not match, if any.
        awaited: The next event of a call that the saved run had.
        ended: Whether the loop had already ended.
    """

    outcome: Outcome
    detail: str
    where: str
    matched_calls: int
    unmatched_call: IssuedCall | None
    awaited: Event | None
    ended: bool


class ReplayRun(LoopRun):
    """A run that stops when its journal is used up or the loop diverges from it.

    Attributes:
        stop: Why it was stopped, or None if the loop ran to its end.
        describe_call: While a call is being issued, a function that describes it.
        at_new_call: Where it made its first call that the journal lacks. A concurrent run goes on.
    """

    scheduler: DryScheduler
    scheduler_class = DryScheduler

    def set_history(self, history: History) -> None:
        """Set the history to replay, and connect the scheduler's callbacks."""
        self.history, self.names = history, SavedNames(history.journal)
        self.stop: Stop | None = None
        self.describe_call: Callable[[], IssuedCall] | None = None
        self.at_new_call: Stop | None = None
        self.scheduler.jobs = self.jobs = DryJobs(self.scheduler, self.names)
        self.scheduler.on_unrepeatable = partial(self.halt, UNREPEATABLE)
        self.scheduler.on_overdue = partial(self.halt, TIMED_OUT, "")

    def halt(self, outcome: Outcome, detail: str = "", where: str = "") -> None:
        """Stop the run from any thread. Only the first reason is recorded."""
        if self._note(outcome, detail, where):
            soon = self.scheduler.loop.call_soon_threadsafe
            Context().run(soon, self.cancel, wire.STALE_ATTEMPT, "its replay is over")

    def cancel(self, code: str, detail: str) -> Refused:
        """Cancel the run, recording it as diverged unless it was already stopped."""
        self._note(DIVERGES, detail, "")
        return super().cancel(code, detail)

    def _note(self, outcome: Outcome, detail: str, where: str) -> bool:
        """Record in `self.stop` why and where the replay stops. Return False if it has ended."""
        if self.stop is not None or self.over:
            return False
        is_stalled = outcome == DIVERGES and self.describe_call is None
        self.stop = (is_stalled and self.at_new_call) or self.position(outcome, detail, where)
        return True

    def position(self, outcome: Outcome, detail: str = "", where: str = "") -> Stop:
        work, journal = self.work, self.journal
        if outcome != GOES_ON:
            if CURRENT.get() is self.scheduler:
                where = where or running_at(inspect.currentframe())
            where = where or waiting_at(work and work.get_coro())
        return Stop(
            outcome, detail, where,
            matched_calls=min(journal.issued, len(self.history.journal.entries)),
            unmatched_call=self.describe_call() if self.describe_call else None,
            awaited=replay.awaited if (replay := self.scheduler.replay) else None,
            ended=work is not None and work.done(),
        )  # fmt: skip

    def _on_idle(self) -> None:
        """Handle a loop that is still waiting after all recorded events were replayed.

        If the rollout was saved unfinished, stop the replay as a success. Otherwise skip ahead to
        the loop's next timer, so that it can reach its end.
        """
        scheduler = self.scheduler
        if self.over or self.work is None or self.work.done() or not scheduler.replayed.is_set():
            return
        if not self.history.finished:
            self.halt(GOES_ON)
        elif scheduler.is_idle and scheduler.clock.timers:
            self._skip_to_next_timer()

    def _skip_to_next_timer(self) -> None:
        """Advance the run's clock to its earliest timer, and fire that without waiting."""
        clock = self.scheduler.clock
        clock.stop()
        clock.reset(max(clock.read_s(), clock.next_deadline_s()))
        clock.release_next_timer()


class NoCalls(OutgoingCalls):
    """Sends nothing. Calls and steps without a recorded outcome block until the run is over."""

    def _request_rebuild(self, entry: Entry, request: httpx.Request) -> None:
        """Do nothing, because there is no session."""

    def _detach(
        self, entry: Entry, _: Callable[[], Awaitable[OutcomeOrError]], context: Context
    ) -> None:
        """Start a task that waits forever, in place of the one that would make the call."""
        super()._detach(entry, asyncio.Future, context)


class ReplayTransport(JournalTransport):
    """An HTTP transport that answers an agent loop from its recorded calls, and sends nothing."""

    _run: ReplayRun

    def __init__(self, run: ReplayRun, gate: ServerGate, router: ServiceRouter) -> None:
        super().__init__(run, gate, router)
        self.calls = NoCalls(run, gate, router)

    def _find(self, request: httpx.Request) -> tuple[str, bytes]:
        """Return the request's server and route, or raise `Stopped` if the run has stopped."""
        self._unwind_if_over()
        return super()._find(request)

    def _issue(self, server: str, route: bytes, request: httpx.Request, body: bytes) -> Entry:
        """Match an HTTP request against the journal, and return its entry."""

        def describe_call() -> IssuedCall:
            """Describe this request for the report of a mismatch."""
            path = recorded_route(route.decode("ascii"))
            digest = self._digests.digest(body)
            return IssuedCall((server, request.method, path, digest), recorded_body(body))

        return self._issue_checked(
            describe_call, partial(super()._issue, server, route, request, body)
        )

    def _issue_step(self, name: str, digest: str, inputs: str) -> Entry:
        """Match a `@step` call against the journal by its saved name, and return its entry."""
        name = self._run.names.of(name)
        describe_call = partial(IssuedCall, (STEP, "DO", name, digest), None)
        return self._issue_checked(
            describe_call, partial(super()._issue_step, name, digest, inputs)
        )

    def _issue_checked(
        self, describe_call: Callable[[], IssuedCall], issue: Callable[[], Entry]
    ) -> Entry:
        """Call `issue`, and stop the run if a finished rollout makes an extra call."""
        self._unwind_if_over()
        run = self._run
        run.describe_call = describe_call
        try:
            entry = issue()
            if entry.number > len(run.history.journal.entries):
                run.at_new_call = run.at_new_call or run.position(DIVERGES)
                if run.history.finished:
                    run.halt(DIVERGES)
            return entry
        finally:
            run.describe_call = None

    def step_now(
        self,
        name: str,
        digest: str,
        _: Callable[[], Reply | Failure],
        inputs: str = "",
        extras: UntimedWork | None = None,
    ) -> Reply | Failure:
        """Return a blocking `@step`'s recorded outcome, or stop the run if it has none."""

        def no_work() -> Reply | Failure:
            """Stop the replay as successful, instead of running the unrecorded step."""
            self._run.halt(GOES_ON)
            raise Stopped

        return super().step_now(name, digest, no_work, inputs, extras)

    def _unwind_if_over(self) -> None:
        """Raise `Stopped` into the loop's code if the run has stopped or ended."""
        if self._run.stop is not None or self._run.over:
            raise Stopped


class ReplayServer(AgentServerCore):
    """An agent server that replays one history.

    Args:
        agent: A loop, or the settings of a server whose loop and addresses to use.

    Attributes:
        raised: The exception that the loop raised before it was stopped, if any.
    """

    def __init__(self, history: History, agent: Loop | AgentSettings) -> None:
        if not isinstance(agent, AgentSettings):
            servers, policy = _placeholder_servers(history)
            agent = AgentSettings(
                name="agent", loop=agent, servers=servers, policy=policy, root=".", token=None
            )
        self._user_loop = agent.loop
        nowhere = httpx.AsyncBaseTransport()
        settings = AgentSettings(
            name=agent.name,
            loop=self._run_user_loop,
            servers=agent.servers,
            root=".",
            token=None,
            policy=agent.policy,
            app=agent.app,
            inner=nowhere,
            max_turns=history.journal.max_turns,
            trained_models=history.journal.trained_models,
        )
        super().__init__(settings)
        self._history = history
        self.raised: BaseException | None = None

    async def replay(self, limit_s: float) -> Stop | wire.RunReply:
        """Replay the history, and return why it was stopped, or the reply if the loop ended."""
        running = asyncio.create_task(self.run(self._restored()))
        await asyncio.sleep(0)  # let the task create the run, whose loop has not started yet
        if running.done():
            return running.result()
        run = self._run
        with interrupted_after(run.scheduler, limit_s):
            try:
                await asyncio.wait([running], timeout=limit_s)
            finally:
                run.halt(TIMED_OUT)
                await asyncio.gather(running, return_exceptions=True)
            await wait_until_unwound(lambda: bool(self._tasks or run.jobs.in_threads))
        return run.stop or running.result()

    def _restored(self) -> wire.RunRequest:
        """Load the history into this server, and return the request that resumes its rollout."""
        history, task = self._history, self._history.task or {}
        number = 1 + max([history.run, *(at.attempt_index for at in history.journal.addresses)])
        journal, run = Journal(history.journal), wire.RunId(1, number)
        saved = SavedRun(history.rollout_id, run, 0, digest_of(task), journal)
        self._rollouts.put(history.rollout_id, saved)
        last = journal.last_call()
        return wire.RunRequest(
            rollout_id=history.rollout_id, attempt_index=number, incarnation=1, lineage=0,
            expect="continuation", expect_call=None if last is None else last.call, task=task,
        )  # fmt: skip

    def _new_run(
        self, request: wire.RunRequest, plan: ResumePlan, _: SavedRun | None = None
    ) -> LoopRun:
        """Create the run that replays the history, with sleeps shortened."""
        install()
        self._run = ReplayRun(request, plan, self.gate, self._rollouts.mark_dirty)
        self._run.scheduler.catch_up.keep_date()
        self._run.set_history(self._history)
        return self._run

    def _new_transport(self, _: LoopRun, router: ServiceRouter) -> JournalTransport:
        """Create a transport that answers from the journal and sends nothing."""
        return ReplayTransport(self._run, self.gate, router)

    async def _run_user_loop(self, task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        """Run the user's loop, and store in `raised` what it raises before it is stopped."""
        try:
            return await self._user_loop(task, http)
        except BaseException as error:
            if self._run.stop is None:
                self.raised = error
            raise


def _placeholder_servers(history: History) -> tuple[dict[str, str], str]:
    """Return a dummy URL for each service that the saved run used, and the model service's name.

    The loop may still call a real URL, which is recognized by its hash in the saved history.
    """
    journal = history.journal
    calls = [entry for entry in journal.entries if entry.server != STEP and not entry.is_other_host]
    policy = next((entry.server for entry in calls if entry.call is not None), "policy")
    names = [policy, *(at.service for at in journal.addresses), *(call.server for call in calls)]
    return {name: f"http://{at}.invalid" for at, name in enumerate(dict.fromkeys(names))}, policy
