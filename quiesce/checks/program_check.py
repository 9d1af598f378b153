"""Saves a program at every model call of one run, then restores and finishes each snapshot."""

from __future__ import annotations

import asyncio
import inspect
import re
import tempfile
from collections import Counter
from collections.abc import Awaitable, Collection, Iterable, Mapping
from itertools import zip_longest
from pathlib import Path
from typing import Any

from attrs import define, frozen

from quiesce.checks.differences import difference
from quiesce.checks.driver import InterruptedPlay, TaskTrial
from quiesce.checks.in_process import InProcess
from quiesce.checks.loop_check.model import Model, ScriptedModel, numbered
from quiesce.checks.loop_check.report import EXACT, STARTED_OVER, WRONG, RestoreResult, has_failed
from quiesce.checks.one_rollout import TIMED, TOKEN, Reports, SingleRolloutTrainer
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.models.apis import APIS
from quiesce.models.apis.requests import Request, normalized, texts_in
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.sandboxes.backends.port import Sandbox, saves_processes
from quiesce.sandboxes.program.command_line import Command, arguments_of
from quiesce.sandboxes.program.server import Finished, ProgramServer
from quiesce.servers.policy.server import PolicyServer

# Durations and the ids of parallel calls are masked. They vary, but two runs can agree by chance.
_INCIDENTAL = re.compile(r"\b\d+(\.\d+)? ?(ms|s|seconds)\b|(?<=_ms: )\d+|(?<=call_)\d+")
Requests = Mapping[int, Request]  # by the number of the call
Parts = list[list[str]]  # The lines of the tools and system prompt, then those of each message.
LIST_FILES = r"find . \( -name .git -o -name __pycache__ \) -prune -o -type f -exec cksum {} +"
BY_HANDOFF = "by handoff"


# -- comparing model requests ----------------------------------------------------------------------


def first_unexpected(restored: Requests, baseline: Requests, second: Requests, saved: int) -> str:
    """Describe the first restored request that the uninterrupted run did not send, or return "".

    Args:
        restored: The requests after the restore.
        baseline: The requests of the run from which the snapshot was taken.
        second: The requests of another uninterrupted run. Lines that differ between the two runs
            are not compared, unless they are in the snapshot.
        saved: The number of the last request in the snapshot.
    """
    expected = {number: _parts(request) for number, request in baseline.items()}
    others = {number: _parts(second.get(number, request)) for number, request in baseline.items()}
    fixed = {line for at in expected if at <= saved for part in expected[at] for line in part}
    for number, request in restored.items():
        parts = _parts(request)
        # Parallel conversations may have made their calls in another order.
        found = {at: _difference(parts, expected[at], others[at], fixed) for at in expected}
        if all(found.values()):
            return (
                f"the model saw something else in call {number}: {found.get(number, 'it is new')}"
            )
    return ""


def _parts(request: Request) -> Parts:
    """Split a model request into lists of lines to compare, with timings masked.

    The first list has the tool definitions and the system prompt. Each later list is one message.
    """
    parts = [request.tools, request.head], *map(normalized, request.items)
    return [_INCIDENTAL.sub("#", "\n".join(texts_in(part))).split("\n") for part in parts]


def _difference(parts: Parts, expected: Parts, other: Parts, fixed: Collection[str]) -> str:
    """Describe the first line of the request `parts` that differs from `expected`, or return "".

    `other` is the same request in a second uninterrupted run. Lines that differ there too are
    ignored, unless they are in `fixed`, the lines sent before the save.
    """
    if len(parts) != len(expected):
        return f"{len(parts) - 1} messages, not {len(expected) - 1}"
    for index, (lines, wanted) in enumerate(zip(parts, expected, strict=True)):
        varied = other[index] if index < len(other) else wanted
        if len(varied) != len(wanted) and not all(line in fixed for line in wanted):
            continue  # its lines cannot be paired
        for line, want, vary in zip_longest(lines, wanted, varied):
            if line != want and (want == vary or want in fixed):
                place = f"message {index}" if index else "its tools or system prompt"
                return difference(line, want, f"a line of {place}")
    return ""


