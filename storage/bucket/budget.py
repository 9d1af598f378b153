"""Bounds the bytes that threads have in flight together."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator


class ByteBudget:
    """A semaphore that counts bytes. A transfer that exceeds the whole budget runs alone."""

    def __init__(self, total_bytes: int) -> None:
        self._total_bytes = total_bytes
        self._free_bytes = total_bytes
        self._freed = threading.Condition()

    @contextlib.contextmanager
    def taking(self, size_bytes: int) -> Iterator[None]:
        """Wait until so many bytes are free, and hold them in the block."""
        size_bytes = min(size_bytes, self._total_bytes)
        with self._freed:
            self._freed.wait_for(lambda: self._free_bytes >= size_bytes)
            self._free_bytes -= size_bytes
        try:
            yield
        finally:
            with self._freed:
                self._free_bytes += size_bytes
                self._freed.notify_all()
