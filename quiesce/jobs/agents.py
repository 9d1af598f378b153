"""The kinds of agent that a job can run: functions, functions with a terminal, and programs."""

from __future__ import annotations

import asyncio
import inspect
import json
import os
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from operator import methodcaller
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx
from attrs import field, frozen

from quiesce._replay import executing
from quiesce._replay.thread_clock import count_as_users
from quiesce._sandbox import bubblewrap
from quiesce._sandbox.port import (
    CommandSandbox,
    ExecRequest,
    Exit,
    Sandbox,
    SandboxError,
    sandbox_of,
)
from quiesce._servers.agent.server import Loop
from quiesce._servers.program.command_line import Command, arguments_of, filled
from quiesce._servers.program.server import SandboxReward
from quiesce._servers.terminal.client import BlockingTerminal, Terminal, TerminalConnection
from quiesce._servers.terminal.commands import (
    CopyFailed,
    Exec,
    clean_copy_folders,
    grading,
    has_lost_tools,
    script,
)
from quiesce._servers.terminal.harbor_tasks import FOLDER_FIELD, SEPARATE_FIELD
from quiesce._servers.terminal.harbor_verifier import Scoring, failure, verify
from quiesce._servers.terminal.images import SandboxKind
from quiesce._servers.terminal.session import TerminalCall
from quiesce.fsm.ports.importing import import_object
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.parsing import check_choice
from quiesce.jobs.sandboxes import SAVE_POINTS, Folder, is_folder, sandbox_for
from quiesce.participants.gym.protocol.ends import CRASH, TIMEOUT, RunFailed, describe_timeout
from quiesce.storage.journal.json_values import to_builtins
from quiesce.storage.journal.tagged_values import task_as_json

if TYPE_CHECKING:
    from quiesce._servers.program.server import Finished

log = logger("quiesce.job")

NOT_STARTED = (126, 127)  # a shell's exit statuses for "cannot execute" and "not found"
OUTPUT_CHARS = 4000  # a result keeps this many characters from the end of each output


@frozen
class CommandAgent:
    """An agent that is a program, such as a coding agent. Each rollout gets its own sandbox.

    The program finds the model in `OPENAI_BASE_URL` or `ANTHROPIC_BASE_URL`. If its image is a
    folder, it sees the host's `/usr` and its own installation read-only, and has no other network.

    Attributes:
        command: The command line. `{name}` stands for that field of the task. No shell runs it.
        image: The folder that the workspace starts as, or a container image with its tag. It may
            contain `{name}` too.
        sandbox: "container", "docker" or "gvisor", for an image. Without an `image`, the tasks are
            Harbor's, and bring their own images, time limits and verifiers.
        check: A shell command that runs in the workspace afterwards, and may contain `{name}`. The
            reward is 1 if it exits with 0, and 0 otherwise.
        check_timeout_s: A check that takes longer than this has failed.
        clean_copy: Folders. If there are any, the check or the verifier runs in a new sandbox of
            the image that has only these folders of the agent's.
        forkable: Whether to retain every save point, for `Job.fork`.
        read_only: Further paths of the host that the program sees.
        options: Arguments of `ProgramServer`, such as `env`, `max_turns`, a `reward` function in
            place of `check`, or a `sandbox` in place of `image`.
        reward_key: The name in a Harbor verifier's reward.json that is the reward, or a list of
            which the first present one counts. The default is "reward", or the only name.
        verifier_error_reward: The reward if that verifier crashes, times out or gives no number.
    """

    command: Command
    image: Folder | None = field(default=None, kw_only=True)
    sandbox: SandboxKind | None = field(default=None, kw_only=True)
    check: str | None = field(default=None, kw_only=True)
    check_timeout_s: float = field(default=600.0, kw_only=True)
    clean_copy: Sequence[str] = field(default=(), kw_only=True)
    forkable: bool = field(default=False, kw_only=True)
    read_only: Sequence[Folder] = field(default=(), kw_only=True)
    options: Mapping[str, Any] = field(factory=dict, kw_only=True)
    reward_key: str | Sequence[str] = field(default=(), kw_only=True)
    verifier_error_reward: float = field(default=0.0, kw_only=True)

    def __attrs_post_init__(self) -> None:
        arguments_of(self.command)
        if self.sandbox is not None:
            check_choice("sandbox", self.sandbox, SandboxKind)
        has_verifier = _plays_harbor_tasks(self) and "reward" not in self.options
        _check_scoring(self, has_verifier=has_verifier and self.check is None)
        if clean_copy_folders(self.clean_copy) and self.check is None and not has_verifier:
            raise ValueError(
                "clean_copy needs a `check` command, or Harbor tasks that have their own verifiers."
            )
        if (self.image is None and self.sandbox is None) == ("sandbox" not in self.options):
            raise ValueError(
                "A CommandAgent needs either an image (`image` or `sandbox`) or "
                "options['sandbox'], but not both."
            )
        if self.check is not None and "reward" in self.options:
            raise ValueError("Give a command either a check or options['reward'], not both.")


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
    folders = []
    if is_folder(agent.image, agent.sandbox):
        folders = _installations(arguments_of(agent.command)[0])
        path = ":".join([*(f"{folder}/bin" for folder in folders), bubblewrap.ENV["PATH"]])
        options["env"] = {"PATH": path, **options.get("env", {})}
    if "sandbox" not in options:
        options["sandbox"] = sandbox_for(agent.image, agent.sandbox, [*folders, *map(Path, extra)])
    place = partial(_grading, options["sandbox"], clean_copy_folders(agent.clean_copy))
    if agent.check is not None:
        clean = place if agent.clean_copy else None
        options["reward"] = _Check(agent.check, agent.check_timeout_s, clean, options["sandbox"])
    if _plays_harbor_tasks(agent):
        options.setdefault("reward", _Verifier(agent, options["sandbox"]))
        options["max_active_s"] = options.get("max_active_s") or methodcaller("get", "timeout_s")
    return options


