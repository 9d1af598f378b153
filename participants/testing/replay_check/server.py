"""An agent server that replays one saved run as a restore does, and stops before any live call."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import os
import re
import signal
import sysconfig
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import Context
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import httpx
from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.servers.agent.calls import OutgoingCalls, Told
from quiesce.participants.gym.servers.agent.runs import LoopRun
from quiesce.participants.gym.servers.agent.server import AgentServer, Loop
from quiesce.participants.gym.servers.agent.transport import JournalTransport
from quiesce.participants.gym.servers.hold.gate import ServerGate
from quiesce.participants.gym.servers.runs.rollout_states import SavedRun, digest_of
from quiesce.participants.gym.servers.runs.service_router import ServiceRouter
from quiesce.participants.histories.history import History
from quiesce.participants.replay.context import CURRENT
from quiesce.participants.replay.patches import clocks, http_clients
from quiesce.participants.replay.patches.replacing import replace
from quiesce.participants.replay.scheduler import Scheduler
from quiesce.participants.replay.thread_jobs import ThreadJob, ThreadJobs
from quiesce.participants.rollouts.credentials import recorded_body, without_credentials
from quiesce.participants.rollouts.journal import (
    STEP,
    TIMER,
    Entry,
    Event,
    Failure,
    Journal,
    Record,
)
from quiesce.participants.rollouts.reply import Reply, body_digest
from quiesce.participants.rollouts.resume import ResumePlan
from quiesce.participants.testing.replay_check.verdict import (
    DIVERGES,
    GOES_ON,
    TIMED_OUT,
    UNREPEATABLE,
    Outcome,
)

# --------------------------------------------------------------------------------------------------
# Finds the line of the user's code at which a loop raised, is running or is waiting.


Line = tuple[FrameType, int]


def raised_at(error: BaseException) -> str:
    """Return "file:line in function" for the user's code that raised the error, or ""."""
    return _innermost(reversed(list(traceback.walk_tb(error.__traceback__))))


def running_at(frame: FrameType | None) -> str:
    """Return "file:line in function" for the innermost user code on this stack, or ""."""
    return _innermost(traceback.walk_stack(frame))


def waiting_at(coroutine: Any) -> str:
    """Return "file:line in function" for the user's code at which a coroutine waits, or ""."""
    return _innermost(reversed(list(_awaited(coroutine))))


def _awaited(coroutine: Any) -> Iterator[Line]:
    """Yield the frame and line of the coroutine and of each that it awaits, outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await


def _innermost(lines: Iterable[Line]) -> str:
    """Format the innermost line of the user's code, or else of an installed package.

    `lines` must be ordered innermost first.
    """
    found = []
    for frame, number in lines:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("quiesce.participants."):
            if frame.f_code.co_name == "_call_loop":
                break  # the remaining frames belong to the caller of the replay
        elif module.startswith("asyncio."):
            if frame.f_code.co_name == "_run":
                break
        else:
            found.append((frame.f_code, number))
    if not found:
        return ""
    code, number = min(found, key=lambda line: line[0].co_filename.startswith(_libraries()))
    return f"{code.co_filename.removeprefix(f'{Path.cwd()}{os.sep}')}:{number} in {code.co_name}"


@functools.cache
def _libraries() -> tuple[str, ...]:
    """Return the folders of the standard library and of installed packages."""
    return tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


# --------------------------------------------------------------------------------------------------
# Maps function names to those in a journal that a script recorded.
#
# A journal identifies steps and thread jobs by module and name. If the agent server ran as a
# script, their module was `__main__`. Importing that script for a replay gives it another name.


MAIN = "__main__"


class SavedNames:
    """The names of the functions in one journal."""

    def __init__(self, journal: Record) -> None:
        steps = {entry.route for entry in journal.entries if entry.server == STEP}
        self._names = steps.union(*(re.findall(r"\S+", job) for job in journal.reads))
        self._of_script = sorted(name for name in self._names if name.startswith(f"{MAIN}."))

    def of(self, name: str) -> str:
        """Return the journal's name for this function, or `name` if there is no match."""
        if name in self._names:
            return name
        same = (saved for saved in self._of_script if name.endswith(saved.removeprefix(MAIN)))
        return max(same, key=len, default=name)


