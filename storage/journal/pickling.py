"""Pickles the users' values that JSON would change, for the job's other processes and later runs.

A worker gets the classes of the trainer's script by value, and each start of the job sends new
copies. So a pickle names such a class, and the reader looks for the one that its own code uses.
"""

from __future__ import annotations

import contextlib
import io
import pickle
import re
import sys
from functools import reduce
from pathlib import Path
from types import FunctionType, NoneType
from typing import Any

from quiesce.storage.journal.credentials import known_keys
from quiesce.storage.upgrade import moved

_SCRIPTS = ("__main__", "__mp_main__")  # A worker runs the script under the second name.
_SCALARS = frozenset({str, int, float, bool, NoneType})
# The name of a header that holds a key, after the length that a pickle gives it.
_KEY_HEADER = re.compile(rb"\x0dauthorization|\x09x-api-key|\x07api-key", re.IGNORECASE)


def dumps(value: Any, *, must_equal: bool = False, defines_classes: bool = False) -> bytes | None:
    """Return a pickle that was seen to load, or None if there is none.

    Args:
        must_equal: Accept only a pickle whose copy has the value's types and contents.
        defines_classes: Include the script's classes, for a reader that may not have them.
    """
    for rebuilds_errors in (False, True):
        with contextlib.suppress(Exception):  # Pickling runs user code.
            file = io.BytesIO()
            _Pickler(file, rebuilds_errors, defines_classes).dump(value)
            body = file.getvalue()
            copy = pickle.loads(body)
            if not must_equal or _is_same(value, copy, {}):
                return body
    return None


def may_have_key(body: bytes) -> bool:
    """Return whether a pickle may hold a key, as an HTTP client's response does in its request."""
    keys = (key.encode(errors="surrogateescape") for key in known_keys(only_sure=True))
    return bool(_KEY_HEADER.search(body)) or any(key in body for key in keys)


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, rebuilds_errors: bool, defines_classes: bool) -> None:
        super().__init__(file, protocol=5)
        self._rebuilds_errors = rebuilds_errors
        self._defines_classes = defines_classes

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type) and (value.__module__ in _SCRIPTS or "<" in value.__qualname__):
            return self._reduce_class(value)
        if self._defines_classes and type(value) is FunctionType and value.__module__ in _SCRIPTS:
            raise pickle.PicklingError("A worker cannot import a function of the script.")
        if self._rebuilds_errors and isinstance(value, BaseException):
            # The constructor of an exception often does not accept its `args`.
            state = {**vars(value), "args": value.args, "__cause__": value.__cause__}
            return new_exception, (type(value),), state
        torch = sys.modules.get("torch")
        if torch and type(value) is torch.Tensor and value._base is not None:
            return value.clone().__reduce_ex__(5)  # A row would bring its whole data set along.
        return NotImplemented

    def _reduce_class(self, kind: type) -> Any:
        path = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
        definition = b""
        if self._defines_classes:
            with contextlib.suppress(Exception):
                import cloudpickle

                definition = cloudpickle.dumps(kind)
        if may_have_key(definition):  # It has the globals that its methods use.
            definition = b""
        return class_named, (kind.__module__, kind.__qualname__, Path(path).stem, definition)


def new_exception(kind: type[BaseException]) -> BaseException:
    return kind.__new__(kind)


def class_named(module: str, name: str, file_stem: str, definition: bytes) -> Any:
    """Return this process's class of that name, or else the one that `definition` describes."""
    modules = _SCRIPTS if module in _SCRIPTS else (module,)
    copies = _classes_by_value()
    candidates = [_attribute(modules[0], name)]
    candidates += [
        kind for kind in copies[::-1] if kind.__qualname__ == name and kind.__module__ in modules
    ]
    # An agent that is given as "train:agent" imports the script under its file's name.
    candidates += [_attribute(other, name) for other in (*modules[1:], file_stem)]
    for kind in candidates:
        if isinstance(kind, type):
            return kind
    if not definition:
        raise pickle.UnpicklingError(f"This process does not have the class {module}.{name}.")
    return _DefinitionReader(definition, copies).load()


def _attribute(module: str, name: str) -> Any:
    return reduce(
        lambda at, part: getattr(at, part, None), name.split("."), sys.modules.get(module)
    )


def _classes_by_value() -> list[type]:
    """Return the classes that cloudpickle has sent or received, oldest first."""
    cloudpickle = sys.modules.get("cloudpickle.cloudpickle")
    return list(getattr(cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_CLASS", ()))


class _DefinitionReader(moved.Unpickler):
    """Loads a class. cloudpickle would give known classes new methods, with copies of globals."""

    def __init__(self, definition: bytes, known: list[type]) -> None:
        super().__init__(io.BytesIO(definition))
        self._known = known

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if module.startswith("cloudpickle") and name == "_class_setstate":
            return lambda kind, state: kind if kind in self._known else found(kind, state)
        return found


def _is_same(value: Any, copy: Any, copies: dict[int, tuple[Any, Any]]) -> bool:
    """Return whether a copy has the types and contents of a value.

    A class may leave anything out of its pickle, so an object of unknown contents differs.

    Args:
        copies: The parts that have been compared, by id, each with its copy.
    """
    if value is copy or type(value) is not type(copy):
        return value is copy
    if type(value) in _SCALARS:
        return bool(value == copy) or (type(value) is float and repr(value) == repr(copy))
    if id(value) in copies:
        return copies[id(value)][1] is copy
    copies[id(value)] = value, copy
    if not isinstance(value, dict | list | tuple | BaseException):
        with contextlib.suppress(Exception):  # Arrays have no truth value.
            if (value.equals(copy) if hasattr(value, "equals") else value == copy) is True:
                return True
    if (parts := _parts_of(value)) is None:
        return False
    pairs = zip(parts, _parts_of(copy) or (), strict=True)
    return all(_is_same(part, other, copies) for part, other in pairs)


def _parts_of(value: Any) -> list[Any] | None:
    """Return what a value consists of, or None if that is unknown."""
    if isinstance(value, BaseException):
        return [str(value), value.args, value.__cause__, *_items_of(vars(value))]
    if isinstance(value, dict):
        return _items_of(value)
    if isinstance(value, list | tuple):
        return list(value)
    if hasattr(value, "tolist"):  # arrays, which compare item by item
        return [str(getattr(value, "dtype", "")), value.tolist()]
    state = object.__getstate__(value)
    return None if state is None else [state]


def _items_of(mapping: dict[Any, Any]) -> list[Any]:
    return [part for item in mapping.items() for part in item]
