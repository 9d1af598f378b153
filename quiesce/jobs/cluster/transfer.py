"""Moves snapshot files between the trainer's root and the relays, through Ray (C3)."""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence

from attrs import define, field

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import FileEntry
from quiesce.jobs.cluster.relay import Relay
from quiesce.participants.gym.client.client import gather_or_cancel
from quiesce.participants.gym.protocol import wire
from quiesce.storage.parts.transfer import FileCache

MAX_TRANSFERS = 32  # Each holds one batch of bytes in the trainer's memory.


@define(eq=False)
class RelayConnection:
    """The trainer's end of the connection to one relay.

    Attributes:
        cache: The files in the trainer's root that this relay need not send again.
        lock: Held during a transfer, because one may evict what another has just stored.
    """

    id: str
    relay: Relay
    cache: FileCache
    lock: asyncio.Lock = field(factory=asyncio.Lock)


class RelayTransfer:
    """The `FileTransfer` of a job on a cluster.

    Args:
        connection_to: Returns the connection to a server's relay, or raises `Unavailable`.
    """

    def __init__(self, connection_to: Callable[[str], RelayConnection]) -> None:
        self._connection_to, self._slots = connection_to, asyncio.Semaphore(MAX_TRANSFERS)

    async def fetch(self, draft: str, files: Mapping[str, Sequence[FileEntry]]) -> None:
        """Copy the files that each server wrote into the trainer's unpublished snapshot."""
        by_relay = defaultdict[RelayConnection, list[FileEntry]](list)
        for server, written in files.items():
            if written:
                by_relay[self._connection_to(server)] += written
        await gather_or_cancel(
            {source.id: self._fetch(source, draft, by_relay[source]) for source in by_relay}
        )

    async def _fetch(self, source: RelayConnection, draft: str, files: list[FileEntry]) -> None:
        """Download what has changed on one relay, and link all its files into the draft."""
        cache = source.cache
        async with self._transferring(source):
            await to_daemon(cache.retain, files)
            ranges = await to_daemon(cache.missing, files)
            await to_daemon(cache.store, ranges, await source.relay.offer(draft, files, ranges))
            while ranges := await to_daemon(cache.missing, files):
                await to_daemon(cache.store, ranges, await source.relay.read(draft, ranges))
            await to_daemon(cache.link_into, draft, files)

    async def send(self, server: str, snapshot: str, files: Sequence[FileEntry]) -> None:
        """Copy files of a published snapshot to the server's node, unless it has them."""
        target = self._connection_to(server)
        async with self._transferring(target):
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
            except OSError as error:
                raise Refused(
                    wire.IO_ERROR,
                    f"Could not copy snapshot files between the trainer and {connection.relay} "
                    f"({error}). Check both disks.",
                ) from error
