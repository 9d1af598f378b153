"""Digests of the model's keys, with which a command masks them although it lacks the keys."""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Iterable
from pathlib import Path

from quiesce.storage.disk.line_file import open_inheriting
from quiesce.util.secrets import MIN_KEY_CHARS

FILE = ".key_digests"
_LINE = re.compile(r"(?m)^([0-9]{1,4}) ([0-9a-f]{32}) ([0-9a-f]{16})$")
_KEY_CHARACTER = r"[\w.~+/=:@!-]"


class KeyDigests:
    """The length, salt and digest of each key that the job in this folder has used."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / FILE
        self._lines: list[tuple[str, str, str]] = []
        with contextlib.suppress(OSError):
            self._lines = _LINE.findall(self._path.read_text("latin-1"))

    def add(self, keys: Iterable[str]) -> None:
        for key in keys:
            is_known = any(_digest(salt, key) == digest for _, salt, digest in self._lines)
            if len(key) >= MIN_KEY_CHARS and not is_known:
                salt = os.urandom(16).hex()
                self._lines.append((str(len(key)), salt, _digest(salt, key)))
                with open(open_inheriting(self._path), "a", encoding="ascii") as file:
                    print("", " ".join(self._lines[-1]), sep="\n", file=file)

    def keys_in(self, text: str) -> list[str]:
        """Return the keys that occur in a text, where no letter or digit follows them."""
        return [
            candidate
            for length, salt, digest in self._lines
            for candidate in _candidates(text, int(length))
            if _digest(salt, candidate) == digest
        ]


def _candidates(text: str, length: int) -> set[str]:
    # The start is no boundary, because an escape such as `\n` may precede a key.
    runs = re.findall(f"{_KEY_CHARACTER}{{{length},}}", text)
    ends = ((run, end.start()) for run in runs for end in re.finditer(r"[\W_]|\Z", run))
    return {run[end - length : end] for run, end in ends if end >= length}


def _digest(salt: str, key: str) -> str:
    return hashlib.sha256(f"{salt}{key}".encode(errors="replace")).hexdigest()[:16]
