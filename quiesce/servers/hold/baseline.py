"""Tells whether a server's part still equals the one that it last committed (S7)."""

from __future__ import annotations

from typing import Any

from quiesce.fsm.ports.store import Fence
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import Changes, TrackedDict
from quiesce.servers.hold.part import KeyedRecords, Part, PartExport
from quiesce.servers.hold.writing import Writer


class CommitBaseline:
    """Watches the versions of a part's records and its lists, from one commit to the next."""

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._fence: Fence | None = None
        self._restarts = set[wire.Restart]()
        self._changes: dict[TrackedDict[Any], Changes] = {}

    def reset(self, fence: Fence, export: PartExport) -> None:
        """Compare with this export from now on."""
        self._fence = fence
        self._restarts = set(export.report.restarts)
        keyed = [each for each in export.records.values() if isinstance(each, KeyedRecords)]
        for tracked in (*export.lists.values(), *(each.versions for each in keyed)):
            if tracked not in self._changes:
                self._changes[tracked] = tracked.changes()
            self._changes[tracked].clear()

    def forget(self) -> None:
        """Match nothing until the next `reset`."""
        self._fence = None

    def matches(self, part: Part[Any], message: wire.Control) -> bool:
        """Return whether the part is certainly the one that the message's save committed."""
        if message.fence != self._fence or not part.tracks_all_changes():
            return False
        for _ in part.before_ahead(message):
            if any(self._changes.values()):
                return False
        export = part.ahead(message)
        if set(export.report.restarts) != self._restarts or any(self._changes.values()):
            return False
        return not self._writer.may_have_drifted(export, message.timeout_s)
