"""What a program server asks of a sandbox (specs/programs.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from attrs import field, frozen

from quiesce.participants.sandbox.contents import Contents


class SandboxError(Exception):
    """A sandbox cannot do what it was asked. The message says why."""


class IncompleteState(SandboxError):
    """Raised by `Sandbox.save` while the sandbox has state that a restore would lose, such as a
    running process. The message names that state. The rollout continues and keeps its previous save
    point, and the next model call tries again."""


@frozen(kw_only=True)
class Launch:
    """One start of a program.

    name: unique to this start; the other methods of `Sandbox` get it too. files: text to write
    before the start, by path below the home folder. door: the URL that the program must reach.
    """

    name: str
    task: Mapping[str, Any]
    command: Sequence[str]
    env: Mapping[str, str] = field(repr=False)
    files: Mapping[str, str] = field(repr=False)
    door: str = field(repr=False)


@frozen
class State:
    """A sandbox's files at one instant.

    value: any JSON, such as the id of a service's snapshot. contents: the digests in `Contents`
    that it needs; snapshots store those bytes. external: it occupies storage elsewhere, so
    `Sandbox.forget` is called for it.
    """

    value: Any
    contents: frozenset[str] = frozenset()
    external: bool = True


@frozen
class Exit:
    """How a command ended. code: negative for a signal. output: the end of stdout and stderr."""

    code: int
    output: str


class Program(Protocol):
    """A started program. records_commands: its shell commands go through the door, so that a
    replay can answer them from the record."""

    @property
    def records_commands(self) -> bool: ...

    async def wait(self) -> Exit:
        """Raises SandboxError if the sandbox died first."""

    async def run(self, command: Sequence[str]) -> Exit:
        """Run another command in its workspace, for the reward."""


class Sandbox(Protocol):
    """Runs programs, one sandbox for each. `save` and `put` are called only while the program waits
    for the model, and never at the same time.

    contents: bytes by digest. It has those of the state that was last given or returned.
    """

    async def start(self, launch: Launch, state: State | None, contents: Contents) -> Program:
        """Start the program on the saved files; without a state, on the task's image."""

    async def save(self, name: str, contents: Contents) -> State:
        """The files as they are now. Raises IncompleteState if a restore needs more than that."""

    async def put(self, name: str, state: State, contents: Contents) -> None:
        """Undo what the program changed since it started from this state. Raises SandboxError
        if that fails. A sandbox that records no commands may do nothing."""

    async def stop(self, name: str) -> None:
        """End every process and remove the sandbox. Also called after a `start` that failed."""

    async def forget(self, states: Sequence[State]) -> None:
        """No snapshot needs these external states any more. A state may be named again."""