# -- the check -------------------------------------------------------------------------------------


@frozen
class ProgramReport:
    """The result of `check_program`. It prints as a verdict and a line for each inexact restore.

    Attributes:
        program: The program's name.
        cuts: The `turn`, `verdict` and `why` of each save and restore.
    """

    program: str
    cuts: tuple[RestoreResult, ...]

    def __str__(self) -> str:
        counts = Counter(cut.verdict for cut in self.cuts)
        handed = sum(cut.why == BY_HANDOFF for cut in self.cuts)
        can = "can" if self.cuts and counts[EXACT] == len(self.cuts) else "cannot always"
        verdict = (
            f"{self.program} {can} be saved: {len(self.cuts)} cuts, {counts[EXACT] - handed} "
            f"replayed, {handed} handed off, {counts[STARTED_OVER]} started over, "
            f"{counts[WRONG]} wrong"
        )
        return "\n".join([verdict, *(str(cut) for cut in self.cuts if cut.verdict != EXACT)])


def check_program(
    command: Command,
    task: dict[str, Any] | None = None,
    *,
    sandbox: Sandbox,
    model: Model,
    may_start_over: bool = False,
    limit_s: float = 300.0,
    **options: Any,
) -> ProgramReport:
    """Test that a command-line agent continues after a restore as if nothing had happened.

    The program runs once, and is saved at every model call. Each snapshot is restored into a new
    sandbox and run to its end. The later requests, the workspace's files and the reward must equal
    those of the first run. Files and new lines of requests that differ between two uninterrupted
    runs are not compared.

    Args:
        command: The command, as `ProgramServer` takes it.
        task: The task to give it.
        sandbox: The sandbox to run it in.
        model: The model's replies, as for `check_loop`.
        may_start_over: Accept restores that make the program start over.
        limit_s: The time limit of each run.
        **options: Further arguments of `ProgramServer`, such as `env`, `files` and `reward`.

    Returns:
        The report, with a verdict for each restore.

    Raises:
        AssertionError: A restored run is wrong or starts over, or the program fails by itself. The
            message has the report.
    """
    with tempfile.TemporaryDirectory(prefix="quiesce-program-") as folder:
        check = _Check(command, task or {}, {**options, "sandbox": sandbox}, model, Path(folder))
        check.name = Path(arguments_of(command)[0]).name
        check.limit_s = check.restore_limit_s = limit_s
        report = ProgramReport(check.name, asyncio.run(check.verdicts()))
    if has_failed(report.cuts, may_start_over):
        raise AssertionError(str(report))
    return report


class _Server(ProgramServer):
    """A program server that records in `files` the checksums of the workspace's final files."""

    files: Mapping[str, str] = {}

    async def _result(self, finished: Finished) -> Any:
        """Record the checksums of the workspace's files, then return the reward or exit code."""
        lines = (await finished.run(LIST_FILES)).output.splitlines()
        self.files = {line.split(" ", 2)[-1]: line for line in lines}
        # Without a reward, compare only the exit code, because the output has times and ids in it.
        return await super()._result(finished) if self._reward else {"code": finished.code}

    async def until_copied(self) -> None:
        """Wait until no running program's files are still being copied."""
        for attempt in self._gateway.live_attempts():
            if saves_processes(self._sandbox):  # memory is saved only on request
                attempt.saver.request_save_point()
        for run in self._running():
            await run.until_copied()


