"""Runs async tests under plain pytest, without a plugin."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

Main = Callable[[Any], Awaitable[None]]


def run_by(
    runner: Callable[[Any, Main], None],
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Return a decorator that makes `async def test(self, given, ...)` a synchronous test.

    `runner(self, main)` creates `given` and runs `main(given)` on an event loop. pytest supplies
    the remaining arguments.
    """

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        """Turn an async test into a synchronous one whose second argument `runner` supplies."""

        def run_test(self: Any, *arguments: Any, **options: Any) -> None:
            runner(self, lambda given: test(self, given, *arguments, **options))

        functools.update_wrapper(run_test, test)
        del run_test.__wrapped__  # type: ignore[attr-defined]  # pytest would unwrap it
        own, _, *others = inspect.signature(test).parameters.values()
        run_test.__signature__ = inspect.Signature([own, *others])  # type: ignore[attr-defined]
        return run_test

    return decorate


in_loop = run_by(lambda suite, main: suite.run(main))
