"""A TransferQueue on a local Ray. Importing this module needs both."""

from __future__ import annotations

from quiesce.participants.transfer_queue import cluster
from quiesce.participants.transfer_queue.plane import TransferQueuePlane


class TransferQueueCluster:
    """One TransferQueue for the whole module. `empty` clears it, and `fresh` restarts it."""

    def __init__(self) -> None:
        self.plane = cluster.start(2, timeout_s=20)

    def fresh(self, units: int = 2) -> TransferQueuePlane:
        self.close()
        self.plane = cluster.start(units, timeout_s=20)
        return self.plane

    def close(self) -> None:
        cluster.stop(self.plane)

    async def empty(self) -> TransferQueuePlane:
        listing = await self.plane.listing()
        for of_partition in (listing.tags, listing.half_born):
            for partition, keys in of_partition.items():
                await self.plane.clear(partition, keys)
        self.plane._kinds.clear()  # Forget the column types of earlier tests.
        return self.plane
