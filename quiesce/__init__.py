"""Consistent snapshots of unfinished agentic rollouts, and their restore.

`Job` runs the rollouts of a training job, and needs the extra `server`. To assemble a job yourself,
or to write a participant, start from `Engine`, `Config`, `FolderStore` and `Participant`.

Parts that need an extra are in `quiesce.gym`, `quiesce.transfer_queue`, `quiesce.object_store`,
`quiesce.controller` and `quiesce.testing`. `quiesce.local` saves rollouts that need no servers.
Public submodules are imported on first use, so `import quiesce` is enough to reach them.
"""

import importlib
import sys
from typing import TYPE_CHECKING

if sys.platform == "win32":
    raise ImportError("quiesce does not run on Windows. Use it in WSL 2.")

from quiesce import _moved
from quiesce.fsm.ports.config import EngineConfig as Config
from quiesce.fsm.ports.importing import missing_extra
from quiesce.fsm.ports.outcome import (
    Aborted,
    AbortReason,
    Anchor,
    Cause,
    InvariantError,
    NotPaused,
    NotReleased,
    Paused,
    PauseFailed,
    QuiesceError,
    Refused,
    Restored,
    RestoreFailed,
    Saved,
    SaveOutcome,
    Skip,
    Skipped,
    SkipReason,
    SnapshotRejected,
    Unavailable,
    Unresolved,
    Unresponsive,
)
from quiesce.fsm.ports.participant import Attempt, Elsewhere, Participant, Pause, Restore
from quiesce.fsm.ports.store import SavedPart
from quiesce.fsm.ports.token import RestoreToken
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import JobError, Preempted, RolloutsFailed, SetupError

_moved.install()

__all__ = [
    "AbortReason",
    "Aborted",
    "ActivePause",
    "AgentOptions",
    "Anchor",
    "Archive",
    "AsyncBarrier",
    "Attempt",
    "BlockingEngine",
    "BlockingJob",
    "BlockingPause",
    "Cause",
    "CommandAgent",
    "CommandResult",
    "Config",
    "ConfigOptions",
    "Elsewhere",
    "Engine",
    "Estimate",
    "Fault",
    "FolderStore",
    "InvariantError",
    "Job",
    "JobError",
    "MemoryParticipant",
    "MemoryStore",
    "NotPaused",
    "NotReleased",
    "Participant",
    "Pause",
    "PauseFailed",
    "Paused",
    "PolicyOptions",
    "Preempted",
    "Preemption",
    "QuiesceError",
    "RayCluster",
    "Refused",
    "Restore",
    "RestoreFailed",
    "RestoreToken",
    "Restored",
    "Rollout",
    "RolloutsFailed",
    "Sampling",
    "SaveOutcome",
    "Saved",
    "SavedPart",
    "SessionDict",
    "SetupError",
    "Signal",
    "Skip",
    "SkipReason",
    "Skipped",
    "SnapshotRejected",
    "Terminal",
    "TerminalAgent",
    "TooManyFailures",
    "Tool",
    "Unavailable",
    "Unresolved",
    "Unresponsive",
    "VerifiersAgent",
    "call_id",
    "checkpointed",
    "ray_drain",
    "step",
]

