"""Replays a program's history in a sandbox, and stops it before anything new can happen.

The program starts from its image and runs its setup, as in a restore. Its model calls and shell
commands are answered from the journal. It never continues, so it needs no saved files.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path
from typing import Any

import httpx
from attrs import evolve

from quiesce.checks.replay_check.verdict import (
    DIVERGES,
    GOES_ON,
    TIMED_OUT,
    Verdict,
    skipped,
    timed_out,
    verdict_at,
)
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.wire import ResumeMethod
from quiesce.participants.histories.history import History
from quiesce.replay.work_time import HoldTimes
from quiesce.sandboxes.backends.port import SandboxError, State
from quiesce.sandboxes.program.attempt import ProgramAttempt
from quiesce.sandboxes.program.runs import ProgramRun
from quiesce.sandboxes.program.saved import SavedProgram, SavePoint
from quiesce.sandboxes.program.server import ProgramServerCore, ProgramSettings
from quiesce.storage.journal.journal import Journal, Record, ReplayMismatch
from quiesce.storage.journal.resume import ResumePlan

_ARRIVED = "it has made all of its saved calls"
# Enough for a program that lists models or counts tokens.
_NO_MODEL = {"object": "list", "data": [], "input_tokens": 1}


class _DryAttempt(ProgramAttempt):
    """A trial start of a command-line agent, which stops once it has replayed its saved calls."""

    @property
    def first_state(self) -> None:
        """None, so that the sandbox starts from the task's image and not from saved files."""
        return None

    async def _restore_save_point(self) -> None:
        """Stop the program at its last saved call, instead of restoring its files."""
        self.diverge(_ARRIVED)


class _DryServer(ProgramServerCore):
    """Starts the same program in the same sandbox as another server, but reaches no model."""

    def __init__(self, real: ProgramSettings, root: Path) -> None:
        settings = ProgramSettings(
            name=real.name,
            servers={"policy": "http://policy.invalid"},
            root=root,
            token=None,
            command=real.command,
            env=real.env,
            files=real.files,
            sandbox=real.sandbox,
            resume=real.resume_methods,
            random_names=real.random_names,
            helper_commands=real.helper_commands,
            door_host=real.door_host,
            inner=httpx.MockTransport(lambda _: httpx.Response(200, json=_NO_MODEL)),
        )
        super().__init__(settings)

    def _warn(self, _: str) -> None:
        """Drop the warning, because the server being checked already reports its own settings."""

    async def try_method(self, history: History, method: ResumeMethod, limit_s: float) -> Verdict:
        """Start the program once, and return whether it gets to its last saved call."""
        run = self._restored(history)
        try:
            async with asyncio.timeout(limit_s):
                await self._run_once(run, method)
        except TimeoutError:
            return verdict_at(history, TIMED_OUT, self._matched(history), **timed_out(limit_s))
        except ReplayMismatch as mismatch:
            if str(mismatch) != _ARRIVED:
                cause = f"the program diverges from its saved calls in a {method}"
                return verdict_at(
                    history, DIVERGES, self._matched(history), cause=cause, detail=str(mismatch)
                )
        return Verdict(rollout_id=history.rollout_id, outcome=GOES_ON, turns=history.turns)

    def _restored(self, history: History) -> ProgramRun:
        """Build a restored run from the history, as if it had been saved at its last model call."""
        journal, task = history.journal, history.task or {}
        request = wire.RunRequest(
            rollout_id=history.rollout_id, attempt_index=1, incarnation=1, lineage=0,
            expect="continuation", task=task,
        )  # fmt: skip
        point = SavePoint(
            State(None), self._new_contents(), _last_calls(journal), self._resume_methods
        )
        saved = SavedProgram(history.rollout_id, request.run, 0, "", Journal(journal), point)
        holds = HoldTimes(asyncio.get_running_loop())
        return ProgramRun(request, ResumePlan(journal=journal), saved, lambda _: None, holds)

    def _new_attempt(self, *arguments: Any) -> ProgramAttempt:
        """Create and remember a start of the program that stops at its last saved call."""
        self._attempt = _DryAttempt(*arguments)
        return self._attempt

    def _matched(self, history: History) -> int:
        """Return how many saved calls precede the first model call that was not replayed."""
        left = self._attempt.recorded.left
        return left[0].number - 1 if left else len(history.journal.entries)


def _last_calls(journal: Record) -> tuple[int, ...]:
    """Return the numbers of the model calls in flight, or else that of the last one."""
    calls = [entry for entry in journal.entries if entry.call and not entry.abandoned]
    in_flight = [entry for entry in calls if entry.outcome is None]
    return tuple(entry.number for entry in in_flight or calls[-1:])


async def replay(history: History, server: ProgramSettings, limit_s: float) -> Verdict:
    """Check whether a saved command-line agent would resume, by starting it in a sandbox.

    The server's ways to resume are tried in order. Returns the verdict of the first that works, or
    else that of the first one tried.
    """
    if "memory" in server.resume_methods:
        return skipped(history, "no replay", "A restore continues its process, with the old code.")
    open_calls, verdicts = _last_calls(history.journal), list[Verdict]()
    methods = [name for name in server.resume_methods if name != "handoff" or len(open_calls) == 1]
    if not open_calls or not methods:
        return skipped(history, "no save point", "A restore starts such rollouts from the top.")
    with tempfile.TemporaryDirectory(prefix="quiesce-replay-") as root:
        dry = _DryServer(server, Path(root))
        try:
            for method in methods:
                verdicts.append(await dry.try_method(history, method, limit_s))
                if verdicts[-1]:
                    note = "".join(
                        f"Its first method fails: {failed.detail or failed.cause}"
                        for failed in verdicts[:-1]
                    )
                    return evolve(verdicts[-1], detail=note)
        except SandboxError as error:
            return skipped(history, "its sandbox does not start", str(error))
        finally:
            await dry.aclose()
    return verdicts[0]
