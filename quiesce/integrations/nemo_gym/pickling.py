"""Pickles a session's values to text and back, without copying the server that they refer to.

It also loads pickles of earlier releases, which refer to quiesce's classes by their old modules.
"""

from __future__ import annotations

import base64
import contextlib
import io
import pickle
from types import MethodType
from typing import Any

from quiesce.integrations.nemo_gym.inventory import attributes, items

# These were top-level packages. The rest of each module name is unchanged, or listed in `MOVED`.
TOPS = ("fsm", "participants", "storage")
MOVED = {
    "fsm.declared.config": "fsm.ports.config",
    "fsm.declared.outcome": "fsm.ports.outcome",
    "fsm.declared.participant": "fsm.ports.participant",
    "fsm.declared.storing": "fsm.ports.store",
    "fsm.declared.token": "fsm.ports.token",
    "participants.barrier": "participants.data_plane.barrier",
    "participants.conformance": "_testing.conformance",
    "participants.conformance.barrier": "_testing.conformance.barrier",
    "participants.conformance.data_plane": "_testing.conformance.data_plane",
    "participants.conformance.rl_state": "_testing.conformance.rl_state",
    "participants.conformance.servers": "_testing.conformance.servers",
    "participants.data_plane": "participants.data_plane.participant",
    "participants.gym.actor": "participants.gym.client.actor",
    "participants.gym.client": "participants.gym.client.client",
    "participants.gym.servers.agent": "_servers.agent.server",
    "participants.gym.servers.policy": "_servers.policy.server",
    "participants.gym.servers.resource": "_servers.resource.server",
    "participants.gym.servers.sessions": "_servers.resource.sessions",
    "participants.gym.servers.sink": "_servers.policy.sink",
    "participants.gym.servers.steps": "_replay.steps",
    "participants.gym.wire": "participants.gym.protocol.wire",
    "participants.loop_check.check": "_testing.loop_check.check",
    "participants.loop_check.replies": "storage.journal.model_apis.api",
    "participants.loop_check.report": "_testing.loop_check.report",
    "participants.memory": "_testing.memory",
    "participants.memory_data_plane": "participants.data_plane.memory",
    "participants.session_check": "_testing.session_check",
    "participants.transfer_queue.rows": "participants.transfer_queue.participant",
    "storage.bucket_store": "storage.bucket.store",
    "storage.memory": "storage.memory.store",
    "storage.store": "storage.folder.store",
}

MAX_STEPS = 16  # maximum depth of the path in an error message


class Unpickler(pickle.Unpickler):
    """An unpickler that finds moved classes in their current modules."""

    def find_class(self, module: str, name: str) -> Any:
        """Look up a pickled class, also if it was saved under a former module name of quiesce."""
        if module.partition(".")[0] in TOPS:
            with contextlib.suppress(ImportError, AttributeError):  # or it is the user's own module
                return super().find_class(f"quiesce.{MOVED.get(module, module)}", name)
        return super().find_class(module, name)


def pickled(values: dict[str, Any], server: Any) -> str:
    """Return a session's values, keyed by their dictionary's name, as a base64 pickle.

    Raises ValueError, which names the value that cannot be pickled.
    """
    try:
        return base64.b64encode(_dumps(values, [server])).decode()
    except Exception as error:
        named = {f"{name}[session_id]": value for name, value in values.items()}
        raise ValueError(
            f"`{_path_to_fault(named, [server])}` cannot be pickled ({error}). Leave it out in "
            "`__getstate__` and recreate it in `__setstate__`. Or give `checkpointed_nemo_server` "
            "the names of only the dictionaries that it should save as `sessions`, or pass "
            '`sessions="replay"` or a `codec`.'
        ) from error


def unpickled(text: str, server: Any) -> dict[str, Any]:
    """Load the result of `pickled`, pointing its references to the server at `server`."""
    values: dict[str, Any] = _Unpickler(base64.b64decode(text), server).load()
    return values


# Subclasses, because Python 3.13.0 refuses these hooks as attributes of an instance.
class _Pickler(pickle.Pickler):
    """A pickler that writes a placeholder instead of certain objects, such as the server."""

    def __init__(self, out: io.BytesIO, left_out: list[Any]) -> None:
        super().__init__(out, protocol=5)
        self._left_out = set(map(id, left_out))

    def persistent_id(self, value: Any) -> str | None:
        """Return a placeholder for an object that must not be copied, or else None."""
        return "server" if id(value) in self._left_out else None


class _Unpickler(Unpickler):
    """An unpickler that replaces the server's placeholder with the live server."""

    def __init__(self, data: bytes, server: Any) -> None:
        super().__init__(io.BytesIO(data))
        self._server = server

    def persistent_load(self, _: Any) -> Any:
        """Return the live server for the placeholder that was pickled in its place."""
        return self._server


def _dumps(value: Any, left_out: list[Any]) -> bytes:
    """Pickle the value, with a placeholder for each object in `left_out`."""
    out = io.BytesIO()
    _Pickler(out, left_out).dump(value)
    return out.getvalue()


def _path_to_fault(parts: dict[str, Any], passed: list[Any]) -> str:
    """Return the path to the innermost part that cannot be pickled.

    `passed` lists the enclosing objects, which are skipped because a part may refer back to them.
    """
    for step, part in parts.items():
        try:
            _dumps(part, passed)
        except Exception:  # noqa: BLE001  the part's class may raise anything
            inner = _parts(part) if len(passed) < MAX_STEPS else {}
            return step + _path_to_fault(inner, [*passed, part])
    return ""


def _parts(value: Any) -> dict[str, Any]:
    """Return a value's items or attributes, keyed by their accessor, such as `.name`."""
    if isinstance(value, dict | list | tuple):
        return {f"[{key!r}]": item for key, item in items(value)}
    if isinstance(value, MethodType):
        return {".__self__": value.__self__}
    return {f".{name}": part for name, part in attributes(value)}
