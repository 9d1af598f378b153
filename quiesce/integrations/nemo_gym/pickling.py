"""Pickles a session's values to text and back, without copying the server that they refer to."""

from __future__ import annotations

import base64
import io
import pickle
from types import MethodType
from typing import Any

from quiesce.integrations.nemo_gym.inventory import attributes, items
from quiesce.storage.upgrade import moved

MAX_STEPS = 16  # maximum depth of the path in an error message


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


class _Unpickler(moved.SessionUnpickler):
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
