"""Replies and sessions as bytes, and back."""

from __future__ import annotations

import io
import pickle
from collections.abc import Collection
from typing import Any


def dumps(value: Any, holder: object = None) -> bytes:
    """holder: the object that has the session. References to it stay references."""

    class Pickler(pickle.Pickler):
        # Unlike `persistent_id`, this is not called for every token id.
        def reducer_override(self, thing: Any) -> Any:
            return (_holder, ()) if thing is holder else NotImplemented

    Pickler(out := io.BytesIO(), protocol=5).dump(value)
    return out.getvalue()


def loads(data: bytes, holder: object = None) -> Any:
    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            # Snapshots have this name in them, wherever the function moves to.
            if (module, name) == ("quiesce.participants.local.pickles", "_holder"):
                return lambda: holder
            return super().find_class(module, name)

    return Unpickler(io.BytesIO(data)).load()


def _holder() -> None:
    """Stands for the holder in a pickle."""


def export(holder: Any, leave_out: Collection[str]) -> bytes:
    """Raises ValueError that names the attribute which cannot be pickled."""
    if hasattr(holder, "__setstate__"):
        state = holder.__getstate__()
        return dumps(_without(state, leave_out) if type(state) is dict else state, holder)
    parts = holder if isinstance(holder, dict) else holder.__getstate__() or {}
    if isinstance(parts, tuple):  # of a class with slots
        parts = {**(parts[0] or {}), **parts[1]}
    parts = _without(parts, leave_out)
    try:
        return dumps(parts, holder)
    except Exception as error:
        name = next((name for name, part in parts.items() if not _pickles(part, holder)), "")
        raise ValueError(f"{name!r} cannot be pickled ({error})") from error


def put_back(holder: Any, data: bytes, leave_out: Collection[str]) -> None:
    """What was left out stays as the holder has it."""
    state = loads(data, holder)
    if hasattr(holder, "__setstate__"):
        holder.__setstate__(state)
    elif isinstance(holder, dict):
        kept = {name: holder[name] for name in leave_out if name in holder}
        holder.clear()
        holder.update(kept | state)
    else:
        for name, value in state.items():
            object.__setattr__(holder, name, value)


def _without(parts: dict[Any, Any], names: Collection[str]) -> dict[Any, Any]:
    return {name: part for name, part in parts.items() if name not in names}


def _pickles(value: Any, holder: object) -> bool:
    try:
        dumps(value, holder)
    except Exception:  # noqa: BLE001  whatever its class raises
        return False
    return True
