"""quiesce: consistent snapshots of unfinished agentic rollouts, and their restore.

The one import for people who embed the engine or write a participant:

>>> from quiesce import Config, Engine, FolderStore, Participant

Parts that need an extra are in `quiesce.gym`, `quiesce.transfer_queue`, `quiesce.object_store`,
`quiesce.controller` and `quiesce.testing`. `quiesce.local` saves rollouts that need no servers.
"""

from quiesce.blocking import BlockingEngine, BlockingPause
from quiesce.engine import Engine
from quiesce.estimate import Estimate
from quiesce.failures import TooManyFailures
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
)
from quiesce.fsm.ports.participant import Attempt, Elsewhere, Participant, Pause, Restore
from quiesce.fsm.ports.store import SavedPart
from quiesce.fsm.ports.token import RestoreToken
from quiesce.fsm.running.pause_steps import ActivePause
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.testing.memory import Fault, MemoryParticipant
from quiesce.preemption import Preemption, Signal, ray_drain
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.memory.store import MemoryStore

__all__ = [
    "AbortReason",
    "Aborted",
    "ActivePause",
    "Anchor",
    "AsyncBarrier",
    "Attempt",
    "BlockingEngine",
    "BlockingPause",
    "Cause",
    "Config",
    "Elsewhere",
    "Engine",
    "Estimate",
    "Fault",
    "FolderStore",
    "InvariantError",
    "MemoryParticipant",
    "MemoryStore",
    "NotPaused",
    "NotReleased",
    "Participant",
    "Pause",
    "PauseFailed",
    "Paused",
    "Preemption",
    "QuiesceError",
    "Refused",
    "Restore",
    "RestoreFailed",
    "RestoreToken",
    "Restored",
    "SaveOutcome",
    "Saved",
    "SavedPart",
    "Signal",
    "Skip",
    "SkipReason",
    "Skipped",
    "SnapshotRejected",
    "TooManyFailures",
    "Unavailable",
    "Unresolved",
    "ray_drain",
]
