"""Tells code whether it runs inside the block of `engine.paused`, or in a task started there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from quiesce.fsm.ports.store import Fence

# A list that is emptied when the block ends, because tasks keep their copy of the context.
_FENCE = ContextVar[list[Fence]]("the fence of the enclosing pause")


@contextmanager
def inside_pause(fence: Fence) -> Iterator[None]:
    """Mark the block, and tasks started in it, as running inside the pause with this token.

    `enclosing_pause` returns the token there.
    """
    _FENCE.set(enclosing := [fence])
    try:
        yield
    finally:
        enclosing.clear()


def enclosing_pause() -> Fence | None:
    """Return the fencing token of the `paused` block that the caller is in, or None."""
    return next(iter(_FENCE.get([])), None)
