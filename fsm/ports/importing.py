"""Imports the object that an argument such as `module:name` names."""

from __future__ import annotations

import importlib
import importlib.util
import sys
import traceback
from pathlib import Path
from types import ModuleType
from typing import Any

from quiesce.fsm.ports.parsing import nearest


def imported(given: str) -> Any:
    """Import and return the object named by `module:name` or `path/to/file.py:name`.

    The name may contain dots. The current folder is added to `sys.path`.

    Raises:
        ValueError: The argument is malformed, the import fails, or the name does not exist.
    """
    source, _, name = given.rpartition(":")
    if not source or not name:
        raise ValueError(f"{given!r} is not module:name or path/to/file.py:name")
    _add_to_sys_path(Path.cwd())
    if _is_path(source) and not (Path(source).is_file() and source.endswith(".py")):
        raise ValueError(f"{Path(source)} is not a Python file")
    try:
        found: Any = _file(Path(source)) if _is_path(source) else importlib.import_module(source)
    except (Exception, SystemExit) as error:  # noqa: BLE001  a module can raise anything
        raise ValueError(f"cannot import {source}: {_explained(error)}") from None
    for part in name.split("."):
        if not hasattr(found, part):
            meant = nearest(part, dir(found))
            hint = f"; did you mean {meant}?" if meant else ""
            raise ValueError(f"{source} has no {name}{hint}")
        found = getattr(found, part)
    return found


def _is_path(source: str) -> bool:
    return source.endswith(".py") or "/" in source


def _add_to_sys_path(folder: Path) -> None:
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))


def _file(path: Path) -> ModuleType:
    """Import a file under the module name that a normal import would give it.

    The name matters because a journal identifies recorded steps by their module's name.
    """
    path = path.resolve()
    top, names = path.parent, [] if path.stem == "__init__" else [path.stem]
    while (top / "__init__.py").is_file():
        top, names = top.parent, [top.name, *names]
    _add_to_sys_path(top)
    name = ".".join(names)
    if len(names) > 1 or path.stem == "__init__":
        return importlib.import_module(name)
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules.setdefault(name, module)
    spec.loader.exec_module(module)
    return module


def _explained(error: BaseException) -> str:
    """Return the error's type and message, with the module-level line that raised it."""
    frames = traceback.extract_tb(error.__traceback__)
    last = next((frame for frame in reversed(frames) if frame.name == "<module>"), None)
    where = "" if last is None else f" (at {last.filename}:{last.lineno})"
    return f"{type(error).__name__}: {error}{where}"
