"""Finds the files that together hold the tasks of a folder or a glob."""

from __future__ import annotations

import glob
import json
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from quiesce.batch.task_files.task import ReadError

_METADATA = frozenset({"dataset_info.json", "dataset_infos.json"})
# Shards differ in their numbers, and in the hashes or UUIDs that Hugging Face and Spark add.
_SERIAL = re.compile(r"(?<![a-z])[0-9a-f]{8}[0-9a-f-]{8,}|[0-9]+")
_NUMBERED = re.compile(r"([0-9]+)-of-([0-9]+)")
_SHOWN_NAMES = 8


def in_order(paths: Iterable[Path]) -> list[Path]:
    """Sort paths by name, with `part-2` before `part-10`, and without repeats."""

    def key(path: Path) -> tuple[str, Path]:
        return re.sub("[0-9]+", lambda number: number[0].zfill(32), str(path)), path

    return sorted(set(paths), key=key)


def matching(pattern: Path) -> list[Path]:
    """Return the files that a glob matches, or the path itself if it is no glob."""
    if os.path.lexists(pattern) or glob.escape(str(pattern)) == str(pattern):
        return [pattern]
    found = map(Path, glob.glob(str(pattern), recursive=True))
    if files := [path for path in found if path.is_file()]:
        return files
    raise ReadError("No file matches this pattern. Check its folder and its extension.")


def in_folder(folder: Path, suffixes: Collection[str], split: str | None) -> list[Path]:
    """Return the shards of the one data set in a folder, in order.

    Raises ReadError if the folder has no data set, several, or an incomplete one.
    """
    if (folder / "dataset_dict.json").is_file():
        splits = _listed(folder / "dataset_dict.json", "splits")
        if split not in splits and (split is not None or len(splits) != 1):
            raise ReadError(f"The data set has the splits {listing(splits)}. Choose with --split.")
        return in_folder(folder / (split or splits[0]), suffixes, None)
    if (folder / "state.json").is_file() and (folder / "dataset_info.json").is_file():
        if split is not None:
            raise ReadError("The data set was saved without splits. Leave out --split.")
        return [folder / name for name in _listed(folder / "state.json", "_data_files")]

    files = _data_files(folder, suffixes)
    if not files:
        raise ReadError(
            f"This is a folder with neither task files ({', '.join(suffixes)}) nor Harbor tasks. "
            "A Harbor task is a folder with task.toml, instruction.md and tests/test.sh."
        )
    data_sets = defaultdict[str, list[Path]](list)
    for path in files:
        name = path.relative_to(folder)
        data_sets[str(name.with_name(_SERIAL.sub("*", name.name)))].append(path)
    chosen = [name for name in data_sets if split is None or _has_word(name, split)]
    if len(chosen) != 1:
        raise ReadError(
            f"Cannot tell which files have the tasks: {listing(chosen or [*data_sets])}. Choose a "
            "word of their names with --split, or give a subfolder, a file or a glob."
        )
    shards = data_sets[chosen[0]]
    _check_complete(shards)
    return shards


def listing(names: Sequence[str]) -> str:
    """Join the first few names for a message."""
    more = len(names) - _SHOWN_NAMES
    return ", ".join(map(repr, names[:_SHOWN_NAMES])) + (f" and {more} more" if more > 0 else "")


def _listed(path: Path, key: str) -> list[str]:
    """Read the names of splits or files from an index that `save_to_disk` has written."""
    try:
        entries: list[Any] = json.loads(path.read_bytes())[key]
        return [str(entry["filename"] if isinstance(entry, dict) else entry) for entry in entries]
    except (ValueError, KeyError, TypeError) as error:
        raise ReadError(
            f"{path.name} is not as `save_to_disk` writes it ({error!r}). Save the data set again."
        ) from None


def _data_files(folder: Path, suffixes: Collection[str]) -> list[Path]:
    files = []
    for parent, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not _is_hidden(name)]
        for name in names:
            suffix = Path(name.lower().removesuffix(".gz")).suffix
            if suffix in suffixes and name not in _METADATA and not _is_hidden(name):
                files.append(Path(parent, name))
    return in_order(files)


def _is_hidden(name: str) -> bool:
    """Return whether the name is that of a tool's own file, such as Excel's lock file."""
    return name.startswith((".", "_", "~$"))


def _has_word(name: str, word: str) -> bool:
    return bool(re.search(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", name))


def _check_complete(shards: Sequence[Path]) -> None:
    """Raise ReadError if names such as `test-00001-of-00004` show that a shard is missing."""
    counts = {int(found[2]) for path in shards if (found := _NUMBERED.search(path.name))}
    if counts - {len(shards)}:
        raise ReadError(
            f"There are {len(shards)} shards, but their names say {max(counts - {len(shards)})}. "
            "Copy the data set again, or give a glob to play the files that are there."
        )