class _CheckedRun(SingleRolloutTrainer):
    """One run of the program on new servers, optionally with a save at each model call.

    Attributes:
        requests: The model's requests, by call number.
        saves: The servers' reports of each save, by the number of the call that was in flight.
        fixed_calls: How many requests were in the snapshot from which it was restored.
    """

    def __init__(self, check: _Check, *, saves: bool = False) -> None:
        self.requests: dict[int, Request] = {}
        self.saves: dict[int, Reports] = {}
        self.fixed_calls = 0
        self.script, self._saving = ScriptedModel(check.model), asyncio.Lock() if saves else None
        model = InProcess(ScriptedModel(self._respond))
        policy = PolicyServer(
            "policy", "http://model", MemoryDataPlane(), check.folder, TOKEN, inner=model
        )
        self.server = _Server(
            "agent0", check.command, {"policy": "http://policy"}, check.folder, TOKEN,
            inner=InProcess(numbered(policy.app)), **check.options,
        )  # fmt: skip
        super().__init__(check.folder, check.task, self.server, [policy])

    async def _respond(self, request: dict[str, Any], number: int) -> Any:
        """Record a model request, take a snapshot if enabled, and return the scripted reply."""
        if not number:  # not a turn, but for example a model list or a token count
            return {"object": "list", "data": [], "input_tokens": 1}
        path = next((known.path for known in APIS if known.prompt in request), "")
        self.requests[number] = Request.of(path, request)
        if self._saving is not None:
            async with self._saving:
                await self.server.until_copied()
                fence = Fence("root", 1, len(self.saves) + 1)
                closing = wire.Prepare(fence=fence, lease_s=600.0, drain="none", **TIMED)
                self.saves[number] = await self.commit(closing)
                await self.actor.resume_checkpoint(wire.Release(fence=fence, **TIMED))
        answer = self.script.answer(request, number)
        return await answer if inspect.isawaitable(answer) else answer

    async def finish(self, work: Awaitable[wire.RunReply]) -> None:
        """Await `work`, the running rollout. Close the server in any case."""
        try:
            self.reply = await work
        finally:
            await self.server.aclose()
        self.error = (self._saving and self.script.problem) or self.reply.error


@define(slots=False, eq=False)
class _Check(TaskTrial[_CheckedRun]):
    """Restores the snapshots that the reference run has taken at its model calls."""

    command: Command
    task: dict[str, Any]
    options: dict[str, Any]
    model: Model
    folder: Path

    async def play(self) -> _CheckedRun:
        run = _CheckedRun(self, saves=not self.undisturbed)
        await run.finish(run.run(0, expect="fresh"))
        return run

    def points(self) -> Iterable[int]:
        return self.reference.saves

    async def interrupt(self, point: int) -> InterruptedPlay[_CheckedRun]:
        saves = self.reference.saves
        run = _CheckedRun(self)
        await run.restore(saves[point], Fence("root", 1, list(saves).index(point) + 1))
        try:
            await run.finish(run.finish_restored(saves[point]))
        except Refused as refusal:
            return InterruptedPlay(point, STARTED_OVER, refusal.detail)
        counts = run.server.counts
        # The request in flight is saved too, unless the run fell back to an earlier save point.
        run.fixed_calls = run.reply.replayed + (not counts["fell_back"])
        if counts["by_handoff"]:
            return InterruptedPlay(point, EXACT, BY_HANDOFF, run)
        if counts["by_replay"] or counts["by_memory"]:
            return InterruptedPlay(point, run=run)
        return InterruptedPlay(
            point, STARTED_OVER, "it had no save point yet; the log says why", run
        )

    def compare(self, run: _CheckedRun) -> str:
        first, second = self.reference, self.undisturbed[-1]
        if run.reply.turns != first.reply.turns:
            return f"it took {run.reply.turns} turns, not {first.reply.turns}"
        files = sorted(_differing(first, run) - _differing(first, second))
        return (
            first_unexpected(run.requests, first.requests, second.requests, run.fixed_calls)
            or (f"other files at the end: {', '.join(files[:5])}" if files else "")
            or difference(run.reply.result, first.reply.result, "result")
        )


def _differing(one: _CheckedRun, other: _CheckedRun) -> set[str]:
    """Return the workspace paths whose final checksums differ between the two runs."""
    return {path for path, _ in one.server.files.items() ^ other.server.files.items()}
