"""Runs the verifier of a Harbor task, and reads its rewards. Harbor itself is not needed.

Harbor's verifier needs its trial's folders, and a reward must not depend on what is
installed. So this module repeats its steps, and tests/terminal compares the two.
"""

from __future__ import annotations

import contextlib
import functools
import json
import math
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from attrs import evolve, field, frozen

from quiesce.sandboxes.backends.base import as_list
from quiesce.sandboxes.backends.failures import warn_once
from quiesce.sandboxes.backends.port import CommandSandbox, ExecRequest, TaskSandbox
from quiesce.sandboxes.backends.services import MAIN
from quiesce.sandboxes.terminal import commands
from quiesce.sandboxes.terminal.commands import ROOT, CopyFailed, Exec, fresh, grading
from quiesce.sandboxes.terminal.downloads import VerifierRun, check_downloads
from quiesce.sandboxes.terminal.harbor_artifacts import EMPTY_FOLDER, ArtifactStore
from quiesce.sandboxes.terminal.harbor_tasks import (
    FOLDER_FIELD,
    VERIFIER_FIELD,
    CollectHook,
    HarborConfig,
    config_of,
    has_bundled_tests,
    ignored_files,
    resolved,
)
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")

ERROR_FIELD = "verifier_error"  # the field of a result that says why it has no real reward
OUTPUT_CHARS = 4000
COPY_TIMEOUT_S = 1800.0  # The agent may have replaced `cat` or `tar` with a program that hangs.
_LOGS = "/logs/verifier"
_PREPARE = (
    f"chmod +x /tests/test.sh && mkdir -p {_LOGS} && chmod 777 {_LOGS} && "
    f"rm -f {_LOGS}/reward.json {_LOGS}/reward.txt"
)
_OUTPUT = f"{_LOGS}/test-stdout.txt"
_READ_OUTPUT = f"[ -f {_OUTPUT} ] && tail -c {4 * OUTPUT_CHARS} {_OUTPUT}"
_RUN_TESTS = f"(/tests/test.sh) > {_OUTPUT} 2>&1; {_READ_OUTPUT}"
# This prints the file's name on the first line.
_READ_REWARD = """
for name in reward.json reward.txt; do
  if [ -f "$1/$name" ]; then echo $name; exec cat "$1/$name"; fi
done
"""


class _NoReward(Exception):
    """A verifier ran, but gave no valid reward."""


async def verify(
    sandbox: CommandSandbox,
    name: str,
    task: Mapping[str, Any],
    clean_copy: Sequence[str] = (),
    env: Mapping[str, str] = {},
) -> dict[str, Any]:
    """Run a task's tests on the sandbox `name`, and return a result for `Scoring.scored`.

    If they give no reward, it is 0, because the agent may have broken them. Playing the rollout
    again would let it escape a bad reward. `clean_copy` and `env` are those of `grading`.

    Raises:
        DownloadFailed: The tests cannot download what they need, even without the agent.
    """
    run_tests = functools.partial(_run_tests, sandbox, task=task, clean_copy=clean_copy, env=env)
    tests = await run_tests(name)
    await check_downloads(tests, sandbox, task, env, run_tests)
    result = tests.result if tests.error is None else failure(task, tests.error)
    return {**result, "verifier_output": tests.output[-OUTPUT_CHARS:]}


async def _run_tests(
    sandbox: CommandSandbox,
    name: str,
    task: Mapping[str, Any],
    clean_copy: Sequence[str],
    env: Mapping[str, str],
) -> VerifierRun:
    config = config_of(task)
    request = ExecRequest(
        commands.bash(_RUN_TESTS),
        env=resolved(config.verifier.env),
        user=config.verifier.user_name,
        timeout_s=config.verifier.timeout_sec or 600.0,
    )
    output = b""
    try:
        async with _place_of_tests(sandbox, name, task, clean_copy, env) as run:
            await _install_tests(run, Path(task[FOLDER_FIELD]), config)
            ended = await run(request)
            output = ended.stdout + ended.stderr
            if ended.timed_out:
                output = (await run(ExecRequest(commands.script(_READ_OUTPUT), user=ROOT))).stdout
                raise _NoReward(f"The tests took more than {request.timeout_s:g} s.")
            result = _rewards(await commands.copy(run, _READ_REWARD, _LOGS, user=ROOT))
    except (CopyFailed, _NoReward) as error:
        return VerifierRun({"reward": 0.0}, output.decode(errors="replace"), str(error))
    return VerifierRun(result, output.decode(errors="replace"))


def failure(task: Mapping[str, Any], why: str) -> dict[str, Any]:
    """Log that a task's verifier gave no reward, and return the rollout's result."""
    log.warning("The verifier of %s gave no reward. %s", task[FOLDER_FIELD], why)
    return {"reward": 0.0, ERROR_FIELD: why}


