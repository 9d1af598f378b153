"""Reads the log that local rollouts had up to release 0.4.0, before they used the row log.

    journals/local_rollouts/<incarnation>-<sequence>_<position>.log

A record consists of its length, an entry in MessagePack, and an HMAC of the previous position and
that entry. This HMAC is the next position.
"""

from __future__ import annotations

import contextlib
import hmac
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from quiesce.fsm.ports.store import LogAccess
from quiesce.storage.disk import durable
from quiesce.storage.format.manifest import normalized
from quiesce.util.logs import logger

log = logger("quiesce.local")

FOLDER = ("journals", "local_rollouts")
_LENGTH_BYTES = 8
_POSITION_BYTES = 32
_NAME = re.compile(r"([0-9]{6,12})-([0-9]{6,12})_([0-9a-f]{64})\.log")


def files_in(root: Path) -> Iterator[tuple[tuple[int, int], str, str]]:
    """Yield each file's incarnation and sequence, the position that it continues, and its name."""
    with contextlib.suppress(FileNotFoundError):
        for match in filter(None, map(_NAME.fullmatch, durable.names_in(root.joinpath(*FOLDER)))):
            yield (int(match[1]), int(match[2])), match[3], match[0]


def entries_in(access: LogAccess, name: str, start: str) -> Iterator[tuple[Any, str]]:
    """Yield each entry with the position after it, up to the first that is torn or damaged."""
    purpose = f"write-ahead log of {access.root_id}".encode()
    key = hmac.digest(normalized(access.root_key or b""), purpose, "sha256")
    with durable.closing(durable.open_below(access.root, FOLDER)) as folder:
        rest = memoryview(b"".join(durable.read_chunks(name, folder)))
    position = bytes.fromhex(start)
    while (
        len(rest) >= (end := _LENGTH_BYTES + int.from_bytes(rest[:_LENGTH_BYTES])) + _POSITION_BYTES
    ):
        payload = bytes(rest[_LENGTH_BYTES:end])
        position = hmac.digest(key, position + payload, "sha256")
        if not hmac.compare_digest(position, rest[end : end + _POSITION_BYTES]):
            log.warning(
                "The write-ahead log %s is damaged or was written with another key. Its last %d "
                "bytes are ignored, and their turns run again.",
                *(name, len(rest)),
            )
            return
        yield msgspec.msgpack.decode(payload), position.hex()
        rest = rest[end + _POSITION_BYTES :]
