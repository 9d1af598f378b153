"""The row log's tail in a bucket, as a series of immutable objects (F9.12).

    data/000003/<log>-<number>-<segment>-<offset>.log    bytes of a segment, compressed

Objects with consecutive numbers continue each other. They have the log's own bytes, so a restore
verifies their lines and signatures as it does on a disk.
"""

from __future__ import annotations

import gzip
import io
import re
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import batched
from pathlib import Path
from typing import NamedTuple

from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import MAX_THREADS, run_parallel
from quiesce.storage.parts.shared_log import LogPosition, LogWriter

_MAX_OBJECT_BYTES = 1 << 30
_NAME = re.compile(r"data/[0-9]+/([0-9a-f]+)-([0-9]{1,12})-([0-9]{1,12})-([0-9]{1,12})\.log")


class LogObject(NamedTuple):
    """An object with the bytes of a segment from `offset` on."""

    number: int
    segment: int
    offset: int
    name: str


def encode_object(
    log_name: str, number: int, segment: int, offset: int, data: bytes
) -> tuple[str, bytes]:
    """Return an object's name without its folder, and its content."""
    return f"{log_name}-{number}-{segment}-{offset}.log", gzip.compress(data, compresslevel=1)


def objects_of(log_name: str, names: Iterable[str]) -> list[LogObject]:
    """Return those of these objects that belong to a log, in order."""
    return sorted(
        LogObject(int(match[2]), int(match[3]), int(match[4]), match[0])
        for match in map(_NAME.fullmatch, names)
        if match and match[1] == log_name
    )


def objects_after(position: LogPosition, names: Iterable[str]) -> list[LogObject]:
    """Return the object that has this position, if any, and all later ones of its log."""
    objects = objects_of(position.name, names)
    start = position.segment, position.offset
    first = max((it.number for it in objects if (it.segment, it.offset) <= start), default=0)
    return [it for it in objects if it.number >= first]


def download_tail(bucket: Bucket, position: LogPosition, folder: Path) -> None:
    """Write the log from this position on into `folder`, up to the first gap or damaged object.

    The first segment is sparse, so that its lines have their original offsets.
    """
    log = LogWriter(folder, position.name)
    expected = None
    for it, data in _contents(bucket, position):
        if expected is None:
            is_next = it.segment == position.segment and it.offset <= position.offset
        else:
            is_next = (it.number, it.segment, it.offset) in expected
        if not (is_next and data):
            return
        with log.opened_folder(create=True) as fd:
            name = log.segment_name(it.segment)
            if expected is None or not it.offset:
                durable.close(durable.create_file(name, fd))
            with open(durable.append_to(name, fd), "ab") as file:
                file.truncate(it.offset)
                file.write(data)
        in_same_segment = it.number + 1, it.segment, it.offset + len(data)
        expected = in_same_segment, (it.number + 1, it.segment + 1, 0)


def _contents(bucket: Bucket, position: LogPosition) -> Iterator[tuple[LogObject, bytes]]:
    sizes = {f"data/{name}": it.size_bytes for name, it in bucket.names("data").items()}
    for batch in batched(objects_after(position, sizes), MAX_THREADS):
        reads = [partial(_content, bucket, it.name, sizes[it.name]) for it in batch]
        yield from zip(batch, run_parallel(reads), strict=True)


def _content(bucket: Bucket, name: str, size_bytes: int) -> bytes:
    """Return an object's bytes, or none if it is gone or damaged."""
    try:
        compressed = io.BytesIO(b"".join(bucket.download(name, size_bytes)))
        data = gzip.GzipFile(fileobj=compressed).read(_MAX_OBJECT_BYTES)
    except (FileNotFoundError, gzip.BadGzipFile, EOFError, zlib.error):
        return b""
    return data if len(data) < _MAX_OBJECT_BYTES else b""
