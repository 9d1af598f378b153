"""Records a program's shell commands, and answers them from the journal in a replay."""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator
from itertools import takewhile
from typing import Literal

from quiesce.sandboxes.program.recorded_history import RecordedHistory
from quiesce.sandboxes.program.runs import ProgramRun
from quiesce.sandboxes.program.saver import Saver
from quiesce.storage.journal.journal import ReplayMismatch
from quiesce.storage.upgrade.replays import check_no_process_was_left
from quiesce.util.reply import Reply

COMMAND_BYTES = 1 << 21  # limit per record; the shell stand-in sends at most half as much output
RUN_BYTES, ENTRY_BYTES = 1 << 28, 1 << 10  # limit for a run's records; minimum charge per record
SHOWN_CHARS = 60  # characters of a command that the log shows

# Tells the shell stand-in how to run a command. "record" records its output. "setup" does too, and
# the shells that it starts also ask for a mode. "unrecorded" just runs it.
CommandMode = Literal["record", "setup", "unrecorded"]


class ShellCommands:
    """Decides how each shell command runs during one start of a program, and records it.

    The constructor raises ReplayMismatch if the saved run is known to have had processes that its
    save point lacks.

    Attributes:
        in_setup: Whether the program has yet to make its first model call.
    """

    def __init__(
        self, run: ProgramRun, saver: Saver, recorded: RecordedHistory, live: asyncio.Event
    ) -> None:
        self._run, self._saver, self._recorded, self._live = run, saver, recorded, live
        self.in_setup, self._remaining_bytes = True, RUN_BYTES
        self._setup_outputs = dict[str, bytes]()
        entries = run.saved.record().entries
        for entry in takewhile(lambda entry: entry.call is None, entries):
            if (
                entry.outcome is not None
                and (printed := recorded.command(entry.digest)) is not None
            ):
                self._setup_outputs[entry.digest] = printed
        check_no_process_was_left(entries)

    async def decide(self, arguments: bytes) -> bytes | CommandMode:
        """Return the command's recorded output, or a mode that says how to run it.

        `arguments` are the shell's arguments, joined by null bytes. Raises ReplayMismatch if a
        replay runs a command that the saved run did not.
        """
        if not self._live.is_set() and not self.in_setup:  # the setup always runs
            digest = digest_of(arguments)
            if (printed := self._recorded.command(digest)) is not None:
                return printed
            if (
                digest in self._setup_outputs
            ):  # a setup command that races with the first model call
                return self._setup_outputs.pop(digest)
            if self._recorded.left:
                raise ReplayMismatch(
                    f"the program runs `{command_excerpt(arguments)}`, and the saved run did not"
                )
            await self._live.wait()
        if reads_commands(arguments):
            return self._unrecorded("the program keeps a shell open and types its commands into it")
        if self._remaining_bytes <= 0:
            return self._unrecorded(
                f"the program's commands have printed more than {RUN_BYTES} bytes"
            )
        return "setup" if self.in_setup else "record"

    def _unrecorded(self, why: str) -> CommandMode:
        """Mark the run as not replayable, warn once with `why`, and return "unrecorded"."""
        self._saver.replayable = False
        self._run.warn(
            "shell",
            f"{why}, so it cannot be replayed. Resuming it needs a handoff, which gives the saved "
            "files and conversation to a new process",
        )
        return "unrecorded"

    async def record(self, digest: str, name: str, frames: AsyncIterator[bytes]) -> None:
        """Record a shell command and its output, which `frames` streams, in the journal.

        `digest` identifies the command in a replay, and `name` in log messages.
        """
        if self.in_setup and not self._live.is_set():
            async for _ in frames:  # the journal already contains the setup
                pass
            return
        run, body = self._run, bytearray()
        self._remaining_bytes -= ENTRY_BYTES
        entry = run.journal.begin_command(digest)
        if not self.in_setup:
            self._saver.commands[entry.number] = name
        try:
            async for piece in frames:
                stored = piece[: max(0, min(COMMAND_BYTES - len(body), self._remaining_bytes))]
                body += stored
                self._remaining_bytes -= len(stored)
        finally:
            self._saver.commands.pop(entry.number, None)
        run.journal.settle(entry, Reply(200, (), bytes(body)), run.run.attempt_index)

    @property
    def has_room(self) -> bool:
        """Whether another command may be recorded. The hard cap is twice RUN_BYTES per run."""
        return self._remaining_bytes > -RUN_BYTES


def digest_of(arguments: bytes) -> str:
    """Return the SHA-256 of a shell's arguments, which identifies the command in a replay."""
    return hashlib.sha256(arguments).hexdigest()


def reads_commands(arguments: bytes) -> bool:
    """Return whether a shell with these arguments reads its commands from stdin."""
    words = iter(arguments.split(b"\0") if arguments else ())
    for word in words:
        if word in (b"--version", b"--help") or not word.startswith((b"-", b"+")):
            return False  # the command after -c, or a script
        if re.fullmatch(rb"-[a-zA-Z]*s[a-zA-Z]*", word):
            return True
        if re.fullmatch(rb"[-+][a-zA-Z]*[oO]|--rcfile|--init-file", word):
            next(words, None)
    return True


def command_excerpt(arguments: bytes) -> str:
    """Return the start of the shell's last argument, which is the command after `-c`."""
    return arguments.rpartition(b"\0")[2][:SHOWN_CHARS].decode(errors="replace")
