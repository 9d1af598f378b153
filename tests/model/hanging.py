"""A deliberately hanging test, which only `test_watchdog.py` runs, to check how it is ended."""

from __future__ import annotations

import asyncio

from hypothesis import given, strategies


@given(strategies.integers())
def test_hangs(number: int) -> None:
    asyncio.run(waits_for_what_never_comes())


async def waits_for_what_never_comes() -> None:
    await asyncio.wait({asyncio.create_task(stays_ready(), name="the culprit")})


async def stays_ready() -> None:
    while True:  # noqa: ASYNC110  that is the point
        await asyncio.sleep(0)