def _plays_harbor_tasks(agent: CommandAgent) -> bool:
    return agent.image is None and agent.sandbox is not None


def _scoring(agent: CommandAgent | TerminalAgent) -> Scoring:
    return Scoring(agent.reward_key, agent.verifier_error_reward)


def _check_scoring(agent: CommandAgent | TerminalAgent, *, has_verifier: bool) -> None:
    if _scoring(agent) != Scoring() and not has_verifier:
        raise ValueError(
            "reward_key and verifier_error_reward apply only to the verifiers of Harbor tasks. "
            "Leave them out."
        )


@frozen
class _Verifier(SandboxReward):
    """A reward function that runs a Harbor task's verifier."""

    agent: CommandAgent
    sandbox: CommandSandbox

    async def score(self, finished: Finished, name: str, env: Mapping[str, str]) -> dict[str, Any]:
        folders = clean_copy_folders(self.agent.clean_copy)
        sandbox = sandbox_of(self.sandbox, finished.task)
        verified = await verify(sandbox, name, finished.task, folders, env)
        return _scoring(self.agent).scored(verified)

    def after_crash(self, task: Mapping[str, Any], why: str, /) -> dict[str, Any]:
        return _scoring(self.agent).scored(failure(task, why))


def _grading(
    sandbox: CommandSandbox,
    clean_copy: Sequence[str],
    finished: Finished,
    name: str,
    env: Mapping[str, str],
) -> AbstractAsyncContextManager[Exec]:
    sandbox = sandbox_of(sandbox, finished.task)
    return grading(sandbox, name, finished.task, clean_copy, env)


def _installations(program: str) -> list[Path]:
    """Return the prefixes in which the program, and the Python of this job, are installed."""
    found = shutil.which(program) if os.path.isabs(program) or "/" not in program else None
    executables = [Path(found), Path(found).resolve()] if found else []
    prefixes = [path.parent.parent for path in executables if path.parent.name == "bin"]
    prefixes += [Path(sys.prefix), Path(sys.base_prefix)]
    # ~/bin and ~/.local/bin are not installations, and what lies beside them is private.
    private = (Path("/"), Path.home(), Path.home() / ".local")
    shown = [path for path in prefixes if path not in private and not path.is_relative_to("/usr")]
    return list(dict.fromkeys(shown))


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
        line = filled(self.command, finished.task, quote=shlex.quote)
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


