"""Reads and rotates `attempts.jsonl`, the log of save, pause and restore outcomes in a root.

The log is only informational: an unreadable line or a missing file loses that information and
nothing else.

At LIMIT_BYTES the file is renamed to `attempts.jsonl.1`, replacing the previous one, and a new file
begins. It is read backwards, because most callers want the latest entry.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

import msgspec
from attrs import frozen

from quiesce.storage.disk import durable
from quiesce.storage.format import names

HISTORY = "attempts.jsonl"
OLDER = f"{HISTORY}.1"
LIMIT_BYTES = 64 << 20
_BLOCK_BYTES = 1 << 16


@frozen
class SnapshotLog:
    """What the log records about one snapshot.

    Attributes:
        durable: Whether its save reported it as durable.
        restored_s: When it was last restored, in seconds since the epoch. A restore verifies the
            entire snapshot.
    """

    durable: bool = False
    restored_s: float | None = None


# The upper bound rejects timestamps after about the year 5000.
_Seconds = Annotated[float, msgspec.Meta(ge=0, lt=1e11)]


@frozen
class _Line:
    """The fields that queries need. The trace, which is nearly all of a line, is not decoded."""

    outcome: str | None = None
    snapshot: str | None = None
    durable: bool | None = None
    pause_s: _Seconds | None = None
    at: _Seconds | None = None


_DECODE = msgspec.json.Decoder(_Line).decode


def snapshot_logs(root: Path) -> dict[str, SnapshotLog]:
    """Return what the log records about each snapshot, by snapshot id.

    Raises:
        OSError: The log exists but cannot be read.
    """
    is_durable, restored_s = dict[str, bool](), dict[str, float]()
    for line, _ in _newest_first(root):
        if line.outcome == "saved":
            is_durable.setdefault(str(line.snapshot), line.durable is True)
        elif line.outcome == "restored" and line.at is not None:
            restored_s.setdefault(str(line.snapshot), line.at)
    return {
        snapshot: SnapshotLog(is_durable.get(snapshot, False), restored_s.get(snapshot))
        for snapshot in is_durable.keys() | restored_s.keys()
    }


def save_entry(root: Path, snapshot: str | None) -> dict[str, Any] | None:
    """Return the log entry of the save of `snapshot`, or of the latest save if that is None."""
    saves = (line for line in save_entries(root) if snapshot in (None, line.get("snapshot")))
    return next(saves, None)


def save_entries(root: Path) -> Iterator[dict[str, Any]]:
    """Yield the log entries of successful saves, newest first."""
    for line, text in _newest_first(root):
        if line.outcome == "saved":
            with contextlib.suppress(ValueError, RecursionError):
                yield json.loads(text)


def deleted_latest_snapshot(root: Path) -> str | None:
    """Return the id of the last saved or restored snapshot if it was deleted, or else None.

    Automatic pruning never deletes that snapshot, so a person or another program did. A restore
    must then use an older snapshot.

    Raises:
        OSError: The log or the root cannot be read.
    """
    lines = (line for line, _ in _newest_first(root) if line.outcome in ("saved", "restored"))
    last = next((str(line.snapshot) for line in lines), None)
    if last is None or not names.is_snapshot(last) or not durable.exists(root / "root.json"):
        return None
    there = {name.removeprefix("quarantine_") for name in durable.names_in(root)}
    newest = max(map(names.order_of, filter(names.is_snapshot, there)), default=(0, 0))
    return last if newest < names.order_of(last) else None


def rotate(root: Path) -> None:
    """Rename the root's `attempts.jsonl` to its backup once it is `LIMIT_BYTES` long.

    The previous backup is overwritten. Raises OSError.
    """
    history = root / HISTORY
    if history.is_file() and history.stat().st_size >= LIMIT_BYTES:
        history.replace(root / OLDER)


def _newest_first(root: Path) -> Iterator[tuple[_Line, bytes]]:
    """Yield each line of the root's attempt log that mentions a snapshot, decoded and raw."""
    for path in (root / HISTORY, root / OLDER):
        for text in _lines_backwards(path):
            # Ignore skipped and aborted attempts, which are most of a long log.
            if b'"snapshot"' in text:
                with contextlib.suppress(ValueError, RecursionError):
                    yield _read(text), text


def _read(text: bytes) -> _Line:
    """Decode the queried fields of a log line, using `json` if msgspec rejects the line."""
    try:
        return _DECODE(text)
    # msgspec rejects a lone surrogate, as in a file name that is not UTF-8.
    except msgspec.DecodeError:
        return msgspec.convert(json.loads(text), _Line)


def _lines_backwards(path: Path) -> Iterator[bytes]:
    """Yield a file's lines from last to first, reading at most twice LIMIT_BYTES."""
    if not path.is_file():
        return
    with path.open("rb") as file:
        # `rest` holds the pieces of an incomplete line, last piece first.
        end, rest = file.seek(0, os.SEEK_END), list[bytes]()
        first_byte = max(0, end - 2 * LIMIT_BYTES)  # quiesce never writes a longer file
        while end > first_byte:
            begin = max(first_byte, end - _BLOCK_BYTES)
            file.seek(begin)
            first, *others = file.read(end - begin).split(b"\n")
            if others:
                yield others.pop() + b"".join(reversed(rest))
                yield from reversed(others)
                rest = []
            rest.append(first)
            end = begin
        yield b"".join(reversed(rest))