# --------------------------------------------------------------------------------------------------
# Keeps a replayed loop from causing side effects, from sleeping and from running forever.


NAP_S = 0.001  # replaces longer sleeps; not zero, so that a polling thread lets others run
INTERRUPT = signal.SIGURG  # SIGALRM is taken by test runners
INTERRUPT_EVERY_S = 0.1
UNWINDING_PAUSES_S = (*[0.0] * 10, *[NAP_S] * 100)
_LEFT_BEHIND: list[Callable[[], bool]] = []


class Stopped(asyncio.CancelledError):
    """Unwinds a loop whose verdict is known. `except Exception` does not catch it."""


class DryScheduler(Scheduler):
    """A scheduler that stops the run when it does something that a journal cannot repeat.

    Attributes:
        on_unrepeatable: Called with a description of what the run did.
        on_overdue: Called with the line at which the run blocks the event loop past its limit.
    """

    on_unrepeatable: Callable[[str], None]
    on_overdue: Callable[[str], None]
    overdue, superseded = False, True

    def mark_unreplayable(self, what: str, advice: str = "") -> None:  # noqa: ARG002
        """Report the action, and stop the run's own code before it can connect or send."""
        self.on_unrepeatable(what)
        if CURRENT.get() is self:
            raise Stopped


class DryJobs(ThreadJobs):
    """Thread jobs that use the journal's names, and track which are still executing.

    `in_threads` has the work that threads are executing. It is needed because a job counts as done
    as soon as nothing waits for it.
    """

    def __init__(self, run: Scheduler, names: SavedNames) -> None:
        super().__init__(run)
        self._saved_names, self.in_threads = names, set[Callable[..., Any]]()

    def start(self, submit: Callable[[Any], Any], work: Callable[[], Any]) -> Any:
        """Submit work to a thread, listing it in `in_threads` while it executes."""
        return super().start(lambda job: submit(self._seen(job)), work)

    def adopt(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap work for a thread that other code starts, listing it in `in_threads` meanwhile."""
        return self._seen(super().adopt(work))

    def _seen(self, work: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `work` so that it is listed in `in_threads` while it executes."""

        def seen(*args: Any, **kwargs: Any) -> Any:
            """Call `work`, staying listed in `in_threads` until it ends."""
            self.in_threads.add(seen)
            try:
                return work(*args, **kwargs)
            finally:
                self.in_threads.discard(seen)

        return seen

    def _new(self, function: str, parent: ThreadJob | None = None) -> ThreadJob:
        """Create a job under the name that the saved journal uses for this function."""
        return super()._new(self._saved_names.of(function), parent)


def install(*, sources: bool) -> None:
    """Install the patches that every run needs, and shorten `time.sleep`. This is idempotent."""
    http_clients.install()
    if sources:
        clocks.install()
    replace((time, "sleep", _short))


def _short(real: Any) -> Any:
    """Wrap `time.sleep` so that a replayed run barely sleeps, or unwinds if it was cancelled."""

    def sleep(seconds: float) -> Any:
        """Sleep for at most `NAP_S` in a replayed run, and for the full time elsewhere."""
        scheduler = CURRENT.get()
        if not isinstance(scheduler, DryScheduler):
            return real(seconds)
        if scheduler.cancelled:
            raise Stopped
        return real(min(seconds, NAP_S))

    return sleep


async def unwound(at_work: Callable[[], bool]) -> None:
    """Wait briefly for a stopped loop and its threads to end, and remember those that do not."""
    for pause_s in UNWINDING_PAUSES_S:
        if not at_work():
            return
        await asyncio.sleep(pause_s)
    _LEFT_BEHIND[:] = [other for other in (*_LEFT_BEHIND, at_work) if other()]


def is_any_left_behind() -> bool:
    """Return whether a stopped loop or thread is still running, which would block Python's exit."""
    return any(at_work() for at_work in _LEFT_BEHIND)


@contextlib.contextmanager
def interrupted_after(scheduler: DryScheduler, limit_s: float) -> Iterator[None]:
    """Interrupt the run with a signal after `limit_s`, in case its code never awaits.

    No event loop timer can stop such code. This does nothing outside the main thread, because
    Python handles signals only there.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(INTERRUPT, _interrupt)
    ended, main = threading.Event(), threading.get_ident()

    def watch() -> None:
        """After the time limit, signal the main thread repeatedly until the block ends."""
        wait_s = limit_s
        while not ended.wait(wait_s + INTERRUPT_EVERY_S):
            scheduler.overdue, wait_s = True, 0.0
            signal.pthread_kill(main, INTERRUPT)

    threading.Thread(target=watch, name="quiesce-replay-limit", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _interrupt(_: int, frame: FrameType | None) -> None:
    """Handle the signal by raising `Stopped` in a replayed run that is past its time limit."""
    scheduler = CURRENT.get()
    if isinstance(scheduler, DryScheduler) and scheduler.overdue:
        scheduler.on_overdue(running_at(frame))
        raise Stopped


# --------------------------------------------------------------------------------------------------
# An agent server that replays one saved run as a restore does, and stops before any live call.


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
        agreed: How many calls matched the journal.
        asked: The call that did not match, if any.
        awaited: The next event that the saved run received.
        ended: Whether the loop had already ended.
    """

    outcome: Outcome
    detail: str
    where: str
    agreed: int
    asked: IssuedCall | None
    awaited: Event | None
    ended: bool


class ReplayRun(LoopRun):
    """A run that stops when its journal is used up or the loop diverges from it.

    Attributes:
        stop: Why it was stopped, or None if the loop ran to its end.
        asking: While a call is being issued, a function that describes it.
    """

    scheduler: DryScheduler
    scheduler_class = DryScheduler

    def replays(self, history: History) -> None:
        """Set the history to replay, and connect the scheduler's callbacks."""
        self.history, self.names = history, SavedNames(history.journal)
        self.stop: Stop | None = None
        self.asking: Callable[[], IssuedCall] | None = None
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
        """Record in `stop` why and where the run stops. Return False if it already has."""
        if self.stop is not None or self.over:
            return False
        work, journal = self.work, self.journal
        if outcome != GOES_ON:
            if CURRENT.get() is self.scheduler:
                where = where or running_at(inspect.currentframe())
            where = where or waiting_at(work and work.get_coro())
        self.stop = Stop(
            outcome, detail, where,
            agreed=min(journal.issued, len(self.history.journal.entries)),
            asked=self.asking() if self.asking else None,
            awaited=journal.next_event(),
            ended=work is not None and work.done(),
        )  # fmt: skip
        return True

    def _came_to_rest(self) -> None:
        """Once the replay is idle, stop an unfinished rollout or fire a finished one's timer."""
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
        timer = min(clock.timers.values(), key=lambda timer: timer.when())
        clock.stop()
        at_us, wall_us = clock.now()
        ahead_us = max(0, int(timer.when() * 1e6) - at_us)
        clock.set_to(
            Event(TIMER, timer.number, self.journal.issued, at_us + ahead_us, wall_us + ahead_us)
        )
        self.scheduler.enqueue(TIMER, timer.number, timer.fire, timer.cancelled)


class NoCalls(OutgoingCalls):
    """Sends nothing. Calls and steps without a recorded outcome block until the run is over."""

    def _detach(self, entry: Entry, _: Callable[[], Awaitable[Told]], context: Context) -> None:
        """Start a task that waits forever, in place of the one that would make the call."""
        super()._detach(entry, asyncio.Future, context)


class ReplayTransport(JournalTransport):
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

        def asked() -> IssuedCall:
            """Describe this request for the report of a mismatch."""
            path = without_credentials(route.decode("ascii"))
            return IssuedCall(
                (server, request.method, path, body_digest(body)), recorded_body(body)
            )

        return self._watched(asked, partial(super()._issue, server, route, request, body))

    def _issue_step(self, name: str, digest: str) -> Entry:
        """Match a `@step` call against the journal by its saved name, and return its entry."""
        name = self._run.names.of(name)
        asked = partial(IssuedCall, (STEP, "DO", name, digest), None)
        return self._watched(asked, partial(super()._issue_step, name, digest))

    def _watched(self, asked: Callable[[], IssuedCall], issue: Callable[[], Entry]) -> Entry:
        """Call `issue`, and stop the run if a finished rollout makes an extra call."""
        self._unwind_if_over()
        run = self._run
        run.asking = asked
        try:
            entry = issue()
            if run.history.finished and entry.number > len(run.history.journal.entries):
                run.halt(DIVERGES)
            return entry
        finally:
            run.asking = None

    def step_now(self, name: str, digest: str, _: Callable[[], Reply | Failure]) -> Reply | Failure:
        """Return a blocking `@step`'s recorded outcome, or stop the run if it has none."""

        def no_work() -> Reply | Failure:
            """Stop the replay as successful, instead of running the unrecorded step."""
            self._run.halt(GOES_ON)
            raise Stopped

        return super().step_now(name, digest, no_work)

    def _unwind_if_over(self) -> None:
        """Raise `Stopped` into the loop's code if the run has stopped or ended."""
        if self._run.stop is not None or self._run.over:
            raise Stopped


class ReplayServer(AgentServer):
    """An agent server that replays one history.

    Args:
        agent: A loop, or a server whose loop and options to use.

    Attributes:
        raised: The exception that the loop raised before it was stopped, if any.
    """

    def __init__(self, history: History, agent: Loop | AgentServer) -> None:
        options: dict[str, Any]
        if isinstance(agent, AgentServer):
            name, self._theirs, theirs = agent.name, agent._loop, agent._neighbours
            servers = {server: str(url) for server, url in theirs.urls.items()}
            options = {"policy": theirs.policy, "sources": agent._sources, "app": agent._app}
        else:
            name, self._theirs = "agent", agent
            servers, policy = _servers_of(history)
            options = {"policy": policy}
        nowhere = httpx.AsyncBaseTransport()
        super().__init__(name, self._watched, servers, ".", None, inner=nowhere, **options)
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
            await unwound(lambda: bool(self._tasks or run.jobs.in_threads))
        return run.stop or running.result()

    def _restored(self) -> wire.RunRequest:
        """Register the history as a restore does, and return the controller's run request."""
        history, task = self._history, self._history.task or {}
        number = 1 + max([history.run, *(at.attempt_index for at in history.journal.addresses)])
        journal, run = Journal(history.journal), wire.RunId(1, number)
        saved = SavedRun(history.rollout_id, run, 0, digest_of(task), journal)
        self._known.put(history.rollout_id, saved)
        last = journal.last_call()
        return wire.RunRequest(
            rollout_id=history.rollout_id, attempt_index=number, incarnation=1, lineage=0,
            expect="continuation", expect_call=None if last is None else last.call, task=task,
        )  # fmt: skip

    def _new_run(
        self, request: wire.RunRequest, plan: ResumePlan, _: SavedRun | None = None
    ) -> LoopRun:
        """Create the run that replays the history, with sleeps shortened."""
        install(sources=self._sources)
        self._run = ReplayRun(
            request, plan, self.gate, self._known.mark_dirty, sources=self._sources
        )
        self._run.replays(self._history)
        return self._run

    def _transport_of(self, _: LoopRun, router: ServiceRouter) -> JournalTransport:
        """Create a transport that answers from the journal and sends nothing."""
        return ReplayTransport(self._run, self.gate, router)

    async def _watched(self, task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        """Run the user's loop, and store in `raised` what it raises before it is stopped."""
        try:
            return await self._theirs(task, http)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            if self._run.stop is None:
                self.raised = error
            if isinstance(error, SystemExit):  # it would end the other replays too
                raise RuntimeError(f"the loop called sys.exit({error.code!r})") from error
            raise


def _servers_of(history: History) -> tuple[dict[str, str], str]:
    """Return placeholder URLs for the journal's services, and the name of the model's service.

    Calls to their real addresses are recognised by the digests in the journal.
    """
    journal = history.journal
    calls = [entry for entry in journal.entries if entry.server != STEP]
    policy = next((entry.server for entry in calls if entry.call is not None), "policy")
    names = [policy, *(at.service for at in journal.addresses), *(call.server for call in calls)]
    return {name: f"http://{at}.invalid" for at, name in enumerate(dict.fromkeys(names))}, policy
