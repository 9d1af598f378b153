"""Chooses a sandbox from an agent's `image` and `sandbox` arguments."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from quiesce.jobs.agents import Folder, is_folder
from quiesce.sandboxes.backends.overlay import OverlaySandbox
from quiesce.sandboxes.backends.port import CommandSandbox, Sandbox, saves_processes
from quiesce.sandboxes.program.command_line import filled
from quiesce.sandboxes.terminal.fallback import gvisor_or_container
from quiesce.sandboxes.terminal.images import SANDBOXES, task_sandbox
from quiesce.sandboxes.terminal.options import SandboxKind

SAVE_POINTS = "save_points"  # in a job's folder: the sandbox states that are retained for forks


def saves_memory(sandbox: Sandbox | SandboxKind | None) -> bool:
    """Return whether this argument of an agent gives save points with the sandbox's processes."""
    if sandbox is None or isinstance(sandbox, str):
        return sandbox == "gvisor"
    return saves_processes(sandbox)


def sandbox_for(
    image: Folder | None, kind: SandboxKind | None, read_only: Sequence[Path] = ()
) -> CommandSandbox:
    """Return the sandbox for an image, or for the images of Harbor tasks if it is None."""
    if platform.system() != "Linux":
        raise ValueError("Sandboxes need Linux. Run this job in a Linux virtual machine.")
    if image is None and kind == "gvisor":
        return gvisor_or_container(read_only=read_only)
    if image is None:
        return task_sandbox(kind or "container", read_only=read_only)
    make = OverlaySandbox if is_folder(image, kind) else SANDBOXES[kind or "container"]
    name = os.fspath(image)
    return make(partial(filled, name) if re.search(r"\{\w+\}", name) else name, read_only=read_only)
