"""Finds the files that together hold the tasks of a folder or a glob."""

from __future__ import annotations

import contextlib
import glob
import json
import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby, islice, takewhile
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from quiesce.run.task_files.task import ReadError, Task
from quiesce.run.task_files.text import plain_name
from quiesce.run.task_files.versions import describe_overlap

_METADATA = frozenset({"dataset_info.json", "dataset_infos.json"})
# Shards differ in their numbers, and in the hashes or UUIDs that Hugging Face and Spark add.
_SERIAL = re.compile(r"(?<![a-z])[0-9a-f]{8}[0-9a-f-]{8,}|[0-9]+")
_NUMBERED = re.compile(r"([0-9]+)-of-([0-9]+)")
_BEFORE_SHARD = re.compile(r"(?i)(part|partition|shard|chunk|batch|rank|worker|[0-9]-of)[-_. ]?$")
_BEFORE_VERSION = re.compile(r"(?i)(?<![a-z])(v|ver|version|rev|revision|release)[-_. ]?$")
_SPLIT_OR_SHARD = re.compile(
    r"(?i)(?<![a-z])(train(ing)?|test|dev|val(id|idation)?|eval(uation)?)$"
    r"|(?<![a-z])(part|shard|chunk).?[0-9]|[0-9]-of-[0-9]"
)
_PARTITION = re.compile(r"([^=/]+)=([^=/]*)")
# The names that Spark, pyarrow, Dask, DuckDB, Polars and Hive give to the files of a partition.
_PARTITION_FILE = re.compile(r"part[-.][0-9]|data_[0-9]|[0-9a-f]{32}|[0-9_]+(\.|$)")
_NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
_FORMS: dict[type, re.Pattern[str]] = {
    int: re.compile(r"0|-?[1-9][0-9]*"),
    float: re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?(e[-+]?[0-9]+)?"),
    bool: re.compile(r"(?i)true|false"),
}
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
    """Return the files of the one data set in a folder, in order.

    Raises ReadError if their names show that the folder has no data set, several, or an incomplete
    one. `check_one_data_set` looks at their contents.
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
    _check_no_stale_files(folder)
    names = {path: path.relative_to(folder) for path in files}
    if split is not None:
        files = [path for path in files if _has_word(_pattern_of(names[path]), split)] or [
            path for path in files if _has_word(str(names[path]), split)
        ]
    patterns = _patterns(folder, files or names)
    if len(patterns) != 1 or not files:
        if not may_be_single_tasks(files):
            raise _unclear_files(patterns)
        # Several folders with several files each are usually splits.
        if 1 < len(parents := {names[path].parent for path in files}) < len(files):
            raise _unclear_files([str(parent / "*.json") for parent in in_order(parents)])
    for _, shards in groupby(files, lambda path: path.parent):
        _check_complete(list(shards))
    return files


def may_be_single_tasks(files: Sequence[Path]) -> bool:
    """Return whether these are several JSON files that are not named like splits or shards."""
    plain = [*map(plain_name, files)]
    if len(files) < 2 or any(path.suffix.lower() != ".json" for path in plain):
        return False
    names = {path.stem for path in plain}
    if len(names) == 1:
        names = {path.parent.name for path in plain}
    return not all(map(_SPLIT_OR_SHARD.search, names))


def check_one_data_set(
    folder: Path, files: Sequence[Path], read: Callable[[Path], Iterator[Task]]
) -> None:
    """Raise ReadError unless a folder's files are shards, or have one task of one kind each."""
    if may_be_single_tasks(files) and len(patterns := _patterns(folder, files)) > 1:
        keys = {}
        for path in files:
            if len(tasks := [*islice(read(path), 2)]) != 1:
                raise _unclear_files(patterns)
            keys[str(path.relative_to(folder))] = tuple(tasks[0].fields)
        _check_alike(keys)
        return
    if evidence := _evidence_of_versions(files, read):
        pattern = os.path.join(glob.escape(str(folder)), _pattern_of(files[0].relative_to(folder)))
        raise ReadError(
            f"The files seem to be versions and not shards, because {evidence}. "
            f"Give one file or, to play them all, the glob {shlex.quote(pattern)}."
        )


def _patterns(folder: Path, files: Iterable[Path]) -> list[str]:
    return [*dict.fromkeys(_pattern_of(path.relative_to(folder)) for path in files)]


def _unclear_files(patterns: Sequence[str]) -> ReadError:
    return ReadError(
        f"Cannot tell which files have the tasks: {listing(patterns)}. Choose a "
        "word of their names with --split, or give a subfolder, a file or a glob."
    )


