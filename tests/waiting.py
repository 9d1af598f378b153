"""Helpers that let the event loop's other tasks run for a bounded number of rounds, not a time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress


async def until(condition: Callable[[], object]) -> None:
    """Let other tasks run until the condition holds."""
    for rounds in range(22_000):
        if condition():
            return
        if rounds >= 20_000:
            time.sleep(0.005)  # noqa: ASYNC251  On a busy machine, a thread may not have run yet.
        await asyncio.sleep(0)
    raise AssertionError("the condition never came to hold")


async def settle(rounds: int = 200) -> None:
    """Let other tasks run for `rounds` iterations of the event loop."""
    for _ in range(rounds):
        await asyncio.sleep(0)


async def hung_up(listener: asyncio.Server, writers: Iterable[asyncio.StreamWriter]) -> None:
    """Stop listening, and wait until each connection is closed. A connection that outlives its
    event loop would be reported by the garbage collector during a later test."""
    listener.close()
    for writer in writers:
        writer.close()  # A client that timed out while connecting never closes its end.
        with suppress(ConnectionError):
            await writer.wait_closed()
