"""Wraps a Ray actor handle, so that it can be called like a local actor."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, cast

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.participants.gym.client.actor import GymCoordinator


def as_local_actor(actor: Any) -> GymCoordinator:
    """Return a local actor unchanged, or wrap a Ray handle so that it behaves like one."""
    if not hasattr(actor.prepare_checkpoint, "remote"):
        return cast("GymCoordinator", actor)
    return cast("GymCoordinator", _RemoteActor(actor))


class _RemoteActor:
    """Turns `await remote.method(...)` into `await handle.method.remote(...)`."""

    def __init__(self, handle: Any) -> None:
        self._handle = handle

    def __getattr__(self, method: str) -> Any:
        return partial(_call_remote, getattr(self._handle, method))


async def _call_remote(method: Any, *args: Any, **options: Any) -> Any:
    """Call a remote method, and return its result or raise its error without Ray's wrapper."""
    import ray
    from ray import exceptions

    reference = method.remote(*args, **options)
    try:
        return await reference
    except asyncio.CancelledError:
        ray.cancel(reference)  # or the actor would keep polling for an attempt that has ended
        raise
    except exceptions.RayTaskError as failure:
        raise failure.cause from failure
    except exceptions.RayError as failure:
        raise Unavailable(
            f"The coordinator's Ray actor is unreachable ({failure}). Start it again."
        ) from failure
