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

from quiesce.fsm.ports.config import EngineConfig as Config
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
from quiesce.util.errors import QuiesceError
from quiesce.util.importing import missing_extra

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
    "elapsed",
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
    "BlockingEngine": "quiesce.engine.blocking",
    "BlockingPause": "quiesce.engine.blocking",
    "Engine": "quiesce.engine.engine",
    "Estimate": "quiesce.engine.estimate",
    "Fault": "quiesce.checks.memory",
    "FolderStore": "quiesce.storage.folder.store",
    "MemoryParticipant": "quiesce.checks.memory",
    "MemoryStore": "quiesce.storage.memory.store",
    "Preemption": "quiesce.engine.preemption",
    "Signal": "quiesce.engine.preemption",
    "TooManyFailures": "quiesce.engine.failures",
    "checkpointed": "quiesce.participants.local.sessions",
    "ray_drain": "quiesce.engine.preemption",
}
_LAZY_NAMES = {
    **_CORE_NAMES,
    "AgentOptions": "quiesce.jobs.options",
    "BlockingJob": "quiesce.jobs.blocking",
    "CommandAgent": "quiesce.jobs.agents",
    "CommandResult": "quiesce.sandboxes.terminal.client",
    "ConfigOptions": "quiesce.jobs.options",
    "Job": "quiesce.jobs.job",
    "PolicyOptions": "quiesce.jobs.options",
    "Rollout": "quiesce.jobs.results",
    "Sampling": "quiesce.models.sampling",
    "SessionDict": "quiesce.jobs.session_dict",
    "Terminal": "quiesce.sandboxes.terminal.client",
    "TerminalAgent": "quiesce.jobs.agents",
    "Tool": "quiesce.jobs.tools",
    "VerifiersAgent": "quiesce.integrations.verifiers",
    "call_id": "quiesce.replay.steps",
    "elapsed": "quiesce.replay.steps",
    "step": "quiesce.replay.steps",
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
    from quiesce.checks.memory import Fault, MemoryParticipant
    from quiesce.engine.blocking import BlockingEngine, BlockingPause
    from quiesce.engine.engine import Engine
    from quiesce.engine.estimate import Estimate
    from quiesce.engine.failures import TooManyFailures
    from quiesce.engine.preemption import Preemption, Signal, ray_drain
    from quiesce.fsm.running.pause_steps import ActivePause
    from quiesce.integrations.verifiers import VerifiersAgent
    from quiesce.jobs.agents import CommandAgent, TerminalAgent
    from quiesce.jobs.blocking import BlockingJob
    from quiesce.jobs.job import Job
    from quiesce.jobs.lifecycle.archiving import Archive
    from quiesce.jobs.options import AgentOptions, ConfigOptions, PolicyOptions
    from quiesce.jobs.results import Rollout
    from quiesce.jobs.session_dict import SessionDict
    from quiesce.jobs.tools import Tool
    from quiesce.models.sampling import Sampling
    from quiesce.participants.data_plane.barrier import AsyncBarrier
    from quiesce.participants.local.sessions import checkpointed
    from quiesce.replay.steps import call_id, elapsed, step
    from quiesce.sandboxes.terminal.client import CommandResult, Terminal
    from quiesce.storage.folder.store import FolderStore
    from quiesce.storage.memory.store import MemoryStore
else:

    def __getattr__(name: str) -> object:
        if name in _LAZY_MODULES:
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
