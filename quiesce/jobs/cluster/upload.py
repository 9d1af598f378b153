"""Chooses the files of the user's project that go to the nodes, and names the others."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

from quiesce.util.logs import logger

log = logger("quiesce.job")

MAX_BYTES = 100 * 2**20  # for all folders together; Ray holds the upload in the head's memory
MAX_FILES = 10_000  # for each folder
MAX_NAMES = 20
# quiesce is installed on the nodes, and no agent reads the others.
_NOT_NEEDED = {"quiesce", "__pycache__", "pyproject.toml", "uv.lock", "README.md", "LICENSE"}


def copy_project(sources: Iterable[Path], target: Path, root: Path) -> None:
    """Copy the modules and packages in `sources`, with their data, and warn of what stays behind.

    Data outside packages stays, because it may be checkpoints or keys. `root` is the job's folder.
    """
    root = root.resolve()
    entries = {entry.name: entry for source in sources for entry in sorted(source.glob("*"))}
    room_bytes = MAX_BYTES
    left_behind = []
    for entry in sorted(entries.values(), key=lambda entry: not _is_package(entry)):
        if entry.name in _NOT_NEEDED or (_is_ignored(entry, root) and entry.name != ".env"):
            continue
        if entry.suffix == ".py" and entry.is_file():
            files = [entry]
        elif _has_modules(entry) and (files := _all_files(entry, root, room_bytes)):
            room_bytes -= sum(file.stat().st_size for file in files)
        elif _is_package(entry):
            files = [file for file in entry.rglob("*.py") if file.is_file()]
            log.warning(
                "The package %s goes to the nodes without its data files, because they are too "
                "large, too many or unreadable. If your code reads them, its rewards may be wrong. "
                "Install the package on the nodes, and call ray.init() before you start the job.",
                entry.name,
            )
        else:
            left_behind.append(entry.name)
            continue
        for file in files:
            copy = target / file.relative_to(entry.parent)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
    if left_behind:
        more = len(left_behind) - MAX_NAMES
        log.warning(
            "The nodes get your modules and packages, but not %s%s. If an agent or a tool reads "
            "one of these, move it into a package, or call ray.init() with your own working_dir.",
            ", ".join(left_behind[:MAX_NAMES]),
            f" and {more} more" if more > 0 else "",
        )


def _is_package(folder: Path) -> bool:
    return os.path.isfile(folder / "__init__.py")


def _has_modules(folder: Path) -> bool:
    """Return whether code can be imported from the folder, which needs no `__init__.py`."""
    return folder.name.isidentifier() and (any(folder.glob("*.py")) or any(folder.glob("*/*.py")))


def _is_ignored(path: Path, root: Path) -> bool:
    if path.name.startswith(".") or path.name == "__pycache__":
        return True
    return os.path.isdir(path) and (path.resolve() == root or os.path.exists(path / "pyvenv.cfg"))


def _all_files(folder: Path, root: Path, room_bytes: int) -> list[Path]:
    """Return all files in a folder, or none if they cannot all be sent."""
    files: list[Path] = []
    try:
        for file in _walk(folder, root):
            room_bytes -= file.stat().st_size
            if room_bytes < 0 or len(files) == MAX_FILES or not os.access(file, os.R_OK):
                return []
            files.append(file)
    except OSError:
        return []
    return files


def _walk(folder: Path, root: Path) -> Iterator[Path]:
    for path in folder.iterdir():
        if _is_ignored(path, root):
            continue
        if path.is_file():
            yield path
        elif path.is_dir() and not folder.resolve().is_relative_to(path.resolve()):
            yield from _walk(path, root)