@frozen
class TerminalAgent:
    """An agent that is a function with a sandbox as its tool. Each rollout gets its own sandbox.

    A task from `quiesce.harbor.tasks` brings its image, its time limit, and a verifier that gives
    the reward. For any other task, the function returns the reward.

    Attributes:
        function: A function of a task and a `Terminal`, async or blocking, or its 'module:name'.
        image: A container image with its tag, or a folder. `{name}` stands for a field of the task.
        sandbox: "container", which restores files, "gvisor", which restores processes too, or any
            `quiesce.sandbox.CommandSandbox`. The default for a container image is "container",
            which prefers Podman. "docker" is the same on Docker.
        reexecute: Whether a restore runs the commands after the last save point again, and keeps
            their turns if they end as before. Otherwise the rollout goes back to that point.
        forkable: Whether to retain the sandbox's state after every command, for `Job.fork`.
        clean_copy: Folders. If there are any, the verifier runs in a new sandbox of the image that
            has only these folders of the agent's.
        reward_key: The name in a Harbor verifier's reward.json that is the reward, or a list of
            which the first present one counts. The default is "reward", or the only name.
        verifier_error_reward: The reward if that verifier crashes, times out or gives no number.
    """

    function: Callable[..., Any] | str
    image: Folder | None = field(default=None, kw_only=True)
    sandbox: SandboxKind | CommandSandbox | None = field(default=None, kw_only=True)
    reexecute: bool = field(default=False, kw_only=True)
    forkable: bool = field(default=False, kw_only=True)
    clean_copy: Sequence[str] = field(default=(), kw_only=True)
    reward_key: str | Sequence[str] = field(default=(), kw_only=True)
    verifier_error_reward: float = field(default=0.0, kw_only=True)

    def __attrs_post_init__(self) -> None:
        clean_copy_folders(self.clean_copy)
        _scoring(self)
        if not isinstance(self.function, str):
            _terminal_function(self.function)
        if isinstance(self.sandbox, CommandSandbox):
            if self.image is not None:
                raise ValueError("A sandbox object has its own image, so leave out `image`.")
        elif self.sandbox is not None:
            check_choice("sandbox", self.sandbox, SandboxKind)


def _terminal_function(named: Callable[..., Any] | str) -> Callable[..., Any]:
    """Return a terminal agent's function. Raises ValueError if it has the wrong signature."""
    function: Callable[..., Any] = import_object(named) if isinstance(named, str) else named
    try:
        inspect.signature(function).bind("task", "terminal")
    except TypeError:
        raise ValueError(
            f"An agent with a sandbox must take the arguments (task, terminal), but {named!r:.80} "
            "does not."
        ) from None
    return function


