"""The files of the write-ahead log, which form a chain of authenticated records (E17).

    journals/local_rollouts/<incarnation>-<sequence>_<position>.log

A record consists of its length, its payload, and an HMAC of the payload and the previous record's
HMAC. That HMAC is the position after the record. Each restore and each snapshot starts a file,
which is named after its fence and the position that it continues from. No file is ever reopened, so
a torn record is always the end of its file.
"""

from __future__ import annotations

import contextlib
import hmac
import re
import weakref
from collections.abc import Iterator
from pathlib import Path

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Fence, LogAccess
from quiesce.storage.disk import durable

log = logger("quiesce.local")

FOLDER = ("journals", "local_rollouts")
LENGTH_BYTES, POSITION_BYTES = 8, 32
_NAME = re.compile(r"([0-9]{6,12})-([0-9]{6,12})_([0-9a-f]{64})\.log")


def _position_after(access: LogAccess, position: bytes, payload: bytes) -> bytes:
    """Return the log position after a record: the HMAC of the previous one and the payload."""
    return hmac.digest(access.key, position + payload, "sha256")


class LogFile:
    """One file of the log, which is created by its first `write`.

    Attributes:
        position: The position after the last record that was framed.
    """

    def __init__(self, access: LogAccess, fence: Fence, position: bytes) -> None:
        self._access, self.position = access, position
        self._name = f"{fence.incarnation:06}-{fence.sequence:06}_{position.hex()}.log"
        self._fd: int | None = None
        self._is_name_durable = False

    def frame(self, payload: bytes) -> bytes:
        """Return the next record. Records must be written in the order of these calls."""
        self.position = _position_after(self._access, self.position, payload)
        return len(payload).to_bytes(LENGTH_BYTES) + payload + self.position

    def write(self, record: bytes) -> None:
        """Append a record from `frame` without fsync, creating the file if needed."""
        if self._fd is None:
            with durable.opened(durable.open_below(self._access.root, FOLDER, make_from=0)) as fd:
                self._fd = durable.create_file(self._name, fd)
            weakref.finalize(self, durable.close, self._fd)
        durable.write_all(self._fd, record, self._name)

    def sync(self) -> None:
        """Fsync the file and, the first time, its folders. It may run concurrently with `write`."""
        assert self._fd is not None, "only a file that was written to is synced"
        durable.fsync_and_close(durable.opened_again(self._fd, self._name), self._name)
        if not self._is_name_durable:
            for depth in range(len(FOLDER), 0, -1):
                durable.fsync_directory(self._access.root.joinpath(*FOLDER[:depth]))
            durable.fsync_root(self._access.root)
            self._is_name_durable = True


@frozen(order=True)
class _Listed:
    order: tuple[int, int]
    start: bytes
    name: str


def read(access: LogAccess, position: bytes, since: Fence | None) -> Iterator[tuple[bytes, bytes]]:
    """Yield the payload of each intact record after `position`, and the position after it.

    Args:
        since: The fence of the restored snapshot. Older files are ignored.
    """
    oldest = max((access.first_incarnation, 0), (0, 0) if since is None else _order(since))
    files = [file for file in _listed(access.root) if file.order >= oldest]
    newest_at = {file.start: file for file in files}
    current, rest = None, memoryview(b"")
    while True:
        # A later process may have continued from the middle of a file, abandoning the rest.
        if (file := newest_at.pop(position, None)) and (current is None or file > current):
            current, rest = file, memoryview(_content(access.root, file.name))
        end = LENGTH_BYTES + int.from_bytes(rest[:LENGTH_BYTES])
        if current is None or len(rest) < end + POSITION_BYTES:
            return
        payload = bytes(rest[LENGTH_BYTES:end])
        position = _position_after(access, position, payload)
        if not hmac.compare_digest(position, rest[end : end + POSITION_BYTES]):
            log.warning(
                "The write-ahead log %s is damaged or was written with another key. Its last %d "
                "bytes are ignored, and their turns run again.",
                *(current.name, len(rest)),
            )
            return
        yield payload, position
        rest = rest[end + POSITION_BYTES :]


def remove_older(root: Path, fence: Fence) -> None:
    """Delete the files whose records the snapshot with this fence contains."""
    for file in _listed(root):
        if file.order < _order(fence):
            durable.remove_below(root, (*FOLDER, file.name))


def _listed(root: Path) -> list[_Listed]:
    """Return the log files under this snapshot root, oldest first."""
    names = []
    with contextlib.suppress(FileNotFoundError):
        names = durable.names_in(root.joinpath(*FOLDER))
    found = filter(None, map(_NAME.fullmatch, names))
    return sorted(_Listed((int(m[1]), int(m[2])), bytes.fromhex(m[3]), m[0]) for m in found)


def _content(root: Path, name: str) -> bytes:
    """Return the bytes of the log file with this name."""
    with durable.opened(durable.open_below(root, FOLDER)) as folder:
        return b"".join(durable.chunks_of(name, folder))


def _order(fence: Fence) -> tuple[int, int]:
    """Return a key that sorts fences from oldest to newest."""
    return fence.incarnation, fence.sequence
