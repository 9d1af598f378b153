"""Checks Harbor tasks by playing their reference solutions in the sessions that rollouts use."""

from __future__ import annotations

import asyncio
import hashlib
import os
import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Literal

import msgspec
from attrs import field, frozen
from msgspec import Struct
from msgspec.structs import replace

from quiesce.sandboxes.backends.failures import HostUnusable, SandboxCrashed, UnusableImage
from quiesce.sandboxes.backends.port import CommandSandbox, ExecRequest, ExecResult, SandboxError
from quiesce.sandboxes.terminal.commands import CopyFailed, clean_copy_folders
from quiesce.sandboxes.terminal.downloads import DownloadFailed
from quiesce.sandboxes.terminal.fallback import SANDBOX_FIELD, sudo_gap
from quiesce.sandboxes.terminal.harbor_tasks import (
    FOLDER_FIELD,
    RefusedTask,
    by_reason,
    digest_of,
    read_tasks,
)
from quiesce.sandboxes.terminal.harbor_verifier import ERROR_FIELD, Scoring
from quiesce.sandboxes.terminal.images import task_sandbox
from quiesce.sandboxes.terminal.options import SandboxKind
from quiesce.sandboxes.terminal.saved import CommandLog, SavedTerminal
from quiesce.sandboxes.terminal.session import CommandsLost, TerminalCall, TerminalSession
from quiesce.sandboxes.terminal.solutions import has_solution, run_solution
from quiesce.storage.disk.line_file import PRIVATE
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.parsing import check_choice

log = logger("quiesce.run")

Task = dict[str, Any]
Verdict = Literal[
    "passes", "needs_container", "no_solution", "unsupported", "no_image", "fails", "unchecked"
]
HEADINGS: Mapping[Verdict, str] = {
    "passes": "Passed",
    "needs_container": "Passed only in a container, which replaces gVisor",
    "no_solution": "No solution, so played without a check",
    "unsupported": "Unsupported",
    "no_image": "Did not build or start",
    "fails": "Did not pass",
    "unchecked": "Could not be checked this time",
}
USABLE = ("passes", "needs_container", "no_solution")
REASON_CHARS = 300


class TaskFinding(Struct, frozen=True):
    """What the check of one task has found. `reason` has complete sentences."""

    name: str
    verdict: Verdict
    reason: str = ""
    solution_output: str = ""
    verifier_output: str = ""


