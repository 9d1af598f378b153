"""Imports users' objects and optional packages, with errors that say how to fix a failure."""

from __future__ import annotations

import importlib
import importlib.util
import json
import re
import shlex
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any
from urllib.parse import unquote, urlsplit

from quiesce.util.parsing import nearest
from quiesce.util.secrets import redacted_url

_EXTRA_MARKER = re.compile(r"""extra == ["']([\w-]+)["']""")


def import_object(reference: str) -> Any:
    """Import and return the object named by `module:name` or `path/to/file.py:name`.

    The name may contain dots. The current folder is added to `sys.path`.

    Raises:
        ValueError: The argument is malformed, the import fails, or the name does not exist.
    """
    source, _, name = reference.rpartition(":")
    if not source or not name:
        raise ValueError(f"{reference!r} is not module:name or path/to/file.py:name")
    _add_to_sys_path(Path.cwd())
    if _is_path(source) and not (Path(source).is_file() and source.endswith(".py")):
        raise ValueError(f"{Path(source)} is not a Python file")
    try:
        found: Any = (
            _import_file(Path(source)) if _is_path(source) else importlib.import_module(source)
        )
    except (Exception, SystemExit) as error:  # noqa: BLE001  a module can raise anything
        raise ValueError(f"cannot import {source}: {_describe_import_error(error)}") from None
    for part in name.split("."):
        if not hasattr(found, part):
            meant = nearest(part, dir(found))
            hint = f"; did you mean {meant}?" if meant else ""
            raise ValueError(f"{source} has no {name}{hint}")
        found = getattr(found, part)
    return found


def _is_path(source: str) -> bool:
    """Return whether `source` is a file's path rather than a module's name."""
    return source.endswith(".py") or "/" in source


def _add_to_sys_path(folder: Path) -> None:
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))


def _import_file(path: Path) -> ModuleType:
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


def _describe_import_error(error: BaseException) -> str:
    """Return the error's type and message, with the module-level line that raised it."""
    frames = traceback.extract_tb(error.__traceback__)
    last = next((frame for frame in reversed(frames) if frame.name == "<module>"), None)
    where = "" if last is None else f" (at {last.filename}:{last.lineno})"
    return f"{type(error).__name__}: {error}{where}"


# -- install commands ------------------------------------------------------------------------------
# quiesce is not on a package index, so the command never requests it from one by name. It names the
# source that the installer recorded (PEP 610), or else the packages of the extra.


def missing_extra(what: str, extras: str, error: ModuleNotFoundError) -> ModuleNotFoundError:
    """Return an error that says which module the feature `what` lacks, and how to install it.

    `extras` names quiesce's optional dependency groups that provide it, such as "server".
    """
    message = f"{what} needs {error.name}: {install_command(extras)}"
    return ModuleNotFoundError(message, name=error.name)


def install_command(extras: str) -> str:
    """Return a shell command that installs `extras`, such as "testing,server", from any folder."""
    from importlib import metadata  # It is slow to import, and only errors need it.

    # A build leaves an egg-info in the checkout. It can come first, and it records no source.
    installed = list(metadata.distributions(name="quiesce"))
    if not installed:  # a checkout on PYTHONPATH
        return pip_install("-e", f"{Path(__file__).resolve().parents[2]}[{extras}]")
    recorded = next(
        filter(None, (distribution.read_text("direct_url.json") for distribution in installed)),
        "{}",
    )
    source = _reinstall_arguments(json.loads(recorded), extras)
    return pip_install(
        *(source or sorted(set(_extra_requirements(installed[0].requires or [], extras))))
    )


def pip_install(*arguments: str) -> str:
    """Return a shell command that installs into this environment, even if it is not activated."""
    if importlib.util.find_spec("pip") is None:  # uv creates environments without pip
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *arguments])
    return shlex.join([sys.executable, "-m", "pip", "install", *arguments])


def _reinstall_arguments(origin: dict[str, Any], extras: str) -> list[str]:
    """Return pip's arguments to install from the recorded source.

    The list is empty if that source cannot be reused, as when it is gone or its URL may hold a
    secret.
    """
    url = origin.get("url", "").replace(" ", "%20")  # pip records git+file URLs unquoted
    parts = urlsplit(url)
    path = Path(unquote(parts.path))
    anonymous = url.replace("://git@", "://")
    usable = path.exists() if parts.scheme == "file" else redacted_url(anonymous) == anonymous
    if not usable or "subdirectory" in origin:
        return []
    if vcs := origin.get("vcs_info"):
        url = re.sub("^file:///", "file://localhost/", url)  # pip before 24.1 needs a host
        return [f"quiesce[{extras}] @ {vcs['vcs']}+{url}@{vcs['commit_id']}"]
    if parts.scheme != "file":  # download links expire
        return []
    editable = ["-e"] if origin.get("dir_info", {}).get("editable") else []
    return [*editable, f"{path}[{extras}]"]


def _extra_requirements(requirements: list[str], extras: str) -> Iterator[str]:
    """Yield the requirements of these comma-separated extras, expanding nested extras."""
    for requirement in requirements:
        package, _, marker = map(str.strip, requirement.partition(";"))
        if (extra := _EXTRA_MARKER.search(marker)) and extra[1] in extras.split(","):
            if own := re.fullmatch(r"quiesce\[(.+)\]", package):
                yield from _extra_requirements(requirements, own[1])
            else:
                yield package
