"""Tells the versions of the user's code apart by the files that workers have really loaded (R17).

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

from quiesce.fsm.ports import strict
from quiesce.jobs.launching.user_code import DIGEST_CHARS, Sources
from quiesce.storage.disk import durable

FILE = ".loaded_code"
APPENDING = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW


class LoadedFile(msgspec.Struct, frozen=True, array_like=True):
    """A line of the list.

    Attributes:
        name: What `SearchPath` calls the file.
        digest: That of its content when it was loaded.
        is_restored: Whether it is from a snapshot, and so overrides the lines before it.
    """

    name: str
    digest: str
    is_restored: bool = False

    def line(self) -> bytes:
        # The newline comes first, so that a torn line does not spoil the next one.
        return b"\n" + json.dumps(msgspec.structs.astuple(self)).encode()


def read_list(path: Path) -> dict[str, str]:
    """Return, by name, the digest that each file had when it was first loaded."""
    digests: dict[str, str] = {}
    with contextlib.suppress(OSError):
        for line in durable.read_file(path, sys.maxsize).splitlines():
            with contextlib.suppress(ValueError):
                file = msgspec.convert(json.loads(line), LoadedFile)
                if file.is_restored or file.name not in digests:
                    digests[file.name] = file.digest
    return digests


def append_to_list(path: Path, files: Iterable[LoadedFile]) -> None:
    if lines := b"".join(file.line() for file in files):
        # A job whose disk fails must still start, and its saves report the disk.
        with contextlib.suppress(OSError), durable.closing(os.open(path, APPENDING, 0o600)) as fd:
            os.write(fd, lines)


def add_from_node(path: Path, digests: dict[str, str]) -> None:
    """Add the list of a cluster's node, without the files that this machine could not compare."""
    search_path = SearchPath()
    names = filter(search_path.find, digests.keys() - read_list(path).keys())
    append_to_list(path, (LoadedFile(name, digests[name]) for name in names))


def digest_of(path: str) -> str:
    """Return the digest of a file's content, or "" if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()[:DIGEST_CHARS]
    except OSError:
        return ""


class SearchPath:
    """Names files relative to the working folder or `sys.path`, since a checkout may move."""

    def __init__(self) -> None:
        self._folders = [os.path.abspath(folder) for folder in ("", *map(str, sys.path))]

    def name_of(self, path: str) -> str:
        near = (folder for folder in self._folders if os.path.commonpath([folder, path]) != "/")
        names = [os.path.relpath(path, folder) for folder in near]
        names.sort(key=lambda name: name.count("../"))
        return next((name for name in names if self.find(name) == path), path)

    def find(self, name: str) -> str:
        """Return the path of the file with this name, or "" if there is none."""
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
        self._is_other: dict[str, bool] = {}
        self._first_part = sources.digest()
        self.digest = self._first_part
        self.records: list[dict[str, str]] = []

    def create_list(self, mode: int) -> None:
        """Give a new list the job's permissions. The caller must hold the root's lock."""
        flags = APPENDING | os.O_EXCL
        with contextlib.suppress(OSError), durable.closing(os.open(self._path, flags, mode)) as fd:
            durable.set_fd_mode(fd, mode)

    def compare(self, saved_records: Iterable[object] = ()) -> None:
        """Set `digest`. A snapshot's records count too, since it may be from another machine."""
        listed = read_list(self._path)
        new = [
            LoadedFile(self._search_path.name_of(path), digest_of(path))
            for path in self._sources.installed_files()
        ]
        new = [file for file in new if file.name not in listed]
        for record in saved_records:
            saved = strict.read(dict[str, str], record, "the list of loaded code")
            new += [LoadedFile(*item, is_restored=True) for item in saved.items() - listed.items()]
        append_to_list(self._path, new)
        first = self._others(listed | {file.name: file.digest for file in new})
        now = {name: digest_of(self._search_path.find(name)) for name in first}
        self.digest = self._first_part
        if changes := sorted(now.items() - first.items()):
            content = json.dumps(changes).encode()
            self.digest += f"-{hashlib.sha256(content).hexdigest()[:DIGEST_CHARS]}"
        self.records = [first] if first else []

    def update_records(self) -> None:
        if new := self._others(read_list(self._path)):
            self.records = [new | next(iter(self.records), {})]

    def _others(self, digests: dict[str, str]) -> dict[str, str]:
        """Return the files that the digest of the sources does not cover."""
        for name in digests.keys() - self._is_other.keys():
            path = Path(self._search_path.find(name)).resolve()
            self._is_other[name] = path not in self._sources.digests
        return {name: digest for name, digest in digests.items() if self._is_other[name]}
