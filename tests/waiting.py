"""Let the other tasks of the loop run: bounded, and without a clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress


async def until(condition: Callable[[], object]) -> None:
    """As far as it takes for the condition to hold."""
    for _ in range(20_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("the condition never came to hold")


async def settle(rounds: int = 200) -> None:
    """As far as they come."""
    for _ in range(rounds):
        await asyncio.sleep(0)


async def hung_up(listener: asyncio.Server, writers: Iterable[asyncio.StreamWriter]) -> None:
    """Stop listening, and wait until each connection is closed: what is left open when its event
    loop ends is found by a later test's garbage collection."""
    listener.close()
    for writer in writers:
        writer.close()  # a client that timed out while it connected never closes its end
        with suppress(ConnectionError):
            await writer.wait_closed()
