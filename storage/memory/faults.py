"""Fault injection for `MemoryStore`, which fails an operation, or delays or alters a publish."""

from __future__ import annotations

import asyncio
from typing import Literal, get_args

from attrs import define, field

Operation = Literal[
    "open",
    "begin",
    "write",
    "seal",
    "discard",
    "newest",
    "restored",
    "prune",
    "take_over",
    "begin_restore",
    "withdraw",
]
OPERATIONS = get_args(Operation)


@define
class PublishFault:
    """The scripted outcome of one publish. By default it is published and durable at once.

    Attributes:
        published: If False, the snapshot never appears.
        durable: If False, the fsync of the root fails.
        held: If True, `publish` does not return until `release` is called.
        renamed_early: If True, the snapshot appears while `publish` is still held, as if the
            rename's response were lost.
        reached: Set when the publish begins.
    """

    published: bool = True
    durable: bool = True
    held: bool = False
    renamed_early: bool = False
    reached: asyncio.Event = field(factory=asyncio.Event)
    _released: asyncio.Event = field(factory=asyncio.Event)

    def release(self, *, published: bool | None = None) -> None:
        """Let a held publish return, and override its outcome if `published` is given."""
        if published is not None:
            self.published = published
        self._released.set()

    async def wait(self) -> None:
        """Signal that the publish has begun and, if `held`, wait for `release`."""
        self.reached.set()
        if self.held:
            await self._released.wait()


@define
class _Failure:
    operation: str
    error: Exception
    on: int
    sticky: bool
    fired: bool = False


class Faults:
    """The faults to inject into a store. `calls` lists every operation that ran, in order."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        self._failures: list[_Failure] = []
        self._publishes: list[PublishFault] = []

    def fail(
        self,
        operation: Operation | Literal["any"],
        error: Exception,
        *,
        on: int = 1,
        sticky: bool = False,
    ) -> None:
        """Raise `error` from the `on`-th such operation from now, and later ones if `sticky`.

        "write" occurs once per file when a part is closed. "any" matches every operation.
        """
        self._failures.append(_Failure(operation, error, on, sticky))

    def next_publish(
        self,
        *,
        published: bool = True,
        durable: bool = True,
        held: bool = False,
        renamed_early: bool = False,
    ) -> PublishFault:
        """Script the outcome of the next publish. See `PublishFault` for the arguments."""
        fault = PublishFault(published, durable, held, renamed_early)
        self._publishes.append(fault)
        return fault

    def clear(self) -> None:
        """Remove all pending faults. A publish that is already held stays held until released."""
        self._failures.clear()
        self._publishes.clear()

    @property
    def fired(self) -> bool:
        """Whether every requested failure has occurred, which a test should assert."""
        return all(failure.fired for failure in self._failures)

    def check(self, operation: str) -> None:
        """Record an operation, and raise the error that is scheduled for it, if any."""
        self.calls.append(operation)
        for failure in self._failures:
            if failure.operation not in (operation, "any"):
                continue
            failure.on -= 1
            if failure.on == 0 or (failure.sticky and failure.on < 0):
                failure.fired = True
                raise failure.error

    def take_publish(self) -> PublishFault:
        """Record a publish, and return its scripted outcome, or else a successful one."""
        self.calls.append("publish")
        return self._publishes.pop(0) if self._publishes else PublishFault()
