"""Checks and reserves the TransferQueue that a job was given as its data plane."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.jobs.cluster.settings import RayCluster
from quiesce.jobs.errors import JobError
from quiesce.participants.data_plane.participant import DataPlanePart

# Ray takes a moment to notice that a trainer was killed, and much longer for a lost node.
TRIES = 20
RETRY_EVERY_S = 0.25
LOST_NODE_TIMEOUT_S = 180.0
_NAME = {"name": "quiesce_job", "namespace": "transfer_queue"}  # A Ray cluster has one queue.


def queue_part(data_plane: object, cluster: RayCluster | None) -> DataPlanePart:
    """Return the participant that saves `Job(data_plane=...)`. Raises ValueError."""
    wrong_type = ValueError(
        "data_plane must be what start() or connect() of quiesce.transfer_queue returns, or a "
        f"TransferQueue or TransferQueueRows of that, not {data_plane!r:.80}."
    )
    if "transfer_queue" not in sys.modules:
        raise wrong_type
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
    return part


@contextlib.asynccontextmanager
async def reserving_queue() -> AsyncIterator[None]:
    """Keep other jobs out of this Ray cluster's queue. Raises JobError if one is using it.

    The reservation is the name of an idle actor, which Ray removes when this process dies.
    """
    import ray

    reservation = await _reserve()
    try:
        yield
    finally:
        ray.kill(reservation)


async def _reserve() -> Any:
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    class Reservation:
        """It is local so that Ray pickles it by value, and its process imports nothing."""

    actor_class: Any = ray.remote(Reservation)
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=True)
    options = actor_class.options(**_NAME, num_cpus=0, max_restarts=-1, scheduling_strategy=here)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LOST_NODE_TIMEOUT_S):
            for _ in range(TRIES):
                with contextlib.suppress(ValueError):  # The name is taken.
                    return await to_daemon(options.remote)
                # If the other job's node is lost, this returns only when Ray has noticed that.
                with contextlib.suppress(ValueError, ray.exceptions.RayError):
                    other = await to_daemon(partial(ray.get_actor, **_NAME))
                    await other.__ray_ready__.remote()
                await asyncio.sleep(RETRY_EVERY_S)
    raise JobError(
        "Another job is using this TransferQueue, and the two would overwrite each other's "
        "rows. End that job first, or leave out data_plane."
    )
