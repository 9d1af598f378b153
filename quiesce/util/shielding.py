"""Protects work from its caller's cancellation, in the same way on every Python."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Like `asyncio.shield`, which from Python 3.14 logs every error that follows a cancellation.

    Such errors are expected here, as when an aborted save stops its upload.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if inner.cancelled():
            outer.cancel()
            return
        error = inner.exception()
        if outer.cancelled():
            return
        if error is None:
            outer.set_result(inner.result())
        else:
            outer.set_exception(error)

    inner.add_done_callback(pass_on)
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer
