"""Keeps a status line at the bottom of a terminal, below whatever any process of a run prints."""

from __future__ import annotations

import contextlib
import os
import select
import sys
import termios
import threading
from collections.abc import Iterator

STDOUT = 1
STDERR = 2
POLL_S = 0.1
READ_BYTES = 1 << 16
_CLEAR_LINE = b"\r\x1b[K"


@contextlib.contextmanager
def open_console() -> Iterator[Console | None]:
    """Take over the terminal, or yield None if stderr is not one that can redraw a line.

    Processes that start in the block write to a pseudo-terminal, so they still buffer by line and
    use colours.
    """
    with contextlib.ExitStack() as stack:
        console = None
        if sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
            with contextlib.suppress(OSError):  # A container may have no pseudo-terminal to give.
                console = stack.enter_context(_relaying(*os.openpty()))
        yield console


@contextlib.contextmanager
def _relaying(reader: int, writer: int) -> Iterator[Console]:
    modes = termios.tcgetattr(writer)
    modes[1] &= ~termios.OPOST  # The real terminal translates the line ends.
    termios.tcsetattr(writer, termios.TCSANOW, modes)
    termios.tcsetwinsize(writer, termios.tcgetwinsize(STDERR))
    originals = {stream: os.dup(stream) for stream in (STDOUT, STDERR) if os.isatty(stream)}
    console = Console(originals[STDERR])
    stopped = threading.Event()
    # In a thread, so that a busy event loop blocks no process that prints.
    relay = threading.Thread(target=console.relay, args=(reader, stopped), daemon=True)
    relay.start()
    try:
        for stream in originals:
            os.dup2(writer, stream)
        yield console
    finally:
        for stream, original in originals.items():
            os.dup2(original, stream)
        stopped.set()
        relay.join()
        for descriptor in (reader, writer, *originals.values()):
            os.close(descriptor)


class Console:
    """A terminal with a status line."""

    def __init__(self, terminal: int) -> None:
        self._terminal = terminal
        self._status = b""

    @property
    def columns(self) -> int:
        try:
            return os.get_terminal_size(self._terminal).columns or 80
        except OSError:
            return 80

    def show(self, status: str) -> None:
        """Replace the status line. It is drawn by `relay`, so this never waits for the terminal."""
        self._status = status[: self.columns - 1].encode()

    def relay(self, reader: int, stopped: threading.Event) -> None:
        """Copy complete lines from `reader` to above the status line, until `stopped` is set."""
        poll = select.poll()
        poll.register(reader, select.POLLIN)
        unfinished = b""
        drawn = b""
        while (is_ready := bool(poll.poll(POLL_S * 1000))) or not stopped.is_set():
            data = unfinished + (os.read(reader, READ_BYTES) if is_ready else b"")
            lines, newline, unfinished = data.rpartition(b"\n")
            if len(unfinished) >= READ_BYTES:
                lines, newline, unfinished = data, b"\n", b""
            if newline or drawn != self._status:
                drawn = self._status
                self._write(_CLEAR_LINE + lines + newline + drawn)
        self._write(
            _CLEAR_LINE + b"".join(line + b"\n" for line in (unfinished, self._status) if line)
        )

    def _write(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # A run outlives a terminal that was closed.
            while data:
                data = data[os.write(self._terminal, data) :]
