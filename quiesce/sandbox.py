"""Sandboxes for `quiesce.gym.ProgramServer`, and the interface for writing your own.

See docs/reference/sandboxes.md.
"""

from quiesce.participants.sandbox.by_exec import ExecSandbox, Provider
from quiesce.participants.sandbox.container import ContainerSandbox
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.gvisor import GvisorSandbox
from quiesce.participants.sandbox.nemo_gym import NemoGymProvider
from quiesce.participants.sandbox.overlay import OverlaySandbox
from quiesce.participants.sandbox.port import (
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
