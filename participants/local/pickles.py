"""Replies and sessions as bytes, and back."""

from __future__ import annotations

import copyreg
import inspect
import io
import pickle
from collections.abc import Collection, Mapping
from logging import Logger
from types import NoneType
from typing import Any

from attrs import frozen

Named = Mapping[str, object]


def dumps(value: Any, outside: Named) -> bytes:
    """outside: objects that are not copied. References to them are saved by name."""
    names = {id(thing): name for name, thing in outside.items()}

    class Pickler(pickle.Pickler):
        # Unlike `persistent_id`, this is not called for every token id.
        def reducer_override(self, thing: Any) -> Any:
            if id(thing) in names:
                return _outside, (names[id(thing)],)
            kind: Any = type(thing)
            if kind.__reduce__ is BaseException.__reduce__ and inspect.isfunction(kind.__init__):
                # Its own way back calls the constructor, which may want other arguments.
                return copyreg.__newobj__, (kind, *thing.args), vars(thing)  # type: ignore[attr-defined]
            return NotImplemented

    Pickler(out := io.BytesIO(), protocol=5).dump(value)
    return out.getvalue()


def loads(data: bytes, outside: Named) -> Any:
    class Unpickler(pickle.Unpickler):
        def find_class(self, module: str, name: str) -> Any:
            # Snapshots have this name in them, wherever the function moves to.
            if (module, name) == ("quiesce.participants.local.pickles", "_outside"):
                return outside.__getitem__
            return super().find_class(module, name)

    return Unpickler(io.BytesIO(data)).load()


def _outside(name: str) -> None:
    """Stands for an object that is not in the pickle."""


@frozen
class Holder:
    """The object or dict that has a session. What is left out stays as the holder has it."""

    thing: Any
    leave_out: Collection[str]

    @property
    def kind(self) -> str:
        return type(self.thing).__qualname__

    def outside(self) -> Named:
        return {"": self.thing, **self._left_out()}

    def export(self) -> bytes:
        """Raises ValueError that names the attribute which cannot be pickled."""
        state, outside = self._state(), self.outside()
        try:
            return dumps(state, outside)
        except Exception as error:
            parts = state if isinstance(state, dict) else {}
            name = next((name for name in parts if not _pickles(parts[name], outside)), "its state")
            raise ValueError(f"{name!r} cannot be pickled ({error})") from error

    def put_back(self, data: bytes) -> None:
        thing, kept, state = self.thing, self._left_out(), loads(data, self.outside())
        if hasattr(thing, "__setstate__"):
            thing.__setstate__(state)
            state = {}
        elif isinstance(thing, dict):
            thing.clear()
            thing.update(state | kept)
            return
        else:
            for name in self._state().keys() - state.keys():
                object.__delattr__(thing, name)
        for name, value in (state | kept).items():
            object.__setattr__(thing, name, value)

    def mutable_parts(self) -> dict[int, str]:
        """By id. A class with a codec of its own knows what it shares."""
        kind: Any = type(self.thing)
        has_codec = kind.__getstate__ is not object.__getstate__
        return {
            id(part): name
            for name, part in ({} if has_codec else self._state()).items()
            if not _is_constant(part)
        }

    def _left_out(self) -> dict[str, Any]:
        thing = self.thing
        if isinstance(thing, dict):
            return {name: thing[name] for name in self.leave_out if name in thing}
        own = getattr(thing, "__dict__", {}).keys() | getattr(thing, "__slots__", ())
        return {name: getattr(thing, name) for name in own & set(self.leave_out)}

    def _state(self) -> Any:
        state = self.thing if isinstance(self.thing, dict) else self.thing.__getstate__()
        if not hasattr(self.thing, "__setstate__"):
            own, slots = state if isinstance(state, tuple) else (state, {})
            state = {**(own or {}), **slots}
        if type(state) is not dict:
            return state
        return {name: part for name, part in state.items() if name not in self.leave_out}


def _is_constant(value: Any) -> bool:
    """What is hashed by its value does not change, and the rest of these is pickled by name."""
    kind: Any = type(value)
    by_value = kind.__hash__ not in (None, object.__hash__)
    return by_value or isinstance(value, NoneType | type | Logger) or inspect.isroutine(value)


def _pickles(value: Any, outside: Named) -> bool:
    try:
        dumps(value, outside)
    except Exception:  # noqa: BLE001  whatever its class raises
        return False
    return True