def _check_alike(keys: Mapping[str, Collection[str]]) -> None:
    """Raise ReadError if a file may be no task, because it has too few of the usual `keys`."""
    counts = Counter(key for found in keys.values() for key in found)
    usual = {key for key, count in counts.items() if 2 * count > len(keys)}
    odd = [name for name, found in keys.items() if 2 * len(usual.intersection(found)) <= len(usual)]
    if odd:
        raise ReadError(
            f"Each file seems to be one task, but the others' keys are missing in {listing(odd)}. "
            "Move away what is no task, or give a glob that matches the tasks."
        )


def partition_fields(given: Path, files: Sequence[Path]) -> list[dict[str, Any]]:
    """Return, for each file, the fields that its folders such as `topic=sums` stand for.

    Above the `given` folder, or above a file that a person has named, such a name is more likely
    that of an experiment.
    """
    fixed = (
        given if given.exists() else Path(*takewhile(lambda p: glob.escape(p) == p, given.parts))
    )
    root = Path(os.path.commonpath([os.path.abspath(path) for path in (fixed, *files)]))
    found: list[dict[str, Any]] = []
    for path in files:
        folders = Path(os.path.abspath(path)).parent.parts
        start = len(root.parts)
        if _PARTITION_FILE.match(path.name) and not given.is_dir():
            start = min(start, len(folders))
            while _PARTITION.fullmatch(folders[start - 1]):
                start -= 1
        pairs = filter(None, map(_PARTITION.fullmatch, folders[start:]))
        found.append(
            {unquote(p[1]): None if p[2] == _NULL_PARTITION else unquote(p[2]) for p in pairs}
        )
    declared = _declared_types(files[0]) if any(found) else {}
    for name in {name for fields in found for name in fields}:
        filled = [fields for fields in found if fields.get(name) is not None]
        kind = declared.get(name, int)
        if kind is not str and all(_FORMS[kind].fullmatch(fields[name]) for fields in filled):
            for fields in filled:
                fields[name] = kind(json.loads(fields[name].lower()))
    return found


def _declared_types(path: Path) -> dict[str, type]:
    if path.suffix == ".parquet":
        with contextlib.suppress(ImportError, OSError, ValueError):  # Its reader reports those.
            from quiesce.run.task_files.parquet_reader import pandas_types

            return pandas_types(path)
    return {}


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
            suffix = plain_name(Path(name)).suffix.lower()
            if suffix in suffixes and name not in _METADATA and not _is_hidden(name):
                files.append(Path(parent, name))
    # Some programs leave the compressed file beside the one that they have unpacked.
    return in_order(
        path for path in files if plain_name(path) == path or not plain_name(path).exists()
    )


def _is_hidden(name: str) -> bool:
    """Return whether the name is that of a tool's own file, such as Excel's lock file."""
    return name.startswith((".", "_", "~$"))


def _pattern_of(name: Path) -> str:
    """Return the glob that a file shares with the other shards and partitions of its data set."""
    folders = [
        part if part.startswith(("split=", "version=")) else _PARTITION.sub(r"\1=*", part)
        for part in name.parent.parts
    ]
    return str(Path(*folders, _SERIAL.sub("*", name.name)))


def _evidence_of_versions(
    files: Sequence[Path], read: Callable[[Path], Iterator[Task]]
) -> str | None:
    names = [path.name for path in files]
    is_unclear = False  # whether a number in the names may count either versions or shards
    for serials in zip(*map(_SERIAL.finditer, names), strict=False):
        texts = {serial[0] for serial in serials}
        start = serials[0].start()
        before = names[0][:start]
        is_hash = any(re.search("[a-f]", text) for text in texts)
        is_marked = _BEFORE_SHARD.search(before) or _NUMBERED.match(names[0], start)
        if is_hash and len(texts) > 1 and not _NUMBERED.search(names[0]):
            is_unclear = True  # pyarrow leaves the old files when a folder is written again.
        if len(texts) == 1 or is_hash or is_marked or re.match("part-[0-9]{5}", before):
            continue
        if _BEFORE_VERSION.search(before):
            return f"they are named {listing(names)}"
        is_unclear = True
    if not is_unclear:
        return None
    compare = partial(describe_overlap, read=read, share=1 / len(files))
    for _, group in groupby(files, lambda path: path.parent):
        if len(siblings := list(group)) > 1 and (overlap := compare(siblings)):
            return overlap
    return None


def _check_no_stale_files(folder: Path) -> None:
    if any(b'{"remove":' in log.read_bytes() for log in folder.glob("_delta_log/*.json")):
        raise ReadError(
            "This Delta table may still have the files of its earlier versions. Export it to "
            "Parquet or, after a vacuum, give a glob."
        )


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
