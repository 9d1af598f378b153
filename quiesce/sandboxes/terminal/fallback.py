"""Moves a Harbor task from gVisor to a container if gVisor would fail its right solutions."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any

from quiesce.sandboxes.backends.failures import warn_once
from quiesce.sandboxes.backends.port import CommandSandbox
from quiesce.sandboxes.terminal.harbor_tasks import (
    FOLDER_FIELD,
    SEPARATE_FIELD,
    VERIFIER_FIELD,
    environment_of,
    project_of,
)
from quiesce.sandboxes.terminal.images import task_sandbox

SANDBOX_FIELD = "sandbox"  # the field of a task in which a check names the sandbox that it needs
SCRIPT_BYTES = 1 << 18  # how much of each file is searched

_UNCHECKED = (
    "Some tasks have not been checked on gVisor, where a missing feature of Linux can give a right "
    "solution the reward 0. Check them with `quiesce run --check-tasks --sandbox gvisor`, or with "
    "quiesce.harbor.checked_tasks."
)
_PROMPT = re.compile(
    rb"/dev/tty\b|\bsshpass\b|\bspawn[ (\"']+(ssh|scp|sftp|git|su|sudo|passwd)\b|\bgetpass\("
)
_SUDO = re.compile(rb"\bsudo(ers)?\b")
_USER = re.compile(rb"^[ \t]*USER[ \t]+([^\s:]+)", re.MULTILINE | re.IGNORECASE)


def gvisor_or_container(**options: Any) -> CommandSandbox:
    """Return the gVisor sandbox of Harbor tasks, for which `sandbox_of` may choose a container."""
    container = cache(partial(task_sandbox, "container", **options))
    gaps: dict[tuple[str, str], str | None] = {}

    def substitute(task: Mapping[str, Any]) -> CommandSandbox | None:
        if SANDBOX_FIELD in task or FOLDER_FIELD not in task:
            return container() if task.get(SANDBOX_FIELD) == "container" else None
        if (key := (task[FOLDER_FIELD], task.get("digest", ""))) not in gaps:
            gap = gaps[key] = known_gap(task)
            warn_once(f"{key[0]} uses a container instead of gVisor. {gap}" if gap else _UNCHECKED)
        return container() if gaps[key] else None

    return task_sandbox("gvisor", substitute=substitute, **options)


def sudo_gap(task: Mapping[str, Any]) -> str | None:
    """Say why gVisor does not fit, if the task's agent is an ordinary user who is offered sudo."""
    folder = Path(task[FOLDER_FIELD])
    dockerfile = folder / "environment" / "Dockerfile"
    users = [b"root", *_USER.findall(_text(dockerfile))]
    user = task.get("user") or users[-1].decode(errors="replace")
    files = [dockerfile, folder / "instruction.md", *folder.glob("solution/**/*")]
    if user.partition(":")[0] not in ("root", "0") and _mentions(_SUDO, files):
        return f"Its user {user} may need sudo, which does not work on gVisor."
    return None


def known_gap(task: Mapping[str, Any]) -> str | None:
    """Say why gVisor does not fit, if the task's files show a need for a feature that it lacks."""
    verifiers = [{**task, VERIFIER_FIELD: True}] if SEPARATE_FIELD in task else []
    for part in (task, *verifiers):
        with contextlib.suppress(ValueError):  # The sandbox's start reports it.
            if gap := project_of(*environment_of(part)).main.gvisor_gap:
                return gap
    folder = Path(task[FOLDER_FIELD])
    if path := _mentions(_PROMPT, [*folder.glob("tests/**/*"), *folder.glob("solution/**/*")]):
        name = path.relative_to(folder)
        return f"Its {name} seems to answer a prompt on /dev/tty, which gVisor cannot open."
    return sudo_gap(task)


def _mentions(pattern: re.Pattern[bytes], paths: Iterable[Path]) -> Path | None:
    return next((path for path in sorted(paths) if pattern.search(_text(path))), None)


def _text(path: Path) -> bytes:
    """Return the beginning of a text file, and nothing for any other path."""
    if not path.is_file():
        return b""
    with path.open("rb") as file:
        text = file.read(SCRIPT_BYTES)
    return b"" if b"\0" in text else text
