"""What is saved of a sandbox that is used as a tool: a save point, and the commands it has run."""

from __future__ import annotations

from typing import Any

import msgspec
from attrs import evolve, field, frozen

from quiesce.sandboxes.backends.archive import StateArchive
from quiesce.sandboxes.backends.port import State
from quiesce.storage.disk.contents import Contents

Chunks = tuple[str, ...]  # the digests of a value's consecutive pieces in `Contents`
CHUNK_BYTES = 1 << 20


@frozen
class LoggedCommand:
    """A command that has ended.

    Attributes:
        id: A random name for the sandbox's state after the command.
        key: Identifies the caller's request, so that a repeat gets the same result.
        call: The `TerminalCall`. It is stored only for a re-execution.
        idle_s: The time between the previous command's end and this one's start.
        restored_by: How the sandbox was restored just before the command, or "".
    """

    id: str
    key: str
    call: Chunks
    result: Chunks
    idle_s: float
    took_s: float
    restored_by: str


@frozen
class SavedShell:
    """An idle persistent shell, as data.

    Attributes:
        script: The bash script that gives a new shell its state.
        pid: Its process id, which the new shell gets too.
        last_pid: The newest process id in its sandbox.
        age_s: The value of its variable SECONDS.
    """

    script: Chunks
    user: str | None
    pid: int
    last_pid: int
    age_s: int


@frozen
class TerminalSavePoint:
    """A sandbox's state after its first `commands` commands.

    Attributes:
        idle_s: The time since the last of those commands had ended.
        in_flight: The key of the command that was running, or "".
        shell: The persistent shell, if one was running and `state` has only files.
    """

    commands: int
    state: State
    idle_s: float
    in_flight: str
    shell: SavedShell | None = None


@frozen
class CommandLog:
    """The commands of one sandbox, and its newest save point.

    Attributes:
        processes: What was running when a save was last refused, with the number of commands by
            then. A re-execution must arrive at the same processes.
    """

    task: dict[str, Any] = field(factory=dict, repr=False)
    commands: tuple[LoggedCommand, ...] = ()
    point: TerminalSavePoint | None = None
    processes: tuple[int, tuple[str, ...]] | None = None

    @property
    def saved_commands(self) -> int:
        """The number of commands whose effects are in the save point."""
        return self.point.commands if self.point else 0

    def truncated(self, count: int) -> CommandLog:
        """Return the log of the first `count` commands."""
        point = self.point if self.saved_commands <= count else None
        processes = self.processes if self.processes and self.processes[0] <= count else None
        return CommandLog(self.task, self.commands[:count], point, processes)

    def with_files(self, digests: frozenset[str]) -> CommandLog:
        """Return a copy whose save point names these contents."""
        if self.point is None:
            return self
        state = evolve(self.point.state, contents=digests)
        return evolve(self, point=evolve(self.point, state=state))

    def needed(self) -> frozenset[str]:
        """Return the digests of all contents that the log refers to."""
        files = self.point.state.contents if self.point else frozenset()
        script = self.point.shell.script if self.point and self.point.shell else ()
        return files.union(script, *(command.call + command.result for command in self.commands))


@frozen(eq=False)
class SavedTerminal:
    """A log, with the contents that it refers to."""

    log: CommandLog = field(factory=CommandLog)
    contents: Contents = field(factory=Contents)

    def store(self, value: object) -> Chunks:
        """Add a value to the contents."""
        data = msgspec.msgpack.encode(value)
        starts = range(0, len(data), CHUNK_BYTES)
        return tuple(self.contents.add(data[start : start + CHUNK_BYTES]) for start in starts)

    def load[T](self, chunks: Chunks, kind: type[T]) -> T:
        """Read a value that `store` has added."""
        return msgspec.msgpack.decode(b"".join(map(self.contents.get, chunks)), type=kind)

    def write(self, archive: StateArchive, name: str) -> None:
        """Store the terminal outside the snapshots. This blocks."""
        archive.write(name, msgspec.json.encode(self.log), self.log.needed(), self.contents)

    @classmethod
    def read(cls, archive: StateArchive, name: str) -> SavedTerminal | None:
        """Return a stored terminal, or None if it is missing or damaged. This blocks."""
        found = archive.read(name, contents := Contents())
        return cls(msgspec.json.decode(found[0], type=CommandLog), contents) if found else None
