"""Remembers across a crash which rollouts were sent, including those that no snapshot has."""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Callable
from pathlib import Path

from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.storage.disk.durable import set_fd_mode

FILE = ".sent"
_POSITION = struct.Struct("<qq")  # the number of a group, and of a rollout in it


class SentMark:
    """The position of the last rollout that a job has sent. Rollouts are first sent in order.

    The file is never synced, and its errors are ignored, because no rollout should wait for it.

    Args:
        position_of: Returns the place in that order of the group that has a number.
    """

    def __init__(self, position_of: Callable[[int], int]) -> None:
        self._position_of = position_of
        self._fd: int | None = None
        self._inherited = (-1, -1)
        self._latest = self._inherited

    def open(self, root: Path, mode: int) -> None:
        """Read how far the earlier processes got. The caller must hold the root's lock."""
        with contextlib.suppress(OSError, struct.error):
            self._fd = os.open(root / FILE, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, mode)
            if not (saved := os.pread(self._fd, _POSITION.size, 0)):
                set_fd_mode(self._fd, mode)
                return
            self._inherited = _POSITION.unpack(saved)
            self._latest = self._inherited

    def close(self) -> None:
        if self._fd is not None:
            with contextlib.suppress(OSError):
                os.close(self._fd)
            self._fd = None

    def advance(self, entry: LedgerEntry) -> bool:
        """Note that a rollout is being sent, and return whether an earlier process had sent it."""
        number = entry.group.removeprefix("p")
        if self._fd is None or not number.isdecimal():  # Forks have no place in the order.
            return False
        position = (self._position_of(int(number)), entry.generation)
        if position > self._latest:
            self._latest = position
            with contextlib.suppress(OSError):
                os.pwrite(self._fd, _POSITION.pack(*position), 0)
        return position <= self._inherited