# Imported on first use, because they are slow to import or need an extra.
_LAZY_MODULES = (
    "controller", "gym", "harbor", "local", "metrics", "object_store", "rollouts", "sandbox",
    "spans", "testing", "transfer_queue",
)  # fmt: skip
_CORE_NAMES = {  # a name, and the module that defines it
    "ActivePause": "quiesce.fsm.running.pause_steps",
    "Archive": "quiesce.jobs.lifecycle.archiving",
    "AsyncBarrier": "quiesce.participants.data_plane.barrier",
    "BlockingEngine": "quiesce._engine.blocking",
    "BlockingPause": "quiesce._engine.blocking",
    "Engine": "quiesce._engine.engine",
    "Estimate": "quiesce._engine.estimate",
    "Fault": "quiesce._testing.memory",
    "FolderStore": "quiesce.storage.folder.store",
    "MemoryParticipant": "quiesce._testing.memory",
    "MemoryStore": "quiesce.storage.memory.store",
    "Preemption": "quiesce._engine.preemption",
    "Signal": "quiesce._engine.preemption",
    "TooManyFailures": "quiesce._engine.failures",
    "checkpointed": "quiesce.participants.local.sessions",
    "ray_drain": "quiesce._engine.preemption",
}
_LAZY_NAMES = {
    **_CORE_NAMES,
    "AgentOptions": "quiesce.jobs.options",
    "BlockingJob": "quiesce.jobs.blocking",
    "CommandAgent": "quiesce.jobs.agents",
    "CommandResult": "quiesce._servers.terminal.client",
    "ConfigOptions": "quiesce.jobs.options",
    "Job": "quiesce.jobs.job",
    "PolicyOptions": "quiesce.jobs.options",
    "Rollout": "quiesce.jobs.results",
    "Sampling": "quiesce.storage.journal.sampling",
    "SessionDict": "quiesce.jobs.session_dict",
    "Terminal": "quiesce._servers.terminal.client",
    "TerminalAgent": "quiesce.jobs.agents",
    "Tool": "quiesce.jobs.tools",
    "VerifiersAgent": "quiesce.jobs.verifiers_agent",
    "call_id": "quiesce._replay.steps",
    "step": "quiesce._replay.steps",
}

# Type checkers see the imports and not `__getattr__`, so they still report a misspelled name.
if TYPE_CHECKING:
    from quiesce import controller as controller
    from quiesce import gym as gym
    from quiesce import harbor as harbor
    from quiesce import local as local
    from quiesce import metrics as metrics
    from quiesce import object_store as object_store
    from quiesce import rollouts as rollouts
    from quiesce import sandbox as sandbox
    from quiesce import spans as spans
    from quiesce import testing as testing
    from quiesce import transfer_queue as transfer_queue
    from quiesce._engine.blocking import BlockingEngine, BlockingPause
    from quiesce._engine.engine import Engine
    from quiesce._engine.estimate import Estimate
    from quiesce._engine.failures import TooManyFailures
    from quiesce._engine.preemption import Preemption, Signal, ray_drain
    from quiesce._replay.steps import call_id, step
    from quiesce._servers.terminal.client import CommandResult, Terminal
    from quiesce._testing.memory import Fault, MemoryParticipant
    from quiesce.fsm.running.pause_steps import ActivePause
    from quiesce.jobs.agents import CommandAgent, TerminalAgent
    from quiesce.jobs.blocking import BlockingJob
    from quiesce.jobs.job import Job
    from quiesce.jobs.lifecycle.archiving import Archive
    from quiesce.jobs.options import AgentOptions, ConfigOptions, PolicyOptions
    from quiesce.jobs.results import Rollout
    from quiesce.jobs.session_dict import SessionDict
    from quiesce.jobs.tools import Tool
    from quiesce.jobs.verifiers_agent import VerifiersAgent
    from quiesce.participants.data_plane.barrier import AsyncBarrier
    from quiesce.participants.local.sessions import checkpointed
    from quiesce.storage.folder.store import FolderStore
    from quiesce.storage.journal.sampling import Sampling
    from quiesce.storage.memory.store import MemoryStore
else:

    def __getattr__(name: str) -> object:
        if name in _LAZY_MODULES or name in _moved.MOVED:
            return importlib.import_module(f"{__name__}.{name}")
        if name in _LAZY_NAMES:
            try:
                return getattr(importlib.import_module(_LAZY_NAMES[name]), name)
            except ModuleNotFoundError as error:
                raise missing_extra(name, "server", error) from error
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        # `help` gets every listed name, which must work without an extra.
        return sorted({*globals(), *_CORE_NAMES})
