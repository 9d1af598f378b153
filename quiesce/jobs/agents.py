"""The kinds of agent that a job can run: functions, functions with a terminal, and programs.

Every job imports this module, so the code of sandboxes is imported only where an agent needs it.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from functools import partial
from numbers import Real
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, get_origin, get_type_hints

import httpx
import msgspec
from attrs import field, frozen

from quiesce.participants.gym.protocol.ends import MAX_TURNS, TIMEOUT, RunFailed, describe_timeout
from quiesce.replay import executing
from quiesce.replay.context import current_run
from quiesce.replay.user_code import count_as_users
from quiesce.sandboxes.program.command_line import Command, arguments_of
from quiesce.sandboxes.terminal.options import SandboxKind
from quiesce.servers.runs.options import Loop
from quiesce.storage.journal.values import plain_result, plain_task
from quiesce.util.importing import import_object
from quiesce.util.json_values import to_builtins
from quiesce.util.parsing import check_choice

if TYPE_CHECKING:
    from quiesce.sandboxes.backends.port import CommandSandbox
    from quiesce.sandboxes.terminal.harbor_verifier import Scoring

Folder = str | os.PathLike[str]


def is_folder(image: Folder | None, kind: SandboxKind | None) -> bool:
    """Return whether `image` names a folder. Only a tag or a digest makes it a container image."""
    if image is None or kind is not None:
        return False
    has_tag = isinstance(image, str) and re.fullmatch(r"[^./~].*:[^/]+", image)
    return not has_tag or any(Path().glob(re.sub(r"(\{\w+\})+", "*", str(image))))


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
        from quiesce.sandboxes.terminal.commands import clean_copy_folders

        arguments_of(self.command)
        if self.sandbox is not None:
            check_choice("sandbox", self.sandbox, SandboxKind)
        has_verifier = plays_harbor_tasks(self) and "reward" not in self.options
        _check_scoring(scoring_of(self), has_verifier=has_verifier and self.check is None)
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


def plays_harbor_tasks(agent: CommandAgent) -> bool:
    return agent.image is None and agent.sandbox is not None


def scoring_of(agent: CommandAgent | TerminalAgent) -> Scoring:
    from quiesce.sandboxes.terminal.harbor_verifier import Scoring

    return Scoring(agent.reward_key, agent.verifier_error_reward)


def _check_scoring(scoring: Scoring, *, has_verifier: bool) -> None:
    if not scoring.is_default and not has_verifier:
        raise ValueError(
            "reward_key and verifier_error_reward apply only to the verifiers of Harbor tasks. "
            "Leave them out."
        )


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
        from quiesce.sandboxes.backends.port import CommandSandbox
        from quiesce.sandboxes.terminal.commands import clean_copy_folders

        clean_copy_folders(self.clean_copy)
        scoring_of(self)
        if not isinstance(self.function, str):
            _terminal_function(self.function)
        if isinstance(self.sandbox, CommandSandbox):
            if self.image is not None:
                raise ValueError("A sandbox object has its own image, so leave out `image`.")
        elif self.sandbox is not None:
            check_choice("sandbox", self.sandbox, SandboxKind)


def _function_of(
    agent: Callable[..., Any] | str, arguments: Mapping[str, str]
) -> Callable[..., Any]:
    """Import an agent if it is named, and bind its keyword arguments. Raises ValueError.

    Each text becomes a value of its parameter's annotation, or else of its default's type.
    """
    function: Callable[..., Any] = import_object(agent) if isinstance(agent, str) else agent
    if not arguments:
        return function
    signature = inspect.signature(function)
    try:
        signature.bind_partial(None, **arguments)
    except TypeError as error:
        raise ValueError(f"--agent-arg does not fit {agent}{signature}: {error}.") from None
    values = {}
    for name, text in arguments.items():
        kind = _type_of(function, signature.parameters.get(name))
        try:
            values[name] = _parsed(text, kind)
        except (TypeError, msgspec.MsgspecError) as error:
            raise ValueError(f"--agent-arg {name}={text} does not fit {agent}: {error}.") from None
    return partial(function, **values)


def _type_of(function: Callable[..., Any], parameter: inspect.Parameter | None) -> Any:
    if parameter is None:
        return str
    if parameter.annotation is not parameter.empty:
        hints = SimpleNamespace(__annotations__={"value": parameter.annotation})
        return get_type_hints(hints, getattr(inspect.unwrap(function), "__globals__", {}))["value"]
    return str if parameter.default in (None, parameter.empty) else type(parameter.default)


def _parsed(text: str, kind: Any) -> Any:
    if (get_origin(kind) or kind) in (list, tuple, set, dict):
        return msgspec.json.decode(text, type=kind)
    return msgspec.convert(text, kind, strict=False, dec_hook=lambda other, value: other(value))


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


def _terminal_loop(
    agent: TerminalAgent, timeout_s: float | None, arguments: Mapping[str, str]
) -> Loop:
    """Return the loop that runs a terminal agent, and then its task's verifier if there is one."""
    from quiesce.sandboxes.backends.port import CommandSandbox
    from quiesce.sandboxes.terminal.client import (
        BlockingTerminal,
        Terminal,
        TerminalConnection,
        run_verifier,
    )
    from quiesce.sandboxes.terminal.commands import clean_copy_folders
    from quiesce.sandboxes.terminal.harbor_tasks import FOLDER_FIELD, SEPARATE_FIELD

    function = _terminal_function(_function_of(agent.function, arguments))
    clean_copy = clean_copy_folders(agent.clean_copy)
    scoring = scoring_of(agent)

    async def play(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        harbor = dict(task) if FOLDER_FIELD in task else {}
        if clean_copy and not harbor:
            raise ValueError(
                "The agent's clean_copy applies only to a Harbor task's verifier, and this task "
                "has no verifier. Pass clean_copy to terminal.exec instead."
            )
        _check_scoring(scoring, has_verifier=bool(harbor))
        if SEPARATE_FIELD in harbor and (agent.image or isinstance(agent.sandbox, CommandSandbox)):
            raise ValueError(
                f"The task {harbor['name']} has a separate verifier, which needs the task's own "
                "images. Give the agent no `image` and no sandbox object."
            )
        connection, result = TerminalConnection(http, plain_task(task)), None
        terminal = Terminal(connection, harbor.get("user"))
        tool = terminal if inspect.iscoroutinefunction(function) else BlockingTerminal(terminal)
        limit_s = timeout_s or harbor.get("timeout_s")
        run = current_run()
        turn_limit = run.transport.turn_limit if run and harbor else None
        ending = {}
        async with connection.time_limit(limit_s) as limit, executing.enforcing(limit, limit_s):
            playing = _call(function, task, tool)
            try:
                returned = await (turn_limit.enforce(playing) if turn_limit else playing)
                result = _with_reward(returned)
            except RunFailed as failed:
                if failed.error.kind != MAX_TURNS:
                    raise
                ending = {"limit": MAX_TURNS}
        connection.has_agent_ended = True
        if not isinstance(result, Mapping):
            fields = {} if result is None else plain_result(result)
            result = fields if isinstance(fields, Mapping) else {"answer": result}
        if harbor:
            verified = await run_verifier(connection, harbor, clean_copy)
            result = {name: value for name, value in result.items() if name != "reward"}
            result |= scoring.scored(verified)
        elif limit.expired():
            raise RunFailed(TIMEOUT, describe_timeout(timeout_s))
        if limit.expired():
            ending = {"limit": "max_active_s"}
        return {**result, **ending, "sandbox_restores": connection.restores}

    return loop_of(play)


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
    agent: Callable[..., Any] | str | TerminalAgent,
    timeout_s: float | None = None,
    arguments: Mapping[str, str] = {},
) -> Loop:
    """Wrap the user's agent function as the async `loop(task, http)` that `AgentServer` runs.

    `agent` may be a `module:name` to import. Raises ValueError if it cannot be imported, or has the
    wrong signature.
    """
    if isinstance(agent, TerminalAgent):
        return _terminal_loop(agent, timeout_s, arguments)
    function = _function_of(agent, arguments)
    takes_client, call = _takes_client(function), partial(_call, function)

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        """Run the agent on one task within the timeout, and normalize its result."""
        try:
            # This is the rollout's own clock, which stops during pauses and counts across restores.
            async with asyncio.timeout(timeout_s) as limit:
                async with executing.enforcing(limit, timeout_s):
                    result = await (call(task, http) if takes_client else call(task))
        except Exception:
            if limit.expired():
                raise RunFailed(TIMEOUT, describe_timeout(timeout_s)) from None
            raise
        return _with_reward(result)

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
    """Wrap a numeric result as `{"reward": ...}`, and make a float of a reward that JSON lacks."""
    if (number := _number_in(result)) is not None:
        return {"reward": float(number)}
    reward = _number_in(result.get("reward")) if isinstance(result, Mapping) else None
    if reward is not None and type(reward) not in (int, float):
        return {**result, "reward": float(reward)}
    return result


def _number_in(value: Any) -> Any:
    """Return a number, or the one in a scalar of NumPy or torch. Otherwise return None."""
    if getattr(value, "ndim", None) == 0:
        value = to_builtins(value)
    return value if isinstance(value, Real | Decimal) else None
