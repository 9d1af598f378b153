"""Loads pickles of earlier releases, which refer to quiesce's classes by their old modules."""

from __future__ import annotations

import contextlib
import pickle
from typing import Any

# These were top-level packages. The rest of each module name is unchanged, or listed in `MOVED`.
TOPS = ("fsm", "participants", "storage")
MOVED = {
    "fsm.declared.config": "fsm.ports.config",
    "fsm.declared.outcome": "fsm.ports.outcome",
    "fsm.declared.participant": "fsm.ports.participant",
    "fsm.declared.storing": "fsm.ports.store",
    "fsm.declared.token": "fsm.ports.token",
    "participants.barrier": "participants.data_plane.barrier",
    "participants.conformance": "participants.testing.conformance",
    "participants.conformance.barrier": "participants.testing.conformance.barrier",
    "participants.conformance.data_plane": "participants.testing.conformance.data_plane",
    "participants.conformance.rl_state": "participants.testing.conformance.rl_state",
    "participants.conformance.servers": "participants.testing.conformance.servers",
    "participants.data_plane": "participants.data_plane.participant",
    "participants.gym.actor": "participants.gym.client.actor",
    "participants.gym.client": "participants.gym.client.client",
    "participants.gym.servers.agent": "participants.gym.servers.agent.server",
    "participants.gym.servers.policy": "participants.gym.servers.policy.server",
    "participants.gym.servers.resource": "participants.gym.servers.resource.server",
    "participants.gym.servers.sessions": "participants.gym.servers.resource.sessions",
    "participants.gym.servers.sink": "participants.gym.servers.policy.sink",
    "participants.gym.servers.steps": "participants.replay.steps",
    "participants.gym.wire": "participants.gym.protocol.wire",
    "participants.loop_check.check": "participants.testing.loop_check.check",
    "participants.loop_check.replies": "participants.gym.servers.policy.formats.reply_format",
    "participants.loop_check.report": "participants.testing.loop_check.report",
    "participants.memory": "participants.testing.memory",
    "participants.memory_data_plane": "participants.data_plane.memory",
    "participants.session_check": "participants.testing.session_check",
    "participants.transfer_queue.rows": "participants.transfer_queue.participant",
    "storage.bucket_store": "storage.bucket.store",
    "storage.memory": "storage.memory.store",
    "storage.store": "storage.folder.store",
}


class Unpickler(pickle.Unpickler):
    """An unpickler that finds moved classes in their current modules."""

    def find_class(self, module: str, name: str) -> Any:
        if module.partition(".")[0] in TOPS:
            with contextlib.suppress(ImportError, AttributeError):  # or it is the user's own module
                return super().find_class(f"quiesce.{MOVED.get(module, module)}", name)
        return super().find_class(module, name)
