"""Reads a pickle as JSON data, without importing its classes or running any of its code.

Every class and function that the pickle names is replaced by a stand-in that only collects what it
is given. So a reader needs none of the trainer's packages, and need not trust the snapshot.
"""

from __future__ import annotations

import contextlib
import io
import math
import pickle
from typing import Any

MAX_DEPTH = 50
MAX_VALUES_PER_BYTE = 8  # shared references could otherwise multiply a small pickle without limit
_NUMPY_TYPES = {"i8": "q", "i4": "i", "u4": "I", "i2": "h", "f8": "d", "f4": "f", "b1": "?"}


class _StandIn:
    """Takes the place of an instance, or of a function's result."""

    name = ""
    arguments: tuple[Any, ...]
    state: Any = None
    items: list[Any]
    members: dict[Any, Any]

    def __new__(cls, *arguments: Any, **_: Any) -> _StandIn:
        stand_in = super().__new__(cls)
        stand_in.arguments, stand_in.items, stand_in.members = arguments, [], {}
        return stand_in

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def __setitem__(self, key: Any, value: Any) -> None:
        self.members[key] = value

    def append(self, item: Any) -> None:
        """Collect an item that the unpickler adds to a list-like object."""
        self.items.append(item)


class _Unpickler(pickle.Unpickler):
    """An unpickler that builds placeholders instead of instances."""

    def find_class(self, _module: str, name: str) -> Any:
        """Return a harmless placeholder class, so that unpickling imports and runs no code."""
        if name == "class_named":  # `pickling` refers to the classes of a script in this way.
            return lambda module, name, *_: self.find_class(module, name)
        return type("StandIn", (_StandIn,), {"name": name})


def json_of_pickle(data: bytes) -> Any:
    """Return the pickled value as JSON data, or None if the pickle is damaged.

    An object becomes a dict of its attributes. An exception, or an object without attributes,
    becomes {class name: arguments}.
    """
    try:
        return _Converter(MAX_VALUES_PER_BYTE * len(data)).json(_Unpickler(io.BytesIO(data)).load())
    except Exception:  # noqa: BLE001  a damaged pickle may raise anything
        return None


class _Converter:
    """Converts unpickled values and placeholders to JSON data of limited size."""

    def __init__(self, max_values: int) -> None:
        self._values_left, self._enclosing = max_values, list[int]()

    def json(self, value: Any) -> Any:
        """Convert a value, with "..." for a cycle and for what exceeds the limits."""
        self._values_left -= 1
        if value is None or isinstance(value, str | int):
            return value
        if isinstance(value, float):
            return value if math.isfinite(value) else str(value)
        if isinstance(value, bytes | bytearray):
            return f"[{len(value):,} bytes]"
        if (
            id(value) in self._enclosing
            or len(self._enclosing) > MAX_DEPTH
            or self._values_left < 0
        ):
            return "..."
        self._enclosing.append(id(value))
        converted = self._container(value)
        self._enclosing.pop()
        return converted

    def _container(self, value: Any) -> Any:
        """Convert a collection or an object's placeholder to JSON data; a class to its name."""
        if isinstance(value, _StandIn):
            return self.json(_contents(value))
        if isinstance(value, dict):
            return {str(self.json(key)): self.json(member) for key, member in value.items()}
        if isinstance(value, set | frozenset):
            return sorted(map(self.json, value), key=str)
        if isinstance(value, list | tuple):
            if all(type(item) is int for item in value):  # token ids, which are most of the data
                self._values_left -= len(value)
                return list(value)
            return list(map(self.json, value))
        return getattr(value, "name", "...")  # a class or a function


def _contents(stand_in: _StandIn) -> Any:
    """Return the data that best represents the object for which `stand_in` stands."""
    state, arguments = stand_in.state, stand_in.arguments
    if stand_in.name == "_frombuffer":  # a NumPy array
        with contextlib.suppress(LookupError, TypeError, ValueError, AttributeError):
            data, dtype, shape = arguments[:3]
            kind: Any = _NUMPY_TYPES[dtype.arguments[0]]
            return memoryview(bytes(memoryview(data))).cast(kind, shape).tolist()
    if isinstance(state, tuple) and state and all(isinstance(s, dict | None) for s in state):
        state = {name: value for part in state for name, value in (part or {}).items()}  # slots
    if isinstance(state, dict) and "__pydantic_fields_set__" in state:
        state = {**state["__dict__"], **(state.get("__pydantic_extra__") or {})}
    if (contents := stand_in.members or stand_in.items or state) and not arguments:
        return contents
    values = [*arguments, *([contents] if contents else [])]
    return {stand_in.name: values[0] if len(values) == 1 else values}
