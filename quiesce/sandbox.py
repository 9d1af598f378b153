"""Sandboxes for `quiesce.gym.ProgramServer`, and the interface for writing your own.

See docs/reference/sandboxes.md.
"""

from quiesce._sandbox.by_exec import ExecSandbox, Provider
from quiesce._sandbox.container import ContainerSandbox
from quiesce._sandbox.contents import Contents
from quiesce._sandbox.gvisor import GvisorSandbox
from quiesce._sandbox.nemo_gym import NemoGymProvider
from quiesce._sandbox.overlay import OverlaySandbox
from quiesce._sandbox.port import (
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
