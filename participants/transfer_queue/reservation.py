"""Reserves a Ray cluster's TransferQueue with a named actor, which dies with its owner."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from quiesce.util.daemons import to_daemon

# Ray takes a moment to notice that a process was killed, and much longer for a lost node.
TRIES = 20
RETRY_EVERY_S = 0.25
LOST_NODE_TIMEOUT_S = 180.0
_NAME = {"name": "quiesce_job", "namespace": "transfer_queue"}  # A Ray cluster has one queue.


async def reserve() -> Callable[[], None] | None:
    """Return the function that ends the reservation, or None if a live process has one."""

    class Reservation:
        """It is local so that Ray pickles it by value, and its process imports nothing."""

    actor_class: Any = ray.remote(Reservation)
    here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=True)
    options = actor_class.options(**_NAME, num_cpus=0, max_restarts=-1, scheduling_strategy=here)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LOST_NODE_TIMEOUT_S):
            for _ in range(TRIES):
                with contextlib.suppress(ValueError):  # The name is taken.
                    return partial(ray.kill, await to_daemon(options.remote))
                # If the owner's node is lost, this returns only when Ray has noticed that.
                with contextlib.suppress(ValueError, ray.exceptions.RayError):
                    other = await to_daemon(partial(ray.get_actor, **_NAME))
                    await other.__ray_ready__.remote()
                await asyncio.sleep(RETRY_EVERY_S)
    return None
