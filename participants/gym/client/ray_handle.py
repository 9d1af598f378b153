"""Wraps a Ray actor handle, so that it can be called like a local actor."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, cast

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.participants.gym.client.actor import GymCoordinator


def as_local_actor(actor: Any) -> GymCoordinator:
    """Return a local actor unchanged, or wrap a Ray handle so that it behaves like one."""
    if not hasattr(getattr(actor, "prepare_checkpoint", None), "remote"):
        return cast("GymCoordinator", actor)
    return cast("GymCoordinator", RemoteActor(actor, "the coordinator", " Start it again."))


class RemoteActor:
    """Turns `await remote.method(...)` into `await handle.method.remote(...)`.

    A call raises `Unavailable` if the actor is unreachable. The message has `name` and `advice`.
    """

    def __init__(self, handle: Any, name: str, advice: str = "") -> None:
        self._handle, self._name, self._advice = handle, name, advice

    def __str__(self) -> str:
        return self._name

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, getattr(self._handle, method))

    async def _call(self, method: Any, *args: Any, **options: Any) -> Any:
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
                f"The Ray actor of {self} is unreachable ({failure}).{self._advice}"
            ) from failure