@contextlib.asynccontextmanager
async def _place_of_tests(
    sandbox: CommandSandbox,
    name: str,
    task: Mapping[str, Any],
    clean_copy: Sequence[str],
    env: Mapping[str, str],
) -> AsyncIterator[Exec]:
    """Run the collect hooks, and yield a function that runs commands where the tests belong."""
    config = config_of(task)
    services: dict[str, Exec] = {MAIN: functools.partial(sandbox.exec, name)}
    if config.collected_sidecars() and isinstance(sandbox, TaskSandbox):
        services |= sorted(sandbox.sidecars(name).items())
    is_separate = config.verifier.is_separate
    with ArtifactStore(config.copied_artifacts() if is_separate else ()) as artifacts:
        # Without folders, `grading` only decides whether a failed copy is the host's or the image's
        # fault.
        async with grading(sandbox, name, task, (), env):
            for service, run in services.items():
                await _collect(_time_limited(run), config.hooks(), service, task)
                await artifacts.download(_time_limited(run), service)
        if not is_separate:
            async with grading(sandbox, name, task, clean_copy, env) as run:
                yield _time_limited(run)
            return
        own_task = {**task, VERIFIER_FIELD: True}
        async with grading(sandbox, name, own_task, ()), fresh(sandbox, own_task, {}) as run:
            await commands.copy(run, EMPTY_FOLDER, _LOGS, user=ROOT)
            await artifacts.upload(run)
            yield run


def _time_limited(run: Exec) -> Exec:
    return lambda request: run(evolve(request, timeout_s=request.timeout_s or COPY_TIMEOUT_S))


async def _collect(
    run: Exec, hooks: Sequence[CollectHook], service: str, task: Mapping[str, Any]
) -> None:
    """Run a service's collect hooks. As in Harbor, the tests run even if a hook fails."""
    for hook in hooks:
        if hook.service != service:
            continue
        request = ExecRequest(
            commands.bash(hook.command) if service == MAIN else commands.script(hook.command),
            user=None if hook.user is None else str(hook.user),
            timeout_s=int(hook.timeout_sec) or None,
        )
        ended = await run(request)
        if ended.code:
            log.warning(
                "The collect hook %r of %s %s. %.300s",
                hook.command,
                task[FOLDER_FIELD],
                "timed out" if ended.timed_out else f"exited with {ended.code}",
                ended.stderr.decode(errors="replace").strip(),
            )


async def _install_tests(run: Exec, folder: Path, config: HarborConfig) -> None:
    """Copy the tests unless the image has them, and remove rewards that were written earlier."""
    if has_bundled_tests(folder, config):
        await commands.copy(run, _PREPARE, "/tests", user=ROOT)
        return
    ignored = await to_daemon(ignored_files, folder / "tests")
    tests = await to_daemon(commands.packed, folder / "tests", ignored - {folder / "tests/test.sh"})
    await commands.copy(run, f"{commands.UNPACK_FOLDER} && {_PREPARE}", "/tests", tests, user=ROOT)


def _rewards(printed: bytes) -> dict[str, Any]:
    """Parse the output of `_READ_REWARD` as strictly as Harbor does. Raises _NoReward."""
    if not printed:
        raise _NoReward(f"The tests wrote neither reward.txt nor reward.json in {_LOGS}.")
    name, _, data = printed.partition(b"\n")
    is_json = name == b"reward.json"
    try:
        named = json.loads(data.decode()) if is_json else {"reward": float(data.decode())}
        is_valid = isinstance(named, dict) and named and all(map(math.isfinite, named.values()))
    except (ValueError, TypeError, OverflowError, RecursionError):
        is_valid = False
    if not is_valid:
        expected = "a JSON object of finite numbers" if is_json else "a finite number"
        raise _NoReward(f"The reward file contains {data[:80]!r}, which is not {expected}.")
    values = {key: float(value) for key, value in named.items()}
    return values if list(values) == ["reward"] else {"rewards": values}


def _reward_keys(keys: str | Sequence[str]) -> tuple[str, ...]:
    if not isinstance(keys, Sequence) or not all(isinstance(k, str) and k for k in as_list(keys)):
        raise ValueError(f"reward_key is a name in reward.json, or a list of names, not {keys!r}.")
    return tuple(as_list(keys))


@frozen
class Scoring:
    """Turns a verifier's named rewards into the one reward of a rollout.

    Attributes:
        keys: The names of which the first present one counts. Without any, that is "reward", or
            the only name.
        error_reward: The reward of a rollout whose verifier gives none.
    """

    keys: tuple[str, ...] = field(default=(), converter=_reward_keys)
    error_reward: float = field(default=0.0)

    @error_reward.validator
    def _check_error_reward(self, _: object, value: object) -> None:
        if not (isinstance(value, int | float) and math.isfinite(value)):
            raise ValueError(f"verifier_error_reward must be a finite number, not {value!r}.")

    @property
    def is_default(self) -> bool:
        return self == Scoring()

    def scored(self, verified: Mapping[str, Any]) -> dict[str, Any]:
        """Return the result of `verify` with its reward, or with the reason why it has none."""
        failed = {**verified, "reward": float(self.error_reward)}
        if ERROR_FIELD in verified:
            return failed
        rewards = verified.get("rewards") or {"reward": verified["reward"]}
        keys = self.keys or (tuple(rewards) if len(rewards) == 1 else ("reward",))
        if (reward := next((rewards[key] for key in keys if key in rewards), None)) is not None:
            if reward < self.error_reward:
                warn_once(
                    f"A verifier gave a reward below {self.error_reward:g}, so an agent gains by "
                    "breaking the tests. Set verifier_error_reward (--verifier-error-reward) to "
                    "the lowest reward."
                )
            return {**verified, "reward": reward}
        why = (
            f"The verifier's rewards are named {', '.join(sorted(rewards)):.200}, and not "
            f"{' or '.join(keys)}. Choose one with reward_key (--reward-key)."
        )
        warn_once(why)
        # Harbor's mean counts a missing name as 0. Without a chosen name, 0 would be a guess.
        return {**(failed if self.keys else verified), ERROR_FIELD: why}
