"""Measures for how long a blocking codec stalls the calls of its tool."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator

from quiesce.fsm.running.timing import now_s

MIN_STALL_S = 0.25  # Shorter ones rarely delay a call, so their sum would understate a long one.
MAX_STALL_S = 600.0  # A tool that is silent for longer is taken to hang.
MAX_GAP_S = 0.005  # Methods that follow each other this closely are one stall.
BACKLOG_S = 1.0  # A request that is read this soon after a stall may have waited in it.


class CodecStalls:
    """The stalls of one server, which have lasted `total_s` together."""

    def __init__(self) -> None:
        self.total_s = 0.0
        self._current_s = 0.0
        self._total_before_s = 0.0
        self._returned_at_s = -math.inf
        self._stalled_at_s = -math.inf

    @property
    def has_backlog(self) -> bool:
        return now_s() - self._stalled_at_s < BACKLOG_S

    @contextlib.contextmanager
    def timing(self) -> Iterator[None]:
        """Enclose a call of one of the codec's methods."""
        began_s = now_s()
        if began_s - self._returned_at_s > MAX_GAP_S:
            self._current_s = 0.0
            self._total_before_s = self.total_s
        try:
            yield
        finally:
            self._returned_at_s = now_s()
            self._current_s += self._returned_at_s - began_s
            if self._current_s >= MIN_STALL_S:
                self.total_s = self._total_before_s + self._current_s
                self._stalled_at_s = self._returned_at_s
