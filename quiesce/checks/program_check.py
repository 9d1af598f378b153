"""`check_program`, which drills a program and also compares its requests and files."""

from __future__ import annotations

import inspect
import re
from collections import Counter
from collections.abc import Collection, Mapping
from itertools import zip_longest
from pathlib import Path
from typing import Any

from attrs import frozen

from quiesce.checks.differences import difference
from quiesce.checks.drill.each_call import EachCallTrial
from quiesce.checks.drill.report import Crash, Interruption
from quiesce.checks.driver import InterruptedPlay
from quiesce.checks.loop_check.model import Model, ScriptedModel
from quiesce.checks.loop_check.report import EXACT, STARTED_OVER, WRONG, RestoreResult, has_failed
from quiesce.jobs.agents import CommandAgent
from quiesce.models.apis import APIS
from quiesce.models.apis.requests import Request, normalized, texts_in
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.sandboxes.backends.port import Sandbox
from quiesce.sandboxes.program.command_line import Command, arguments_of
from quiesce.sandboxes.program.server import Finished
from quiesce.util.daemons import to_daemon

# Durations and the ids of parallel calls are masked. They vary, but two runs can agree by chance.
_INCIDENTAL = re.compile(r"\b\d+(\.\d+)? ?(ms|s|seconds)\b|(?<=_ms: )\d+|(?<=call_)\d+")
Requests = Mapping[int, Request]  # by the number of the call
Parts = list[list[str]]  # The lines of the tools and system prompt, then those of each message.
LIST_FILES = r"find . \( -name .git -o -name __pycache__ \) -prune -o -type f -exec cksum {} +"
FILES = "workspace_checksums"  # the key in a result
BY_HANDOFF = "by handoff"


# -- comparing model requests ----------------------------------------------------------------------


def first_unexpected(restored: Requests, baseline: Requests, second: Requests, saved: int) -> str:
    """Describe the first request after a restore that an uninterrupted run lacks, or return "".

    Args:
        restored: The requests of the restored run, before and after its save.
        baseline: The requests of an uninterrupted run.
        second: The requests of another. Lines that differ between the two are not compared, unless
            the restored run has sent them before its save. Then they must stay as they were.
        saved: The number of the last request before the save.
    """
    own: dict[tuple[str, ...], list[str]] = {}  # the restored run's version of each part
    for number in restored.keys() & baseline.keys():
        if number <= saved:
            pairs = zip(_parts(baseline[number]), _parts(restored[number]), strict=False)
            own |= {tuple(theirs): ours for theirs, ours in pairs}
    fixed = {line for part in own.values() for line in part}
    expected = {
        number: [own.get(tuple(part), part) for part in _parts(request)]
        for number, request in baseline.items()
    }
    others = {number: _parts(second.get(number, request)) for number, request in baseline.items()}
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

    The program runs once. Then, for each model call, it runs up to that call, its servers save
    it and exit, and new ones finish it in a new sandbox. The later requests, the workspace's files
    and the reward must equal those of the first run. Files and new lines of requests that differ
    between two uninterrupted runs are not compared.

    Args:
        command: The command, as `ProgramServer` takes it.
        task: The task to give it.
        sandbox: The sandbox to run it in.
        model: The model's replies, as for `check_loop`.
        may_start_over: Accept restores that make the program start over.
        limit_s: The time limit of each run.
        **options: Further arguments of `ProgramServer`, such as `env`, `files` and `reward`.
            Like the sandbox, they are sent to a worker process, as in a `Job`.

    Returns:
        The report, with a verdict for each restore.

    Raises:
        AssertionError: A restored run is wrong or starts over, or the program fails by itself. The
            message has the report.
    """
    options |= {"sandbox": sandbox, "reward": _RewardAndFiles(options.get("reward")).score}
    trial = _ProgramTrial(Path(arguments_of(command)[0]).name, model, limit_s)
    cuts = trial.report(CommandAgent(command, options=options), task or {}, {}).cuts
    report = ProgramReport(trial.name, cuts)
    if has_failed(report.cuts, may_start_over):
        raise AssertionError(str(report))
    return report


@frozen
class _RewardAndFiles:
    """Makes a result of the user's reward and the checksums of the workspace's final files."""

    reward: Any

    async def score(self, finished: Finished) -> dict[str, Any]:
        lines = (await finished.run(LIST_FILES)).output.splitlines()
        result = await to_daemon(self.reward, finished) if self.reward else {}
        result = await result if inspect.isawaitable(result) else result
        # The output is left out, because it has times and ids in it.
        given = result if isinstance(result, Mapping) else {"reward": result}
        files = {line.split(" ", 2)[-1]: line for line in lines}
        return {"code": finished.code, **given, FILES: files}


class _ProgramTrial(EachCallTrial):
    """Records the requests that the scripted model gets from each rollout."""

    # After SIGKILL, a sandbox whose provider cannot reconnect would keep running.
    interruption = Interruption.SIGTERM

    def __init__(self, name: str, model: Model, limit_s: float) -> None:
        super().__init__(name, self._respond, limit_s)
        self._replies = ScriptedModel(model)
        self._newest: dict[int, Request] = {}  # those of the rollout that is playing
        self._requests: dict[str, Requests] = {}  # by rollout
        self._kept_calls: dict[str, int] = {}  # how many of them a restored rollout has kept

    def _respond(self, request: dict[str, Any], number: int) -> Any:
        if not number:  # not a turn, but for example a token count
            return {"object": "list", "data": [], "input_tokens": 1}
        path = next((known.path for known in APIS if known.prompt in request), "")
        self._newest[number] = Request.of(path, request)
        return self._replies.answer(request, number)

    async def play(self) -> RunReply:
        self._newest = {}
        reply = await super().play()
        if not self.undisturbed and (problem := self._replies.problem):
            raise AssertionError(f"{self.name} fails without any restore: {problem}")
        self._requests[reply.rollout_id] = self._newest
        return reply

    async def interrupt(self, point: int) -> InterruptedPlay[RunReply] | None:
        self._newest = {}
        return await super().interrupt(point)

    def judge(self, point: int, crash: Crash) -> InterruptedPlay[RunReply]:
        if crash.start_over_reason:
            return InterruptedPlay(point, STARTED_OVER, self._drill.why_started_over(crash))
        run = crash.reply
        self._requests[run.rollout_id] = self._newest
        self._kept_calls[run.rollout_id] = run.replayed
        if "handed_off" in run.resumptions:
            return InterruptedPlay(point, EXACT, BY_HANDOFF, run)
        if crash.turns and not crash.kept_turns:
            why = "it had no save point yet; the log says why"
            return InterruptedPlay(point, STARTED_OVER, why, run)
        return InterruptedPlay(point, run=run)

    def compare(self, run: RunReply) -> str:
        first = self.reference
        second = self.undisturbed[-1]
        if run.turns != first.turns:
            return f"it took {run.turns} turns, not {first.turns}"
        requests = [self._requests[reply.rollout_id] for reply in (run, first, second)]
        saved = self._kept_calls.get(run.rollout_id, 0)
        files = sorted(_differing(first, run) - _differing(first, second))
        return (
            first_unexpected(requests[0], requests[1], requests[2], saved)
            or (f"other files at the end: {', '.join(files[:5])}" if files else "")
            or difference({**run.result, FILES: None}, {**first.result, FILES: None}, "result")
        )


def _differing(one: RunReply, other: RunReply) -> set[str]:
    """Return the workspace paths whose final checksums differ between the two runs."""
    files, other_files = (run.result.get(FILES, {}) for run in (one, other))
    return {path for path, _ in files.items() ^ other_files.items()}