@frozen
class TaskCheck:
    """Checks tasks for one kind of sandbox, and applies the findings to them.

    Attributes:
        folder: Where each finding is stored, under a digest of all that it depends on.
    """

    sandbox: SandboxKind
    folder: Path | None
    clean_copy: tuple[str, ...] = field(default=(), converter=clean_copy_folders)
    scoring: Scoring = field(factory=Scoring)
    pass_reward: float = 1.0

    def __attrs_post_init__(self) -> None:
        check_choice("sandbox", self.sandbox, SandboxKind)

    async def run(
        self, tasks: Sequence[Task | RefusedTask], concurrency: int, *, retry_failed: bool = False
    ) -> list[TaskFinding]:
        """Return a finding for each task, and play only those that have none yet.

        Raises:
            HostUnusable: No sandbox can start on this host.
        """
        sandbox = cache(task_sandbox)
        slots = asyncio.Semaphore(concurrency)
        checked = 0

        async def finding_of(task: Task | RefusedTask) -> TaskFinding:
            nonlocal checked
            if isinstance(task, RefusedTask):
                checked += 1
                return TaskFinding(task.name, "unsupported", task.reason)
            async with slots:
                finding = await to_daemon(self.stored, task)
                checked += 1
                if finding and (finding.verdict == "passes" or not retry_failed):
                    return finding
                log.info("Checking task %d of %d, %s.", checked, len(tasks), task["name"])
                path = await to_daemon(self._path, task)
                finding = await self._check(task, sandbox)
            if path and finding.verdict != "unchecked":
                await to_daemon(_store, finding, path)
            return finding

        try:
            async with asyncio.TaskGroup() as group:
                findings = [group.create_task(finding_of(task)) for task in tasks]
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return [finding.result() for finding in findings]

    def stored(self, task: Task) -> TaskFinding | None:
        """Return what an earlier check has found about a task with these files."""
        if (path := self._path(task)) is None:
            return None
        try:
            return replace(
                msgspec.json.decode(path.read_bytes(), type=TaskFinding), name=task["name"]
            )
        except (FileNotFoundError, msgspec.DecodeError):
            return None

    def applied(self, task: Task, finding: TaskFinding | None) -> Task | RefusedTask:
        """Return the task with the sandbox in which it has passed, or why it cannot be played."""
        if finding is None or finding.verdict == "no_solution":
            return task
        if finding.verdict not in USABLE:
            reason = f"The task has failed its check. {finding.reason}"
            return RefusedTask(task["name"], Path(task[FOLDER_FIELD]), reason)
        if self.sandbox != "gvisor":
            return task
        return {**task, SANDBOX_FIELD: "gvisor" if finding.verdict == "passes" else "container"}

    def _path(self, task: Task) -> Path | None:
        if self.folder is None:
            return None
        solution = digest_of(Path(task[FOLDER_FIELD]), "solution/**/*")
        options = [self.sandbox, self.clean_copy, self.scoring.keys]
        key = msgspec.json.encode([task["digest"], solution, options])
        return self.folder / f"{hashlib.sha256(key).hexdigest()[:32]}.json"

    async def _check(
        self, task: Task, sandbox: Callable[[SandboxKind], CommandSandbox]
    ) -> TaskFinding:
        """Play a task in the chosen sandbox, and in a container if gVisor fails it."""
        if self.sandbox != "gvisor":
            return await self._play(task, sandbox(self.sandbox))
        # An agent may use sudo even if the solution does not.
        if gap := await to_daemon(sudo_gap, task):
            first = TaskFinding(task["name"], "fails", gap)
        else:
            first = await self._play(task, sandbox("gvisor"))
        if first.verdict in ("passes", "no_solution", "unchecked"):
            return first
        second = await self._play(task, sandbox("container"))
        return replace(first, verdict="needs_container") if second.verdict == "passes" else second

    async def _play(self, task: Task, sandbox: CommandSandbox) -> TaskFinding:
        """Play one rollout whose agent is the task's solution."""
        name = task["name"]
        session = TerminalSession(sandbox, name, SavedTerminal(CommandLog(task)))

        async def send(call: TerminalCall) -> ExecResult:
            position = len(session.log.commands)
            return (await session.run_or_restore(position, str(position), call))[1]

        async def run(request: ExecRequest) -> ExecResult:
            return await send(TerminalCall(request))

        try:
            if not has_solution(task):
                await session.start()
                return TaskFinding(name, "no_solution", "The task has no solution/solve.sh.")
            solved = await run_solution(run, task)
            verified = await send(TerminalCall(None, self.clean_copy))
        except (DownloadFailed, SandboxCrashed, CopyFailed, ValueError) as error:
            return TaskFinding(name, "fails", _shortened(str(error)))
        except UnusableImage as error:
            return TaskFinding(name, "no_image", _shortened(str(error)), solution_output=str(error))
        except HostUnusable:
            raise
        except (SandboxError, CommandsLost) as error:
            return TaskFinding(name, "unchecked", _shortened(str(error)))
        finally:
            await session.stop()
        return self._judged(name, solved, self.scoring.scored(msgspec.json.decode(verified.stdout)))

    def _judged(self, name: str, solved: ExecResult, result: Mapping[str, Any]) -> TaskFinding:
        """Compare the solution's reward with `pass_reward`, and explain a failure."""
        if ERROR_FIELD not in result and result["reward"] >= self.pass_reward:
            return TaskFinding(name, "passes")
        solution_output = solved.stdout.decode(errors="replace")
        sentences = [result.get(ERROR_FIELD) or f"The reward was {result['reward']:g}."]
        if solved.timed_out:
            sentences.append("The solution ran out of time.")
        elif solved.code:
            ending = _last_line(solution_output)
            sentences.append(f"The solution exited with {solved.code}{ending}.")
        tests_output = result["verifier_output"]
        sentences.append(f"The tests ended{_last_line(tests_output)}.")
        return TaskFinding(name, "fails", " ".join(sentences), solution_output, tests_output)


