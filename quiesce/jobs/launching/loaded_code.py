"""Tells the versions of the user's code apart by the files that workers have really loaded.

Import statements do not show a grader that is loaded by name, by `exec` or by a library. So workers
append each of the user's files to a list in the job's folder, and the next start compares them.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path

import msgspec
from msgspec.structs import astuple, replace

from quiesce.jobs.launching.user_code import DIGEST_CHARS, Sources
from quiesce.storage.disk import durable

FILE = ".loaded_code"
APPENDING = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
GENERATED = "generated"  # in place of the digest of a file that a worker has changed


class LoadedFile(msgspec.Struct, frozen=True, array_like=True):
    """A line of the list.

    Attributes:
        name: Its path relative to the working folder or `sys.path`, since a checkout may move.
        path: Its absolute path, since the working folder may change.
        digest: That of its content when it was loaded.
        is_restored: Whether it is from a snapshot, and so overrides the lines before it.
    """

    name: str
    path: str
    digest: str
    is_restored: bool = False

    def line(self) -> bytes:
        # The newline comes first, so that a torn line does not spoil the next one.
        return b"\n" + json.dumps(astuple(self)).encode()


def read_list(path: Path) -> dict[str, LoadedFile]:
    """Return each file as it was first loaded, by its name."""
    files = []
    with contextlib.suppress(OSError):
        for line in durable.read_file(path, sys.maxsize).splitlines():
            with contextlib.suppress(ValueError):
                files.append(msgspec.convert(json.loads(line), LoadedFile))
    return _by_name(files)


def _by_name(files: Iterable[LoadedFile]) -> dict[str, LoadedFile]:
    found: dict[str, LoadedFile] = {}
    for file in files:
        earlier = found.setdefault(file.name, file)
        if earlier.digest != GENERATED and (file.is_restored or file.digest == GENERATED):
            found[file.name] = file
    return found


def _add_to_list(path: Path, files: Iterable[LoadedFile]) -> dict[str, LoadedFile]:
    """Append those of the files that change the list, and return the new list."""
    old = read_list(path)
    new = _by_name([*old.values(), *files])
    if lines := b"".join(file.line() for file in new.values() if file != old.get(file.name)):
        # A job whose disk fails must still start, and its saves report the disk.
        with contextlib.suppress(OSError), durable.closing(os.open(path, APPENDING, 0o600)) as fd:
            os.write(fd, lines)
    return new


def add_from_node(path: Path, files: dict[str, LoadedFile]) -> None:
    """Add the list of a cluster's node, without the files that this machine could not compare."""
    _add_to_list(path, filter(SearchPath().find, files.values()))


def digest_of(path: str) -> str:
    """Return the digest of a file's content, or "" if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:DIGEST_CHARS]
    except OSError:
        return ""


class SearchPath:
    """The working folder and `sys.path`, as they are when this object is created."""

    def __init__(self) -> None:
        self._folders = [os.path.abspath(folder) for folder in ("", *map(str, sys.path))]

    def name_of(self, path: str) -> str:
        """Return a file's name in the list, or "" if it is in a cache or is temporary."""
        # `tempfile` would settle on its folder before the user's code has chosen one.
        temporary = os.path.abspath(os.environ.get("TMPDIR") or "/tmp")
        outside = temporary if path.startswith(f"{temporary}/") else "/"
        names = [
            os.path.relpath(path, folder)
            for folder in self._folders
            if len(os.path.commonpath([folder, path])) > len(outside) or folder == temporary
        ]
        names.sort(key=lambda name: (name.count("../"), len(name)))
        name = next((name for name in names if self._search(name) == path), path)
        is_temporary = outside == temporary and not names
        return "" if is_temporary or ".cache" in name.split("/") else name

    def find(self, file: LoadedFile) -> str:
        """Return where a listed file is now, or "" if it is gone."""
        return self._search(file.name) or self._search(file.path)

    def _search(self, name: str) -> str:
        paths = (os.path.normpath(os.path.join(folder, name)) for folder in self._folders)
        return next(filter(os.path.isfile, paths), "")


class CodeVersion:
    """The version of the user's code in this start of a job. Most of its methods block.

    Attributes:
        digest: That of the sources, with a second part if other files have changed since they were
            first loaded. So it stays the same while the list grows. `compare` adds that part.
        records: Those other files, for a snapshot.
    """

    def __init__(self, sources: Sources, root: Path) -> None:
        self._sources = sources
        self._path = root / FILE
        self._search_path = SearchPath()
        self._first_part = sources.digest()
        self._listed: dict[str, LoadedFile] = {}
        self.digest = self._first_part
        self.records: list[list[tuple[object, ...]]] = []

    def create_list(self, mode: int) -> None:
        """Give a new list the job's permissions. The caller must hold the root's lock."""
        flags = APPENDING | os.O_EXCL
        with contextlib.suppress(OSError), durable.closing(os.open(self._path, flags, mode)) as fd:
            durable.set_fd_mode(fd, mode)

    def compare(self, saved_records: Iterable[object] = ()) -> None:
        """Set `digest`. A snapshot's records count too, since it may be from another machine."""
        files = [
            LoadedFile(name, path, digest_of(path))
            for path in self._sources.files_beyond_digest()
            if (name := self._search_path.name_of(path))
        ]
        for record in saved_records:
            saved = msgspec.convert(record, list[LoadedFile])
            files += [replace(file, is_restored=True) for file in saved]
        changes = []
        for file in self._set_records(_add_to_list(self._path, files)):
            if file.digest != GENERATED:
                digest = digest_of(self._search_path.find(file))
                changes += [(file.name, digest)] * (digest != file.digest)
        second_part = hashlib.sha256(repr(sorted(changes)).encode()).hexdigest()[:DIGEST_CHARS]
        self.digest = f"{self._first_part}-{second_part}" if changes else self._first_part

    def update_records(self) -> None:
        listed = _by_name([*self._listed.values(), *read_list(self._path).values()])
        if listed != self._listed:
            self._set_records(listed)

    def _set_records(self, listed: dict[str, LoadedFile]) -> list[LoadedFile]:
        """Return the files that the digest of the sources does not cover, which snapshots save."""
        others = [
            file
            for file in listed.values()
            if Path(self._search_path.find(file)).resolve() not in self._sources.digests
        ]
        self._listed = listed
        self.records = [list(map(astuple, others))] if others else []
        return others
