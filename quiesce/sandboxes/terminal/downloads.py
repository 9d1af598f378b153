"""Withholds the reward of a rollout whose tests failed because they could not download something.

An agent can break its own network, and can make the tests print anything. So their output only
raises a suspicion. A control decides: the same tests in a new sandbox that the agent has never
touched, after the task's solution if it has one. It contacts only the hosts that those two do.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from attrs import frozen

from quiesce.sandboxes.backends.failures import UnusableImage, start_sandbox, stop_sandbox
from quiesce.sandboxes.backends.port import CommandSandbox, Launch, SandboxError
from quiesce.sandboxes.terminal.commands import CopyFailed
from quiesce.sandboxes.terminal.harbor_tasks import FOLDER_FIELD
from quiesce.sandboxes.terminal.solutions import has_solution, run_solution
from quiesce.storage.disk.contents import Contents
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")

LAST_LINES = 5  # A script that stops at a failed download has printed it within so many lines.

# The words of curl, wget, apt, pip, uv, npm, git, Go, conda, requests and the C library.
_FAILED_DOWNLOAD = re.compile(
    r"curl: \((5|6|7|28|35|56|60)\)|requested URL returned error: (40[37]|429|5\d\d)"
    r"|[Cc]ould not resolve|unable to resolve host|Temporary failure (resolving|in name resolution)"
    r"|Name or service not known|Network is unreachable|No route to host|Failed to fetch"
    r"|Failed to (download|connect to)|connection broken by|Max retries exceeded with url"
    r"|error sending request for url|EAI_AGAIN|ENOTFOUND|dial tcp|CondaHTTPError"
)
_LOOPBACK = re.compile(r"\blocalhost\b|\b127\.\d+\.\d+\.\d+|\b0\.0\.0\.0\b|::1\b")
_MISSING = re.compile(
    r"^\S+\.sh: (?:line )?\d+: (\S+): (?:command )?not found|No module named '?(\w+)"
    r"|Failed to spawn: `(\S+)`",
    re.MULTILINE,
)
_TEST_RESULTS = re.compile(r"\b\d+ (passed|failed)\b.{0,80} in [\d.]+ ?s|^Ran \d+ tests? in ", re.M)


class DownloadFailed(UnusableImage):
    """A task's tests cannot download what they need, whatever the agent does."""


@frozen
class VerifierRun:
    """How a task's tests ended. `result` has their `reward`, or their named `rewards`."""

    result: Mapping[str, Any]
    output: str
    error: str | None = None  # why they gave no reward


def failed_download(tests: VerifierRun, task: Mapping[str, Any]) -> str | None:
    """Return the line about a failed download that seems to have cost the reward, if there is one.

    Tests may try a download that they do not need, or call a server that the agent was to start. So
    a download counts only if a tool is missing, or if a test or the whole script has failed at it.
    """
    rewards = tests.result.get("rewards", tests.result)
    if (rewards["reward"] if "reward" in rewards else max(rewards.values())) > 0:
        return None
    lines = tests.output.splitlines()
    if _lacks_tool(tests.output, task.get("instruction", "")):
        suspects = lines
    elif has_solution(task):  # Only a solution shows whether the agent was to set up that host.
        suspects = [line for line in lines if line.startswith("E ")]  # pytest's errors
        if tests.error is not None:
            suspects += [line for line in lines[-LAST_LINES:] if not line.startswith("W:")]
        suspects = [line for line in suspects if not _LOOPBACK.search(line)]
    else:
        return None
    return next((line.strip() for line in suspects if _FAILED_DOWNLOAD.search(line)), None)


def _lacks_tool(output: str, instruction: str) -> bool:
    """Return whether no test ran, for want of something that the agent was not told to provide."""
    missing = {"".join(groups) for groups in _MISSING.findall(output)}
    return not _TEST_RESULTS.search(output) and any(
        not re.search(rf"\b{re.escape(name)}\b", instruction, re.IGNORECASE) for name in missing
    )


async def check_downloads(
    tests: VerifierRun,
    sandbox: CommandSandbox,
    task: Mapping[str, Any],
    env: Mapping[str, str],
    run_tests: Callable[[str], Awaitable[VerifierRun]],
) -> None:
    """Raise DownloadFailed if the tests have failed at a download, and do so without the agent too.

    Args:
        env: The variables of the agent's sandbox.
        run_tests: Runs the tests on the sandbox with this name.
    """
    if (line := failed_download(tests, task)) is None:
        return
    launch = Launch(name=f"control-{secrets.token_hex(6)}", task=task, env=env)
    try:
        await start_sandbox(sandbox, launch, None, Contents())
        if has_solution(task):
            await run_solution(partial(sandbox.exec, launch.name), task)
        confirmed = failed_download(await run_tests(launch.name), task)
        why = "A new sandbox had no such failure, so the agent may have caused it."
    except (SandboxError, CopyFailed, ValueError) as error:
        confirmed = None
        why = f"The tests could not be repeated in a new sandbox. {error}"
    finally:
        await stop_sandbox(sandbox, launch.name)
    if confirmed:
        raise DownloadFailed(
            "The tests cannot download what they need, even in a new sandbox, so there is no "
            "reward. Check the task's network_mode, and the host's network and proxy variables. "
            f"The tests printed: {confirmed:.300}"
        )
    log.warning(
        "The tests of %s failed after printing %.300r. Their reward counts. %s",
        task[FOLDER_FIELD],
        line,
        why,
    )