def _terminal_loop(agent: TerminalAgent, timeout_s: float | None) -> Loop:
    """Return the loop that runs a terminal agent, and then its task's verifier if there is one."""
    function, clean_copy = _terminal_function(agent.function), clean_copy_folders(agent.clean_copy)

    async def play(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        harbor = dict(task) if FOLDER_FIELD in task else {}
        if clean_copy and not harbor:
            raise ValueError(
                "The agent's clean_copy applies only to a Harbor task's verifier, and this task "
                "has no verifier. Pass clean_copy to terminal.exec instead."
            )
        _check_scoring(agent, has_verifier=bool(harbor))
        if SEPARATE_FIELD in harbor and (agent.image or isinstance(agent.sandbox, CommandSandbox)):
            raise ValueError(
                f"The task {harbor['name']} has a separate verifier, which needs the task's own "
                "images. Give the agent no `image` and no sandbox object."
            )
        connection, result = TerminalConnection(http, task_as_json(task)), None
        terminal = Terminal(connection, harbor.get("user"))
        tool = terminal if inspect.iscoroutinefunction(function) else BlockingTerminal(terminal)
        limit_s = timeout_s or harbor.get("timeout_s")
        async with connection.time_limit(limit_s) as limit, executing.enforcing(limit, limit_s):
            result = _with_reward(to_builtins(await _call(function, task, tool)))
        connection.has_agent_ended = True
        if not isinstance(result, Mapping):
            result = {} if result is None else {"answer": result}
        if harbor:
            verified = await _verified(connection, harbor, clean_copy)
            result = {name: value for name, value in result.items() if name != "reward"}
            result |= _scoring(agent).scored(verified)
        elif limit.expired():
            raise RunFailed(TIMEOUT, describe_timeout(timeout_s))
        ending = {"limit": "max_active_s"} if limit.expired() else {}
        return {**result, **ending, "sandbox_restores": connection.restores}

    return loop_of(play)


async def _verified(
    connection: TerminalConnection, task: Mapping[str, Any], clean_copy: tuple[str, ...]
) -> Mapping[str, Any]:
    """Run a Harbor task's verifier. If it destroys the sandbox, it has failed like any other."""
    try:
        return dict(json.loads((await connection.send(TerminalCall(None, clean_copy))).stdout))
    except RunFailed as failed:
        if failed.error.kind != CRASH:
            raise
        return failure(task, str(failed))


Agent = Callable[..., Any] | str | CommandAgent | TerminalAgent


async def _call(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call an agent's function, in a thread if it is not async."""
    count_as_users(function)
    if inspect.iscoroutinefunction(function):
        return await function(*arguments)
    result = await asyncio.to_thread(function, *arguments)
    # A lambda or a callable object may wrap an async function.
    return await result if inspect.isawaitable(result) else result


def loop_of(
    agent: Callable[..., Any] | str | TerminalAgent, timeout_s: float | None = None
) -> Loop:
    """Wrap the user's agent function as the async `loop(task, http)` that `AgentServer` runs.

    `agent` may be a `module:name` to import. Raises ValueError if it cannot be imported, or has the
    wrong signature.
    """
    if isinstance(agent, TerminalAgent):
        return _terminal_loop(agent, timeout_s)
    function = import_object(agent) if isinstance(agent, str) else agent
    takes_client, call = _takes_client(function), partial(_call, function)

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        """Run the agent on one task within the timeout, and normalize its result."""
        try:
            # This is the rollout's own clock, which stops during pauses and counts across restores.
            async with asyncio.timeout(timeout_s) as limit:
                async with executing.enforcing(limit, timeout_s):
                    result = await (call(task, http) if takes_client else call(task))
        except (SystemExit, KeyboardInterrupt) as error:  # it would end every rollout of the worker
            raise RuntimeError(f"The agent raised {error!r}.") from error
        except Exception:
            if limit.expired():
                raise RunFailed(TIMEOUT, describe_timeout(timeout_s)) from None
            raise
        return _with_reward(to_builtins(result))

    return loop


def _takes_client(function: Any) -> bool:
    """Return False if the agent can be called with `(task)`, and True if it needs `(task, http)`.

    Raises ValueError if it accepts neither.
    """
    usage = "An agent is a function of (task) or (task, http), a 'module:name', or a CommandAgent"
    if not callable(function):
        raise ValueError(f"{usage}, not {function!r:.80}.")
    signature = inspect.signature(function)
    for arguments in (("task",), ("task", "http")):
        try:
            signature.bind(*arguments)
        except TypeError:
            continue
        return len(arguments) == 2
    name = getattr(function, "__name__", "this one")
    raise ValueError(f"{usage}, but {name} takes {signature}. Wrap it in a lambda.")


def _with_reward(result: Any) -> Any:
    """Wrap a numeric result as `{"reward": ...}`, and turn a boolean reward into a float."""
    if isinstance(result, int | float):
        return {"reward": float(result)}
    if isinstance(result, Mapping) and isinstance(result.get("reward"), bool):
        return {**result, "reward": float(result["reward"])}
    return result
