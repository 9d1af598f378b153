"""How the entries of local rollouts are stored as lines of the row log (F12).

Each restore and each cut begins a log of its own, so only one process ever writes a log. A line has
the id of the previous one, so its own id is a position that stands for the whole history before it.
A log's name says which position it continues. That links logs with no snapshot between them.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec
from attrs import field, frozen

from quiesce.fsm.ports.store import Fence, LogAccess
from quiesce.storage.disk import durable
from quiesce.storage.disk.tree import remove_tree
from quiesce.storage.parts import shared_log
from quiesce.storage.parts.shared_log import LogPosition, LogWriter, key_of_log
from quiesce.storage.upgrade import local_log

_NAME = re.compile(r"([0-9]{12})([0-9]{12})([0-9a-f]{32})")


class ChainedLog:
    """The log that the restore or the cut with this fence begins. Its first line creates it.

    Attributes:
        position: The position after the last line that was made.
    """

    def __init__(self, access: LogAccess, fence: Fence, position: str) -> None:
        name = f"{fence.incarnation:012}{fence.sequence:012}{_link(access, position)}"
        key = key_of_log(access.root_key, name)
        self.writer = LogWriter(access.root / shared_log.FOLDER, name, key=key)
        self.position = position

    def line_of(self, entry: object) -> bytes:
        """Return the next line. Lines must be appended in the order in which they were made."""
        line = shared_log.line_of(msgspec.json.encode([self.position, entry]))
        self.position = shared_log.id_of(line)
        return line


def _link(access: LogAccess, position: str) -> str:
    """Return the end of a log's name. A log that an earlier root has left continues nothing."""
    return sha256(f"{access.root_id} {position}".encode()).hexdigest()[:32]


@frozen(order=True)
class _StoredLog:
    """A log on disk. `entries` takes the position that it continues."""

    order: tuple[int, int]
    link: str
    entries: Callable[[str], Iterator[tuple[Any, str]]] = field(order=False)
    remove: Callable[[], object] = field(order=False)


def _stored_logs(access: LogAccess) -> list[_StoredLog]:
    """Return the logs of local rollouts in this root, oldest first."""
    logs = [
        _StoredLog(
            order,
            _link(access, start),
            partial(local_log.entries_in, access, name),
            partial(durable.remove_below, access.root, (*local_log.FOLDER, name)),
        )
        for order, start, name in local_log.files_in(access.root)
    ]
    folder = access.root / shared_log.FOLDER
    with contextlib.suppress(FileNotFoundError):
        for match in filter(None, map(_NAME.fullmatch, durable.names_in(folder))):
            order = int(match[1]), int(match[2])
            entries = partial(_entries_in, access, match[0])
            logs.append(
                _StoredLog(order, match[3], entries, partial(remove_tree, folder / match[0]))
            )
    return sorted(logs)


def _entries_in(access: LogAccess, name: str, position: str) -> Iterator[tuple[Any, str]]:
    folder = access.root / shared_log.FOLDER
    for line_id, content in shared_log.lines_after(folder, LogPosition(name), access.root_key):
        previous, entry = msgspec.json.decode(content, type=tuple[str, Any])
        if previous == position:  # A line may be written twice, where a segment is full.
            position = line_id
            yield entry, position


def entries_after(
    access: LogAccess, position: str, since: Fence | None
) -> Iterator[tuple[Any, str]]:
    """Yield each entry after a position with the next position, up to the first damage.

    Args:
        since: The fence of the restored snapshot. Older logs are ignored.
    """
    oldest = max((access.first_incarnation, 0), (0, 0) if since is None else _order(since))
    newest = {log.link: log for log in _stored_logs(access) if log.order >= oldest}
    current = None
    entries: Iterator[tuple[Any, str]] = iter(())
    while True:
        # A later process may have continued from the middle of a log, abandoning the rest.
        if (log := newest.pop(_link(access, position), None)) and (not current or log > current):
            current = log
            entries = log.entries(position)
        if (found := next(entries, None)) is None:
            return
        yield found
        position = found[1]


def remove_older(access: LogAccess, fence: Fence) -> None:
    """Delete the logs from before the snapshot that has this fence."""
    for log in _stored_logs(access):
        if log.order < _order(fence):
            log.remove()


def _order(fence: Fence) -> tuple[int, int]:
    return fence.incarnation, fence.sequence
