"""Tracks which servers were sent a hold, so that the release reaches all of them."""

from __future__ import annotations

from collections.abc import Iterable

from quiesce.fsm.ports.store import Fence


class HeldServers:
    """The servers that were sent the newest hold, and which of them confirmed it (S6)."""

    def __init__(self) -> None:
        # By fence and server name, the instance id of the process that confirmed the hold. It is ""
        # if the server reported no id, and None if it has not confirmed.
        self._told: dict[Fence, dict[str, str | None]] = {}

    def add(self, fence: Fence, name: str) -> None:
        """Record that this server is being asked to pause, and forget any other fence's servers."""
        self._told = {fence: self._told.get(fence, {})}  # a newer hold ends the older (H1)
        self._told[fence].setdefault(name, None)

    def confirm(self, fence: Fence, name: str, instance: str = "") -> None:
        """Record that this server has confirmed its pause, with the id of its process."""
        if name in self._told.get(fence, ()):
            self._told[fence][name] = instance

    def remove(self, fence: Fence, name: str) -> None:
        """Record that this server has resumed."""
        self._told.get(fence, {}).pop(name, None)

    def confirmed(self, fence: Fence | None) -> dict[str, str]:
        """Return the process instance id, or "", of each server that confirmed this pause."""
        told = {} if fence is None else self._told.get(fence, {})
        return {name: instance for name, instance in told.items() if instance is not None}

    def to_release(self, fence: Fence, everybody: Iterable[str]) -> frozenset[str]:
        """Return the servers to release, or all if the fence is unknown, as after a restart."""
        return frozenset(self._told.get(fence, everybody))
