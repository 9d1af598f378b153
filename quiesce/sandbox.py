"""Sandboxes for `quiesce.gym.ProgramServer`, and the interface for writing your own.

See docs/reference/sandboxes.md.
"""

from quiesce.sandboxes.backends.by_exec import ExecSandbox, Provider
from quiesce.sandboxes.backends.container import ContainerSandbox
from quiesce.sandboxes.backends.gvisor import GvisorSandbox
from quiesce.sandboxes.backends.nemo_gym import NemoGymProvider
from quiesce.sandboxes.backends.overlay import OverlaySandbox
from quiesce.sandboxes.backends.port import (
    CommandSandbox,
    ExecRequest,
    ExecResult,
    Exit,
    IncompleteState,
    Launch,
    Program,
    Sandbox,
    SandboxDied,
    SandboxError,
    State,
    StateRejected,
)
from quiesce.storage.disk.contents import Contents

__all__ = [
    "CommandSandbox",
    "ContainerSandbox",
    "Contents",
    "ExecRequest",
    "ExecResult",
    "ExecSandbox",
    "Exit",
    "GvisorSandbox",
    "IncompleteState",
    "Launch",
    "NemoGymProvider",
    "OverlaySandbox",
    "Program",
    "Provider",
    "Sandbox",
    "SandboxDied",
    "SandboxError",
    "State",
    "StateRejected",
]
