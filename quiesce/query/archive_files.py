"""Reads the files of a `RolloutArchive`, which may be appended to or deleted meanwhile."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from quiesce.participants.histories.archive import SEGMENT
from quiesce.participants.histories.archive_format import Depth, decode_head, decode_line
from quiesce.participants.histories.found import Head, StoredHistory

Warn = Callable[[str], None]
BUFFER_BYTES = 1 << 20
MOVED = "moved_to.txt"  # names the bucket that has the files which an archive folder lacks


class ArchivedLine(NamedTuple):
    """The location of an archived run. `number` is its line number, counted from 1."""

    head: Head
    file: Path
    number: int
    offset: int
    size_bytes: int


def files_in(folder: Path) -> list[Path]:
    """Return the archive files in a folder, oldest first, or none if the folder does not exist."""
    with contextlib.suppress(FileNotFoundError, NotADirectoryError):
        files = [folder / name for name in sorted(os.listdir(folder)) if SEGMENT.fullmatch(name)]
        return [file for file in files if file.is_file()]
    return []


def lines_in(file: Path, warn: Warn) -> Iterator[ArchivedLine]:
    """Yield the id and position of each rollout in an archive file, which has one per line.

    Only the start of each line is parsed. An incomplete last line is ignored, because it is still
    being written or its writer died.
    """
    with contextlib.suppress(FileNotFoundError), file.open("rb", BUFFER_BYTES) as lines:
        yield from parse_lines(lines, file, warn)


def parse_lines(lines: Iterable[bytes], file: Path, warn: Warn) -> Iterator[ArchivedLine]:
    """Do what `lines_in` does, for lines that were read from `file`."""
    offset, problems = 0, 0
    for number, line in enumerate(lines, start=1):
        if not line.endswith(b"\n") and _is_torn(line):
            break
        try:
            yield ArchivedLine(decode_head(line), file, number, offset, len(line))
        except (ValueError, RecursionError) as error:
            problems += 1
            if problems == 1:
                warn(f"skipping {file}:{number}: {error}")
        offset += len(line)
    if problems > 1:
        warn(f"skipped {problems:,} lines of {file}")


def _is_torn(line: bytes) -> bool:
    """Return whether a file's last line, which has no newline, was only partly written.

    Valid JSON counts as complete, because an editor may have removed just the newline.
    """
    try:
        json.loads(line)
    except (ValueError, RecursionError):
        return b"\r" not in line  # quiesce writes no CR, so let `load` report that line
    return False


def read_line(line: ArchivedLine) -> tuple[bytes, str]:
    """Return a line, and the path of its file."""
    with line.file.open("rb") as file:
        file.seek(line.offset)
        return file.readline(), str(line.file)


def load(
    line: ArchivedLine, read: Callable[[ArchivedLine], tuple[bytes, str]], warn: Warn, depth: Depth
) -> StoredHistory | None:
    """Read a finished rollout from an archive file, or return None if it is damaged or deleted.

    `depth` says how much to decode: summary figures, the recorded calls, or the tokens too.
    """
    try:
        return decode_line(*read(line), depth)
    except FileNotFoundError:
        return None
    except (ValueError, RecursionError) as error:
        warn(f"skipping {line.file}:{line.number}: {error}")
        return None
