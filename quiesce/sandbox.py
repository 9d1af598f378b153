"""Sandboxes for `quiesce.gym.ProgramServer`, and the interface for writing your own.

See docs/reference/sandboxes.md.
"""

from quiesce.participants.sandbox.by_exec import ExecSandbox, Provider
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.nemo_gym import NemoGymProvider
from quiesce.participants.sandbox.overlay import OverlaySandbox
from quiesce.participants.sandbox.port import (
    Exit,
    IncompleteState,
    Launch,
    Program,
    Sandbox,
    SandboxError,
    State,
)

__all__ = [
    "Contents",
    "ExecSandbox",
    "Exit",
    "IncompleteState",
    "Launch",
    "NemoGymProvider",
    "OverlaySandbox",
    "Program",
    "Provider",
    "Sandbox",
    "SandboxError",
    "State",
]
