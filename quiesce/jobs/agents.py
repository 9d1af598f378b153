"""The kinds of agent that a job can run: functions, and command lines in a sandbox."""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import shlex
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx
from attrs import field, frozen

from quiesce.fsm.ports.importing import import_object
from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.servers.agent.server import Loop
from quiesce.participants.gym.servers.program.command_line import Command, arguments_of, filled
from quiesce.participants.rollouts.json_values import to_builtins
from quiesce.participants.sandbox import bubblewrap
from quiesce.participants.sandbox.overlay import OverlaySandbox

if TYPE_CHECKING:
    from quiesce.participants.gym.servers.program.server import Finished

log = logger("quiesce.job")

Folder = str | os.PathLike[str]
NOT_STARTED = (126, 127)  # a shell's exit statuses for "cannot execute" and "not found"
OUTPUT_CHARS = 4000  # a result keeps this many characters from the end of each output


@frozen
class CommandAgent:
    """An agent that is a program, such as a coding agent. Each rollout gets its own sandbox.

    The program finds the model in `OPENAI_BASE_URL` or `ANTHROPIC_BASE_URL`. It sees the host's
    `/usr` and its own installation read-only, and has no other network.

    Attributes:
        command: The command line. `{name}` stands for that field of the task. No shell runs it.
        image: The folder that the workspace starts as. It may contain `{name}` too.
        check: A shell command that runs in the workspace afterwards, and may contain `{name}`. The
            reward is 1 if it exits with 0, and 0 otherwise.
        check_timeout_s: A check that takes longer than this has failed.
        read_only: Further paths of the host that the program sees.
        options: Arguments of `ProgramServer`, such as `env`, `max_turns`, a `reward` function in
            place of `check`, or a `sandbox` in place of `image`.
    """

    command: Command
    image: Folder | None = field(default=None, kw_only=True)
    check: str | None = field(default=None, kw_only=True)
    check_timeout_s: float = field(default=600.0, kw_only=True)
    read_only: Sequence[Folder] = field(default=(), kw_only=True)
    options: Mapping[str, Any] = field(factory=dict, kw_only=True)

    def __attrs_post_init__(self) -> None:
        arguments_of(self.command)
        if (self.image is None) == ("sandbox" not in self.options):
            raise ValueError("A command needs either an image folder or options['sandbox'].")
        if self.check is not None and "reward" in self.options:
            raise ValueError("Give a command either a check or options['reward'], not both.")


def program_options(agent: CommandAgent) -> dict[str, Any]:
    """Return the arguments of the `ProgramServer` that runs this agent."""
    options: dict[str, Any] = {"command": agent.command, **agent.options}
    if agent.check is not None:
        options["reward"] = _Check(agent.check, agent.check_timeout_s)
    if agent.image is not None:
        image = os.fspath(agent.image)
        folders = _installations(arguments_of(agent.command)[0])
        path = ":".join([*(f"{folder}/bin" for folder in folders), bubblewrap.ENV["PATH"]])
        options["env"] = {"PATH": path, **options.get("env", {})}
        extra: Sequence[Folder] = (
            [agent.read_only] if isinstance(agent.read_only, str) else agent.read_only
        )
        options["sandbox"] = OverlaySandbox(
            (lambda task: filled(image, task)) if re.search(r"\{\w+\}", image) else image,
            read_only=[*folders, *map(Path, extra)],
        )
    return options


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
class _Check:
    """A reward function that runs a shell command in the sandbox, and gives 1 if it succeeds."""

    command: str
    timeout_s: float

    async def __call__(self, finished: Finished) -> dict[str, Any]:
        """Run the check command in the agent's sandbox, and return the reward and both outputs."""
        line = filled(self.command, finished.task, quote=shlex.quote)
        check = await finished.run(["timeout", "-k", "5", str(self.timeout_s), "sh", "-c", line])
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


Agent = Callable[..., Any] | str | CommandAgent


def loop_of(agent: Callable[..., Any] | str, timeout_s: float | None = None) -> Loop:
    """Wrap the user's agent function as the async `loop(task, http)` that `AgentServer` runs.

    `agent` may be a `module:name` to import. Raises ValueError if it cannot be imported, or has the
    wrong signature.
    """
    function = import_object(agent) if isinstance(agent, str) else agent
    takes_client = _takes_client(function)

    async def call(*arguments: Any) -> Any:
        """Call the agent function, in a thread if it is not async."""
        if inspect.iscoroutinefunction(function):
            return await function(*arguments)
        result = await asyncio.to_thread(function, *arguments)
        # A lambda or a callable object may wrap an async function.
        return await result if inspect.isawaitable(result) else result

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        """Run the agent on one task within the timeout, and normalize its result."""
        try:
            # This is the rollout's own clock, which stops during pauses and counts across restores.
            async with asyncio.timeout(timeout_s) as limit:
                result = await (call(task, http) if takes_client else call(task))
        except (SystemExit, KeyboardInterrupt) as error:  # it would end every rollout of the worker
            raise RuntimeError(f"The agent raised {error!r}.") from error
        except TimeoutError:
            if limit.expired():
                raise TimeoutError(f"The rollout took more than {timeout_s:g} s.") from None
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
