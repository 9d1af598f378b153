"""Checks and reserves the TransferQueue that a job was given as its data plane."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import AsyncIterator

from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import JobError
from quiesce.participants.data_plane.log_participant import LogPart
from quiesce.storage.folder.store import FolderStore, root_key_of


def queue_part(data_plane: object, store: FolderStore, cluster: RayCluster | None) -> LogPart:
    """Return the participant that saves `Job(data_plane=...)`. Raises ValueError."""
    wrong_type = ValueError(
        "data_plane must be what start() or connect() of quiesce.transfer_queue returns, or a "
        f"TransferQueue or TransferQueueRows of that, not {data_plane!r:.80}."
    )
    if "transfer_queue" not in sys.modules:
        raise wrong_type
    from quiesce.participants.transfer_queue.logged import QueueLogPart, QueueLogPlane
    from quiesce.participants.transfer_queue.participant import TransferQueue, TransferQueueRows
    from quiesce.participants.transfer_queue.plane import TransferQueuePlane

    part = data_plane
    if isinstance(part, TransferQueuePlane):
        part = TransferQueueRows(part)
    if not isinstance(part, TransferQueue | TransferQueueRows):
        raise wrong_type
    if not isinstance(part.plane, TransferQueuePlane):
        raise wrong_type
    if part.plane._loop.is_closed():
        raise ValueError("data_plane has been closed. Get another one from start() or connect().")
    if (backend := part.plane.topology.backend) != "SimpleStorage":
        raise ValueError(f"A job needs a TransferQueue with SimpleStorage, not with {backend}.")
    if isinstance(part, TransferQueue) and cluster is not None and not cluster.shared_folder:
        raise ValueError(
            "TransferQueue's own checkpoint needs a folder that all nodes share. Pass the plane "
            "itself as data_plane, or pass cluster=RayCluster(shared_folder=True)."
        )
    return QueueLogPart(QueueLogPlane(store.root, part.plane, root_key_of(store)), part)


@contextlib.asynccontextmanager
async def reserving_queue() -> AsyncIterator[None]:
    """Keep other jobs out of this Ray cluster's queue. Raises JobError if one is using it."""
    from quiesce.participants.transfer_queue.reservation import reserve

    if (release := await reserve()) is None:
        raise JobError(
            "Another job is using this TransferQueue, and the two would overwrite each other's "
            "rows. End that job first, or leave out data_plane."
        )
    try:
        yield
    finally:
        release()
