"""Runs the reference solution of a Harbor task, as Harbor's oracle agent does."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from quiesce.sandboxes.backends.port import ExecRequest, ExecResult
from quiesce.sandboxes.terminal import commands
from quiesce.sandboxes.terminal.commands import ROOT, Exec
from quiesce.sandboxes.terminal.harbor_tasks import (
    FOLDER_FIELD,
    config_of,
    ignored_files,
    resolved,
)
from quiesce.util.daemons import to_daemon

_INSTALL = f'{commands.UNPACK_FOLDER} && chmod +x "$1/solve.sh"'
# A server that the solution leaves behind must be able to keep writing, so the output is a file.
_SOLVE = """(/solution/solve.sh) > /logs/agent/oracle.txt 2>&1
code=$?; tail -c 4000 /logs/agent/oracle.txt; exit $code"""


class _SolutionConfig(msgspec.Struct):
    env: dict[str, str] = {}


def has_solution(task: Mapping[str, Any]) -> bool:
    return Path(task[FOLDER_FIELD], "solution", "solve.sh").is_file()


async def run_solution(run: Exec, task: Mapping[str, Any]) -> ExecResult:
    """Run a task's solution within its time limit. The result has the end of its output.

    Raises:
        CopyFailed: The solution could not be copied into the sandbox.
        ValueError: The table [solution] is invalid, or needs a variable that is not set.
    """
    config = msgspec.convert(config_of(task).solution or {}, _SolutionConfig, strict=False)
    env = {"DEBIAN_FRONTEND": "noninteractive", **resolved(config.env)}
    folder = Path(task[FOLDER_FIELD], "solution")
    files = await to_daemon(lambda: commands.packed(folder, ignored_files(folder)))
    await commands.copy(run, _INSTALL, "/solution", files, user=ROOT)
    request = ExecRequest(
        commands.bash(_SOLVE), env=env, user=task.get("user"), timeout_s=task.get("timeout_s")
    )
    return await run(request)
