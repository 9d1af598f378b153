"""Sends the user's agents and tools to the processes that run them.

Objects travel by value with cloudpickle, as they do on Ray. Clients and many apps cannot be
pickled, so those that a module has under a name travel as that name.
"""

from __future__ import annotations

import ast
import functools
import importlib
import io
import pickle
import sys
import types
from collections.abc import Collection
from pathlib import Path
from typing import Any

import cloudpickle
from starlette.datastructures import State

MAIN = "__main__"
_DEFINITIONS = (types.FunctionType, type)
_Address = tuple[str, str]  # a module or the path of a script, and a name in it


def serialized(value: object, what: str, by_name: Collection[object] = ()) -> bytes:
    """Return bytes from which `pickle.loads` rebuilds the value in another process.

    Args:
        value: The object to send.
        what: Names the value in the error.
        by_name: Objects inside it that should be imported if they can be, even if they could be
            pickled. An app must be the same object that its handlers find in their module.

    Raises:
        ValueError: The value cannot be sent.
    """
    try:
        data = _dumps(value, by_name, script=None)
        pickle.loads(data)  # some objects fail only here
        return data
    except Exception as error:  # noqa: BLE001  pickling runs the user's code
        cause = error
    if script := _guarded_script():
        try:
            return _dumps(value, by_name, script)
        except Exception as error:  # noqa: BLE001
            cause = error
    raise ValueError(
        f"Cannot send {what} to a worker process ({type(cause).__name__}: {cause}). Create clients "
        "and connections inside the function that uses them, or at the top level of a module. If "
        f'that module is your script, start the job under `if __name__ == "{MAIN}":`.'
    ) from cause


def _dumps(value: object, by_name: Collection[object], script: str | None) -> bytes:
    buffer = io.BytesIO()
    _Pickler(buffer, by_name, script).dump(value)
    return buffer.getvalue()


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """With a `script`, what it defines travels by name too, and the receiver runs its top level."""

    def __init__(self, file: io.BytesIO, by_name: Collection[object], script: str | None) -> None:
        super().__init__(file)
        self._by_name, self._script = set(map(id, by_name)), script
        self._addresses = _top_level_objects(script)

    def reducer_override(self, value: Any) -> Any:
        if type(value) is State:  # every Starlette app has one, and it cannot unpickle itself
            return State, (value._state,)
        address = self._addresses.get(id(value))
        if address is None or isinstance(value, types.ModuleType):
            return super().reducer_override(value)
        if isinstance(value, _DEFINITIONS):
            named = address[0] == self._script and value.__module__ == MAIN
        else:
            # By value where possible, because the trainer may have changed it since the import.
            named = id(value) in self._by_name or not _is_picklable(value)
        if not named:
            return super().reducer_override(value)
        return _from_script if address[0] == self._script else _from_module, address


def _top_level_objects(script: str | None) -> dict[int, _Address]:
    sources = {
        name: module
        for name, module in list(sys.modules.items())
        if isinstance(module, types.ModuleType) and module is not sys.modules[MAIN]
    }
    modules = [(script, sys.modules[MAIN])] if script else []
    # Later entries win, and a module's own name is better than the script's import of it.
    return {
        id(value): (source, name)
        for source, module in (*modules, *sources.items())
        for name, value in list(object.__getattribute__(module, "__dict__").items())
    }


def _is_picklable(value: object) -> bool:
    try:
        pickle.loads(cloudpickle.dumps(value))
    except Exception:  # noqa: BLE001  pickling runs the user's code
        return False
    return True


def _guarded_script() -> str | None:
    """Return the path of the main script, if importing it would not start the job again."""
    path = getattr(sys.modules[MAIN], "__file__", None)
    try:
        statements = ast.parse(Path(path).read_bytes()).body if path else []
    except (OSError, SyntaxError, ValueError):
        return None
    conditions = (ast.unparse(one.test) for one in statements if isinstance(one, ast.If))
    return path if f"__name__ == '{MAIN}'" in conditions else None


def _from_module(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


def _from_script(path: str, name: str) -> Any:
    if name not in (names := _run_script(path)):
        raise ImportError(f"{path} defines {name} only when it is run. Move it to the top level.")
    return names[name]


@functools.cache
def _run_script(path: str) -> dict[str, Any]:
    # multiprocessing runs scripts under the same name.
    module = sys.modules["__mp_main__"] = types.ModuleType("__mp_main__")
    module.__file__ = path
    exec(compile(Path(path).read_bytes(), path, "exec"), vars(module))
    return vars(module)
