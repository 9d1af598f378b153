"""Processes long messages in a thread, so that they do not block the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from quiesce.participants.gym.protocol import wire

LONG_BYTES, LONG_LISTS = 1 << 16, 500  # a few ms of work


async def offload_if_long[T](message: Any, work: Callable[[], T]) -> T:
    """Return `work()`, running it in a thread if the message that it processes is long.

    `message` may also be a dict of messages by server name. It must not change meanwhile.
    """
    return await offload_if(_is_long(message), work)


async def offload_if[T](is_long: bool, work: Callable[[], T]) -> T:
    """Return `work()`, running it in a thread if `is_long`."""
    return await asyncio.to_thread(work) if is_long else work()


def _is_long(message: Any) -> bool:
    """Return whether processing this message could block the event loop noticeably."""
    if isinstance(message, dict):
        return any(map(_is_long, message.values()))
    if isinstance(message, bytes):
        return len(message) > LONG_BYTES
    if isinstance(message, wire.WireReport):
        lists = message.continuations, message.revisions, message.rows, message.finished
        return sum(map(len, lists)) > LONG_LISTS
    return isinstance(message, wire.Precopy) and len(message.continuations) > LONG_LISTS
