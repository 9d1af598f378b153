"""Replays a local rollout's history, and stops each of its tasks before its first real call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, wait
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from attrs import evolve

from quiesce.checks.replay_check.causes import (
    ACT_RAISES,
    ACT_RETURNS,
    Explanation,
    explain_bodies,
    explain_ending,
    is_same_ending,
)
from quiesce.checks.replay_check.user_frames import raised_at
from quiesce.checks.replay_check.verdict import (
    DIVERGES,
    GOES_ON,
    OTHER_RESULT,
    RAISES,
    SAME_RESULT,
    TIMED_OUT,
    Act,
    Verdict,
    skipped,
    timed_out,
    verdict_at,
)
from quiesce.participants.histories.history import History
from quiesce.participants.local.exchange import imported, readable_result
from quiesce.participants.local.history import RECORDED, LocalHistory
from quiesce.participants.local.history_store import HistoryStore
from quiesce.participants.local.playing import ActiveRun
from quiesce.participants.local.run import LocalRun, RunOptions, StartOver
from quiesce.storage.journal.credentials import recorded_body
from quiesce.storage.journal.journal import Entry
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.url_keys import masked_error, masked_result
from quiesce.util.daemons import to_daemon

LocalLoop = Callable[[Any], Awaitable[Any]]
POLL_S = 0.01


class _Ending(NamedTuple):
    """What an agent loop returned or raised."""

    result: Any = None
    error: Exception | None = None


class _JobTrackingLoop(asyncio.SelectorEventLoop):
    """An event loop that tracks thread jobs, so none outlives a replay and makes real calls."""

    def __init__(self) -> None:
        super().__init__()
        self._jobs = list[Future[Any]]()

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> Any:
        """Run the function in a thread, and track the job unless it uses the default executor."""
        if executor is None:
            return super().run_in_executor(None, func, *args)
        self._jobs.append(job := executor.submit(func, *args))
        return asyncio.wrap_future(job, loop=self)

    async def until_jobs_have_ended(self) -> None:
        """Wait for the loop's thread jobs, cancelling those not yet started in other executors."""
        await self.shutdown_default_executor()
        wait([job for job in self._jobs if not job.cancel()])


class _DryRun(LocalRun):
    """A run that makes no real call.

    Attributes:
        stopped_at: The calls that the history does not answer, each of which ended its task.
        rerun: Why a restore would make a session's saved calls again, or "".
        needs_unsaved_reply: It was stopped at a call that the saved run had made, too.
        ending: How the loop ended, if it did so before any of its tasks was stopped.
    """

    def __init__(self, history: LocalHistory) -> None:
        # A session that may go back reveals the call that differs, instead of only starting over.
        super().__init__(history, RunOptions(goes_back=True))
        self.stopped_at, self.rerun = list[Act](), ""
        self.ending: _Ending | None = None
        self.has_settled = self.needs_unsaved_reply = False
        entries = history.journal.entries
        self._unanswered = {entry.digest for entry in entries if entry.outcome is None}

    def before_real_call(self, server: str, name: str, request: bytes, *, rerun: str) -> None:
        """Note a call that has no saved reply, and cancel its task so that it is never made.

        `rerun` is the reason why a restore must execute a saved environment call again, or "".
        """
        self.rerun = self.rerun or rerun
        self.needs_unsaved_reply |= name in self._unanswered
        self.stopped_at.append(Act(_describe(server, name), recorded_body(request)))
        # Unlike other exceptions, this makes neither `gather` nor a task group cancel other tasks.
        raise asyncio.CancelledError

    def note_going_back(self, _: str) -> None:
        """Do nothing, because a check reports a divergence in its result and not in the log."""


async def replay(history: History, loop: LocalLoop, limit_s: float) -> Verdict:
    """Return whether the loop makes the history's calls, and ends as it did."""
    runs = list[_DryRun]()

    # An event loop of its own tells the rollout's tasks from all others, and may be left spinning.
    def play() -> None:
        with asyncio.Runner(loop_factory=_JobTrackingLoop) as runner:
            runner.run(_play(history, loop, limit_s, runs.append))

    try:
        await asyncio.wait_for(to_daemon(play), 2 * limit_s)
    except TimeoutError:
        return verdict_at(history, TIMED_OUT, 0, **timed_out(limit_s))
    return _verdict(history, runs[0], limit_s)


async def _play(
    history: History, loop: LocalLoop, limit_s: float, report: Callable[[_DryRun], None]
) -> None:
    """Replay a local agent loop against its saved history, without making any real call.

    It stops when the loop ends, diverges, runs out of saved calls or times out. `report` receives
    the object that collects the outcome, before the loop starts.
    """
    event_loop = asyncio.get_running_loop()
    assert isinstance(event_loop, _JobTrackingLoop)
    report(run := _DryRun(imported(history, LocalHistory("replay", 0, "", history.journal))))
    with closing(ActiveRun(HistoryStore(limit_s), run)) as playing:
        with playing.recording():
            main = asyncio.create_task(_run_and_record_ending(run, partial(loop, history.task)))
        end_ms = run.elapsed_ms() + 1000 * limit_s
        while run.elapsed_ms() < end_ms:
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            if not tasks or run.ending or run.diverged or (run.stopped_at and not run.missed()):
                run.has_settled = True
                break
            await asyncio.wait(tasks, timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
        main.cancel()
        # While they unwind, the tasks must still belong to the run, or their calls would be real.
        stopped_at, ending = list(run.stopped_at), run.ending
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=POLL_S)
        await event_loop.until_jobs_have_ended()
        run.stopped_at, run.ending = stopped_at, ending


