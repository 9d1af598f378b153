"""Turns a `CommandAgent` into the arguments of a program server, with its sandbox and reward."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import Any

from attrs import frozen

from quiesce.jobs.agents import CommandAgent, is_folder, plays_harbor_tasks, scoring_of
from quiesce.jobs.sandboxes import SAVE_POINTS, sandbox_for
from quiesce.sandboxes.backends import bubblewrap
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecRequest,
    Exit,
    Sandbox,
    SandboxError,
    sandbox_of,
)
from quiesce.sandboxes.backends.private import is_environment
from quiesce.sandboxes.program.command_line import arguments_of, filled_script
from quiesce.sandboxes.program.server import Finished, SandboxReward
from quiesce.sandboxes.terminal.commands import (
    CopyFailed,
    Exec,
    clean_copy_folders,
    grading,
    has_lost_tools,
    script,
)
from quiesce.sandboxes.terminal.harbor_verifier import failure, verify
from quiesce.util.logs import logger

log = logger("quiesce.job")

NOT_STARTED = (126, 127)  # a shell's exit statuses for "cannot execute" and "not found"
OUTPUT_CHARS = 4000  # a result keeps this many characters from the end of each output


def program_options(
    agent: CommandAgent, root: Path = Path(), timeout_s: float | None = None
) -> dict[str, Any]:
    """Return the arguments of the `ProgramServer` that runs this agent in a job's folder."""
    options: dict[str, Any] = {"command": agent.command, **agent.options}
    if timeout_s is not None and options.get("max_active_s") is None:
        options["max_active_s"] = timeout_s
    if agent.forkable:
        options.setdefault("keep_save_points", root / SAVE_POINTS)
    extra = [agent.read_only] if isinstance(agent.read_only, str) else agent.read_only
    installed: list[Path] = []
    if is_folder(agent.image, agent.sandbox):
        installed, path = _installation(arguments_of(agent.command)[0])
        options["env"] = {"PATH": path, **options.get("env", {})}
    if "sandbox" not in options:
        read_only = [*installed, *map(Path, extra)]
        options["sandbox"] = sandbox_for(agent.image, agent.sandbox, read_only)
    place = partial(_grading, options["sandbox"], clean_copy_folders(agent.clean_copy))
    if agent.check is not None:
        clean = place if agent.clean_copy else None
        options["reward"] = _Check(agent.check, agent.check_timeout_s, clean, options["sandbox"])
    if plays_harbor_tasks(agent):
        options.setdefault("reward", _Verifier(agent, options["sandbox"]))
        options["max_active_s"] = options.get("max_active_s") or methodcaller("get", "timeout_s")
    return options


@frozen
class _Verifier(SandboxReward):
    """A reward function that runs a Harbor task's verifier."""

    agent: CommandAgent
    sandbox: CommandSandbox

    async def score(self, finished: Finished, name: str, env: Mapping[str, str]) -> dict[str, Any]:
        folders = clean_copy_folders(self.agent.clean_copy)
        sandbox = sandbox_of(self.sandbox, finished.task)
        verified = await verify(sandbox, name, finished.task, folders, env)
        return scoring_of(self.agent).scored(verified)

    def after_crash(self, task: Mapping[str, Any], why: str, /) -> dict[str, Any]:
        return scoring_of(self.agent).scored(failure(task, why))


def _grading(
    sandbox: CommandSandbox,
    clean_copy: Sequence[str],
    finished: Finished,
    name: str,
    env: Mapping[str, str],
) -> AbstractAsyncContextManager[Exec]:
    sandbox = sandbox_of(sandbox, finished.task)
    return grading(sandbox, name, finished.task, clean_copy, env)


def _installation(program: str) -> tuple[list[Path], str]:
    """Return the host's paths that a program and this job's Python need, and a PATH for them.

    A program that is not installed in an environment brings only its own file.
    """
    found = shutil.which(program) if os.path.isabs(program) or "/" not in program else None
    executables = [Path(found).absolute(), Path(found).resolve()] if found else []
    prefixes = [path.parent.parent for path in executables if path.parent.name == "bin"]
    prefixes += [up for path in executables for up in path.parents if up.name == "node_modules"]
    prefixes += [Path(sys.prefix), Path(sys.base_prefix)]
    # The system's folders are mounted anyway, and a home folder holds more than programs.
    others = (*map(Path, ("/", "/usr", "/usr/local")), Path.home(), Path.home() / ".local")
    folders = [path for path in prefixes if path not in others and is_environment(path)]
    files = [path for path in executables if not any(map(path.is_relative_to, folders))]
    search = [*(f"{folder}/bin" for folder in folders), *bubblewrap.ENV["PATH"].split(":")]
    search += [str(path.parent) for path in executables[:1]]
    return list(dict.fromkeys([*folders, *files])), ":".join(dict.fromkeys(search))


@frozen
class _Check(SandboxReward):
    """A reward function that runs a shell command in the sandbox, and gives 1 if it succeeds."""

    command: str
    timeout_s: float
    clean_copy: (
        Callable[[Finished, str, Mapping[str, str]], AbstractAsyncContextManager[Exec]] | None
    )
    sandbox: Sandbox

    async def _run(self, finished: Finished, name: str, env: Mapping[str, str], line: str) -> Exit:
        if self.clean_copy is None:
            return await finished.run(["timeout", "-k", "5", str(self.timeout_s), "sh", "-c", line])
        try:
            async with self.clean_copy(finished, name, env) as run:
                ended = await run(ExecRequest(script(line), timeout_s=self.timeout_s))
        except CopyFailed as error:
            return Exit(NOT_STARTED[0], str(error))
        return Exit(ended.code, (ended.stdout + ended.stderr).decode(errors="replace"))

    async def score(self, finished: Finished, name: str, env: Mapping[str, str]) -> dict[str, Any]:
        """Run the check command in the agent's sandbox, and return the reward and both outputs."""
        line = filled_script(self.command, finished.task)
        try:
            check = await self._run(finished, name, env, line)
        except SandboxError as error:
            sandbox = sandbox_of(self.sandbox, finished.task)
            if not (
                isinstance(sandbox, CommandSandbox)
                and await has_lost_tools(sandbox, name, finished.task, env)
            ):
                raise
            check = Exit(NOT_STARTED[1], str(error))
        if check.code in NOT_STARTED:
            # The agent may have deleted the tests, so this is not an outage.
            log.warning(
                "The `check` command could not start, so the reward is 0: %.500s",
                check.output.strip(),
            )
        return {
            "reward": float(check.code == 0),
            "code": finished.code,
            "output": finished.output[-OUTPUT_CHARS:],
            "check_code": check.code,
            "check_output": check.output[-OUTPUT_CHARS:],
        }
