"""Lets a policy server in another process store its token-capture rows in TransferQueue."""

from __future__ import annotations

import asyncio

from quiesce.participants.data_plane.packed import PackedRow, SharedPrefix
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.transfer_queue.cluster import connect
from quiesce.participants.transfer_queue.plane import TransferQueuePlane


class TransferQueueSink:
    """A `CaptureSink` that connects to the trainer's Ray cluster when it gets its first row.

    Args:
        address: The `host:port` of the Ray cluster in which TransferQueue runs.
        timeout_s: The timeout of each put.
    """

    def __init__(self, address: str, timeout_s: float = 60.0) -> None:
        self._address, self._timeout_s = address, timeout_s
        self._joining = asyncio.Lock()
        self._plane: TransferQueuePlane | None = None

    async def put(self, key: str, row: Row) -> None:
        """Store a capture row. It is committed by the time this returns.

        Raises:
            Unavailable: No TransferQueue runs at the address.
            OSError: The put failed. It may be a TimeoutError.
        """
        await (await self.joined()).put(key, row)

    async def put_capture(self, key: str, row: PackedRow, base: SharedPrefix | None) -> None:
        """Store a packed capture row like `put`. Only its new tokens are sent."""
        await (await self.joined()).put_capture(key, row, base)

    async def joined(self) -> TransferQueuePlane:
        """Return the underlying plane. The first call connects, which takes a few seconds."""
        async with self._joining:
            if self._plane is None:
                self._plane = await asyncio.to_thread(
                    connect, self._address, timeout_s=self._timeout_s
                )
            return self._plane

    def close(self) -> None:
        """Close the underlying plane. TransferQueue keeps running."""
        if self._plane is not None:
            self._plane.close()
            self._plane = None