async def _run_and_record_ending(run: _DryRun, loop: Callable[[], Awaitable[Any]]) -> None:
    """Run the agent loop, and store its result or error in `run` unless it was stopped."""
    try:
        ending = _Ending(readable_result(await loop()))
    except Exception as error:  # noqa: BLE001  the loop is user code
        ending = _Ending(error=error)
    except (StartOver, BaseExceptionGroup):
        return
    except SystemExit as error:  # it would end the other replays too
        ending = _Ending(error=RuntimeError(f"the loop called sys.exit({error.code!r})"))
    if not run.stopped_at:
        run.ending = ending


def _verdict(history: History, run: _DryRun, limit_s: float) -> Verdict:
    """Compare a finished dry run with the saved history, and return the check's result."""
    if run.rerun:
        hint = f"A restore repeats them, with their effects, because {run.rerun}."
        return skipped(history, "its environment's calls cannot be skipped", hint)
    missed = run.missed()
    if run.needs_unsaved_reply and (missed or history.finished):
        hint = "It was cancelled, or its reply could not be saved. A restore repeats it."
        return skipped(history, "one of its recorded calls has no saved reply", hint)
    matched = missed[0].number - 1 if missed else len(history.journal.entries)
    error = run.ending and run.ending.error
    if run.diverged:
        return verdict_at(history, DIVERGES, matched, cause="starts over", detail=run.diverged)
    if error and (missed or _error_text(error) != masked_error(history.error or "")):
        where = raised_at(error)
        cause = f"raises {type(error).__name__} {where and 'at '}{where}".rstrip()
        now = Act(ACT_RAISES.what, _error_text(error))
        return verdict_at(
            history, RAISES, matched, cause=cause, detail=_error_text(error), where=where, now=now
        )
    if not (run.has_settled or run.stopped_at):
        return verdict_at(history, TIMED_OUT, matched, **timed_out(limit_s))
    if missed:
        kept_turns = sum(
            entry.committed and entry.number in run.used for entry in history.journal.entries
        )
        cause_of = _explain_missed_call(history, missed[0], run.stopped_at)
        return verdict_at(
            history,
            DIVERGES,
            matched,
            kept_turns=None if history.finished else kept_turns,
            **cause_of,
        )
    return _verdict_for_ending(history, run)


def _explain_missed_call(history: History, entry: Entry, stopped_at: list[Act]) -> Explanation:
    """Explain why the replayed loop did not make the saved call `entry`.

    `stopped_at` has the calls that the loop tried to make instead.
    """
    body = next(body for saved, body in requests_of(history.journal) if saved is entry)
    then = Act(_describe(entry.server, entry.route), body)
    now = next((act for act in stopped_at if act.what == then.what), None)
    if now is None:
        now = next(iter(stopped_at), ACT_RETURNS)
        cause = Explanation(cause=f"another call: {now.what} in place of {then.what}")
        cause = cause if stopped_at else Explanation(cause=f"ends early, before {then.what}")
    elif now.body == then.body:
        cause = Explanation(cause=f"the same {then.what}, after other calls or with other objects")
    else:
        cause = explain_bodies(f"another request for {then.what}", "request", then, now)
    return cause | Explanation(then=then, now=now)


def _verdict_for_ending(history: History, run: _DryRun) -> Verdict:
    """Return the replay check's result for a loop that has made all saved calls."""
    verdict = Verdict(rollout_id=history.rollout_id, outcome=GOES_ON, turns=history.turns)
    if run.ending is None:
        if not history.finished or history.error:  # a call that ended the loop is not saved
            return verdict
        now, calls = run.stopped_at[0], len(history.journal.entries)
        cause = f"an extra call at the end: {now.what}"
        return verdict_at(history, DIVERGES, calls, cause=cause, then=ACT_RETURNS, now=now)
    result, raised = run.ending
    result = masked_result(result)
    error = None if raised is None else _error_text(raised)
    if (history.result, history.error) == (None, None):  # only kept rollouts have their results
        return verdict
    if is_same_ending(history, result, error):
        return evolve(verdict, outcome=SAME_RESULT)
    return evolve(verdict, outcome=OTHER_RESULT, **explain_ending(history, result, error))


def _describe(server: str, method: str) -> str:
    """Name a call in a message, such as "recorded" or "Game.step"."""
    return RECORDED if server == RECORDED else f"{server.partition(':')[0]}.{method}"


def _error_text(error: Exception) -> str:
    """Format an exception as "Type: message"."""
    return masked_error(f"{type(error).__name__}: {error}")
