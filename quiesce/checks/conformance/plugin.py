"""The methods that a participant's author implements, and the event loop that runs each test."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

from quiesce.checks import virtual_time
from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.participant import Participant

# Without a network in between, a cancelled call has really ended and cannot arrive late.
IN_PROCESS = "it lives in the trainer's process: nothing arrives late, and it dies with the engine"
Main = Callable[[Any], Awaitable[None]]


"""The reason for `no_lease` and `no_fence` of a participant in the trainer's own process."""


class ConformanceBase:
    """The base class of the conformance tests. Each test gets a new instance.

    Everything that it creates is closed at the end of the test. To skip the tests of a rule that
    does not apply, set one of the `no_*` attributes or `fresh_only` to the reason.

    Attributes:
        no_hold: Nothing needs to be paused between `prepare` and `resume`.
        no_lease: No message reaches it from another process (`IN_PROCESS`).
        no_fence: As for `no_lease`.
        no_hand_over: Its restore is always finished by the process that began it.
        no_staging: `restore` applies the saved state at once, and `rollback` undoes that.
        fresh_only: It can be restored only into a new instance.
        virtual_time: Use a simulated clock and keep snapshots in memory. The participant must use
            no threads, sockets or files that others write.
        folder: An empty folder for the current test. The snapshot root, `root`, is inside it.
    """

    no_hold = no_lease = no_fence = no_hand_over = no_staging = fresh_only = ""
    virtual_time = False
    # These are below `limit_s`, so that the engine names a hanging step before the test times out.
    config = EngineConfig(
        prepare_timeout_s=15,
        commit_timeout_s=15,
        cut_timeout_s=15,
        resume_timeout_s=15,
        restore_timeout_s=15,
    )
    limit_s = 60.0  # on the real clock
    folder: Path

    @pytest.fixture(autouse=True)
    def _folder(self, tmp_path: Path) -> None:
        """Set `folder` to a new temporary folder before each test."""
        self.folder = tmp_path

    @property
    def root(self) -> Path:
        """The folder that holds the current test's snapshots."""
        return self.folder / "snapshots"

    # -- for subclasses to implement -----------------------------------------------------------

    async def make(self) -> Any:
        """Return a new, unused participant."""
        raise NotImplementedError

    async def work(self, one: Any, number: int) -> None:
        """Change the participant's state as a rollout would, differently for each number.

        While the participant is paused, wait for it to resume, raise `Refused`, or return without a
        change.
        """
        raise NotImplementedError

    async def observe(self, one: Any) -> Any:
        """Return all that a restore must bring back, as a value to compare, even while paused."""
        raise NotImplementedError

    async def is_held(self, one: Any) -> bool:  # noqa: ARG002
        """Return whether the participant `one` is paused and blocking work.

        You need not implement this method if your suite sets `no_hold` to say that it never pauses.
        """
        if self.no_hold:
            return False
        raise NotImplementedError

    async def crash_and_replace(self, one: Any) -> Any:
        """Kill all of the participant's processes, and return a new participant in its place."""
        await self.close(one)
        return await self.make()

    async def in_another_process(self, one: Any) -> Any:
        """Return the participant `one` as a second trainer process would create it.

        The new object talks to the same servers, but shares no memory with `one`. If `one` is
        itself the server, not a client, return `one`.
        """
        raise NotImplementedError(
            "Implement in_another_process, or set no_hand_over to the reason why it does not apply."
        )

    async def close(self, one: Any) -> None:
        """Clean up what `make` started. It is called once for each participant."""

    def others(self, one: Any) -> Iterable[Participant]:
        """Return the participants that this one needs. By default, each gets a stand-in."""
        return [MemoryParticipant(name) for name in sorted(one.called_by | one.calls)]

    def barrier(self, one: Any) -> Callable[[], AbstractAsyncContextManager[None]] | None:  # noqa: ARG002
        """Return the lock that blocks writes to the participant `one` during a save, or None.

        An example is `barrier.cut` of a `DataPlane`.
        """
        return None

    # -- used by the suite ---------------------------------------------------------------------

    def run(self, main: Coroutine[Any, Any, None], *, virtual: bool | None = None) -> None:
        """Run one test on a new event loop.

        Args:
            main: The test's coroutine.
            virtual: Whether to use simulated time. The default is `virtual_time`.
        """

        async def limited() -> None:
            """Await the test, and raise TimeoutError after `limit_s`."""
            async with asyncio.timeout(self.limit_s):
                await main

        if self.virtual_time if virtual is None else virtual:
            virtual_time.run(main)
        else:
            asyncio.run(limited())


def skip_because(reason: str) -> None:
    """Skip the test if the author gave a reason why its rule does not apply."""
    if reason:
        pytest.skip(reason)


# -- running async tests under plain pytest --------------------------------------------------------


def run_by(
    runner: Callable[[Any, Main], None],
) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Return a decorator that makes `async def test(self, subject, ...)` a synchronous test.

    `runner(self, main)` creates the object under test and runs `main(subject)` on an event loop.
    pytest supplies the remaining arguments.
    """

    def decorate(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        """Turn an async test into a synchronous one whose second argument `runner` supplies."""

        def run_test(self: Any, *arguments: Any, **options: Any) -> None:
            runner(self, lambda subject: test(self, subject, *arguments, **options))

        functools.update_wrapper(run_test, test)
        del run_test.__wrapped__  # type: ignore[attr-defined]  # pytest would unwrap it
        own, _, *others = inspect.signature(test).parameters.values()
        run_test.__signature__ = inspect.Signature([own, *others])  # type: ignore[attr-defined]
        return run_test

    return decorate


in_loop = run_by(lambda suite, main: suite.run(main))