def _last_line(output: str) -> str:
    line = output.strip().rpartition("\n")[2].strip("= ")
    return f" after printing {_shortened(line)!r}" if line else " without any output"


def _shortened(text: str) -> str:
    """Put a text on one line, and leave out the middle of a long one."""
    line = " ".join(text.split())
    if len(line) <= 2 * REASON_CHARS:
        return line
    return f"{line[:REASON_CHARS]} ... {line[-REASON_CHARS:]}"


def _store(finding: TaskFinding, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    draft = path.with_suffix(f".{secrets.token_hex(4)}.tmp")  # Two tasks may have equal files.
    draft.touch(PRIVATE)  # It has the output of commands.
    draft.write_bytes(msgspec.json.format(msgspec.json.encode(finding)) + b"\n")
    draft.replace(path)


def report_lines(findings: Sequence[TaskFinding]) -> Iterator[str]:
    """Count the tasks by verdict, and name all that have not simply passed, with the reasons."""
    counts = Counter(finding.verdict for finding in findings)
    for verdict, heading in HEADINGS.items():
        if counts[verdict] or verdict == "passes":
            yield f"{heading}: {counts[verdict]:,} of {len(findings):,} tasks"
            reasons = [(f.name, f.reason) for f in findings if f.verdict == verdict and f.reason]
            yield from by_reason(reasons).splitlines()


async def checked_tasks(
    folder: str | os.PathLike[str],
    *,
    sandbox: SandboxKind = "container",
    findings: str | os.PathLike[str] | None = None,
    clean_copy: Sequence[str] = (),
    reward_key: str | Sequence[str] = (),
    pass_reward: float = 1.0,
    concurrency: int = 4,
    retry_failed: bool = False,
) -> list[dict[str, Any]]:
    """Run the reference solutions of the Harbor tasks in a folder, and return the usable tasks.

    Tasks that are unsupported, do not build or do not pass are left out, and a warning lists them.
    A task without a solution stays. One that passes in a container but not on gVisor gets the field
    `sandbox`, which makes a job run it in a container.

    Args:
        folder: A task's folder, or a folder with tasks at any depth.
        sandbox: The `sandbox` of the job's agent.
        findings: A folder that retains the findings, so that only new and changed tasks are checked
            again. With it, a job that is started again gets the same tasks.
        clean_copy: The `clean_copy` of the job's agent.
        reward_key: The `reward_key` of the job's agent.
        pass_reward: The least reward that a solution must get.
        concurrency: How many tasks to check at once.
        retry_failed: Whether to check again the tasks whose retained finding is not a pass.

    Raises:
        ValueError: An argument is invalid, or no task is usable.
        SandboxError: The host cannot run sandboxes, or an outage kept a task from being checked.
    """
    if concurrency < 1:
        raise ValueError(f"concurrency must be at least 1, not {concurrency}.")
    store = None if findings is None else await to_daemon(Path(findings).expanduser)
    check = TaskCheck(sandbox, store, clean_copy, Scoring(reward_key), pass_reward)
    tasks = await to_daemon(read_tasks, folder)
    found = await check.run(tasks, concurrency, retry_failed=retry_failed)
    report = "\n".join(report_lines(found))
    verdicts = {finding.verdict for finding in found}
    if "unchecked" in verdicts:
        raise SandboxError(f"The check of {folder} is incomplete. Run it again.\n{report}")
    if verdicts.isdisjoint(USABLE):
        raise ValueError(f"No task of {folder} can be played.\n{report}")
    if verdicts != {"passes"}:
        log.warning("Not all tasks of %s have passed their check.\n%s", folder, report)
    pairs = zip(tasks, found, strict=True)
    applied = (check.applied(task, finding) for task, finding in pairs if isinstance(task, dict))
    return [task for task in applied if isinstance(task, dict)]
