"""Moves snapshot files between the trainer's root and the relays, through Ray."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, cast

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused, SnapshotRejected, Unavailable
from quiesce.fsm.ports.store import FileEntry, Store
from quiesce.fsm.running.timing import now_s
from quiesce.jobs.cluster.relay import Relay
from quiesce.participants.gym.client.client import gather_or_cancel
from quiesce.participants.gym.protocol import wire
from quiesce.storage.bucket.tails import Tail
from quiesce.storage.parts.transfer import FileCache, fsync_folders
from quiesce.util.daemons import to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

if TYPE_CHECKING:
    from quiesce.storage.bucket.store import BucketStore

MAX_TRANSFERS = 32  # Each holds one batch of bytes in the trainer's memory.
LARGE_BYTES = 1 << 20  # Files of this size go from their node straight to the bucket.
PROBE_EVERY_S = 600.0


@define(eq=False)
class RelayConnection:
    """The trainer's end of the connection to one relay.

    Attributes:
        cache: The files in the trainer's root that this relay need not send again.
        lock: Held during a transfer, because one may evict what another has just stored.
        uploads: Whether the relay has access to the bucket.
        next_probe_s: If it has none, when to check again.
    """

    id: str
    relay: Relay
    cache: FileCache
    lock: asyncio.Lock = field(factory=asyncio.Lock)
    uploads: bool = False
    next_probe_s: float = -math.inf
    probe: asyncio.Task[None] | None = None


class RelayTransfer:
    """The `FileTransfer` of a job on a cluster, and the `RemoteFiles` of its bucket.

    Args:
        connection_to: Returns the connection to a server's relay, or raises `Unavailable`.
    """

    def __init__(
        self, connection_to: Callable[[str], RelayConnection], root: Path, store: Store
    ) -> None:
        self._connection_to, self._slots = connection_to, asyncio.Semaphore(MAX_TRANSFERS)
        self._root, self._log = root, ThrottledLog(logger("quiesce.job"))
        self._left_on: dict[FileEntry, RelayConnection] = {}  # the large files of the newest draft
        self._draft = ""
        # `isinstance` would import obstore, which is optional.
        self._bucket = cast("BucketStore", store) if hasattr(store, "remote_files") else None
        if self._bucket is not None:
            self._bucket.remote_files = self

    async def fetch(self, draft: str, files: Mapping[str, Sequence[FileEntry]]) -> None:
        """Copy the files that each server wrote into the trainer's unpublished snapshot."""
        if draft != self._draft:
            self._draft, self._left_on = draft, {}
        by_relay = defaultdict[RelayConnection, list[FileEntry]](list)
        for server, written in files.items():
            if written:
                by_relay[self._connection_to(server)] += written
        if by_relay:
            copied = await gather_or_cancel(
                {source.id: self._fetch(source, draft, by_relay[source]) for source in by_relay}
            )
            await to_daemon(fsync_folders, self._root / draft, chain(*copied.values()))

    async def _fetch(
        self, source: RelayConnection, draft: str, written: list[FileEntry]
    ) -> list[FileEntry]:
        """Download what has changed on one relay. Return the files that are then in the draft."""
        if self._bucket is not None and not source.uploads and now_s() >= source.next_probe_s:
            source.next_probe_s = now_s() + PROBE_EVERY_S
            source.probe = asyncio.create_task(self._probe(source, self._bucket))
        if source.uploads:
            large = (file for file in written if file.size_bytes >= LARGE_BYTES)
            self._left_on |= dict.fromkeys(large, source)
        cache, files = source.cache, [file for file in written if file not in self._left_on]
        async with self._transferring(source):
            await to_daemon(cache.retain, files)
            ranges = await to_daemon(cache.missing, files)
            await to_daemon(cache.store, ranges, await source.relay.offer(draft, written, ranges))
            await _download(source, draft, files)
        return files

    async def _probe(self, source: RelayConnection, bucket: BucketStore) -> None:
        """Find out whether the relay can use the bucket. No save waits for this."""
        try:
            await source.relay.open_bucket(await bucket.address_for_nodes())
            source.uploads = True
        except Exception as error:  # noqa: BLE001  It may lack credentials, a route or obstore.
            self._stop_uploads(source, error)

    def _stop_uploads(self, source: RelayConnection, error: Exception) -> None:
        source.uploads, source.next_probe_s = False, now_s() + PROBE_EVERY_S
        if not isinstance(error, Unavailable):  # The launcher reports a relay that is gone.
            then = "Its large files pass through the driver. Check its credentials."
            self._log.record("A node cannot use the bucket", error, then)

    async def upload(self, draft: str, tails: Mapping[str, Tail], done: set[str]) -> None:
        """Have the relays upload what `fetch` left with them, or else fetch it. Raises OSError."""

        async def upload_from(source: RelayConnection) -> None:
            try:
                await source.relay.upload(draft, by_relay[source])
                done.update(by_relay[source])
            except OSError as error:
                self._stop_uploads(source, error)
                async with self._transferring(source):
                    await _download(source, draft, [it.file for it in by_relay[source].values()])

        by_relay = defaultdict[RelayConnection, dict[str, Tail]](dict)
        for name, tail in tails.items():
            if draft == self._draft and tail.file in self._left_on:
                by_relay[self._left_on[tail.file]][name] = tail
        try:
            await gather_or_cancel({source.id: upload_from(source) for source in by_relay})
        except Refused as refusal:
            raise OSError(errno.EREMOTEIO, refusal.detail) from refusal

    async def complete_newest(self) -> None:
        """Download the files of the newest snapshot that only the bucket has."""
        if self._bucket is not None:
            await self._bucket.download_missing()

    async def fetch_saved(self, snapshot: str, files: Sequence[FileEntry]) -> None:
        """Download those of these files of a published snapshot that only the bucket has."""
        if self._bucket is not None and any(file.size_bytes >= LARGE_BYTES for file in files):
            await self._bucket.download_missing(snapshot, files)

    async def send(self, server: str, snapshot: str, files: Sequence[FileEntry]) -> None:
        """Copy files of a published snapshot to the server's node, unless it has them."""
        target = self._connection_to(server)
        async with self._transferring(target):
            await self.fetch_saved(snapshot, files)
            await to_daemon(target.cache.add_from, snapshot, files)
            ranges = await target.relay.receive(snapshot, files, [], [])
            while ranges:
                pieces = await to_daemon(target.cache.read, snapshot, ranges)
                ranges = await target.relay.receive(snapshot, files, ranges, pieces)

    @contextlib.asynccontextmanager
    async def _transferring(self, connection: RelayConnection) -> AsyncIterator[None]:
        """Wait for a turn to transfer, and report a disk error on either side as `Refused`."""
        async with connection.lock, self._slots:
            try:
                yield
            except (OSError, SnapshotRejected) as error:
                raise Refused(
                    wire.IO_ERROR,
                    f"Could not copy snapshot files between the driver and {connection.relay} "
                    f"({error}). Check both disks.",
                ) from error


async def _download(source: RelayConnection, draft: str, files: Sequence[FileEntry]) -> None:
    """Download what the trainer still lacks of these files, and link them into the draft."""
    while ranges := await to_daemon(source.cache.missing, files):
        await to_daemon(source.cache.store, ranges, await source.relay.read(draft, ranges))
    await to_daemon(source.cache.link_into, draft, files)
