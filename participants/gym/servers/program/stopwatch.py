"""Measures how long a program has been active."""

from __future__ import annotations

from quiesce.participants.gym.servers.hold.state import now_s

# The reasons for which a stopwatch can be stopped.
STARTING, HELD, RETRYING = "starting", "held", "retrying"


class Stopwatch:
    """Measures active time, which passes only while no reason to stop is set (P16)."""

    def __init__(self) -> None:
        self._reasons, self._since_s = {STARTING}, now_s()
        self._active_s = self._stopped_s = 0.0

    @property
    def active_s(self) -> float:
        return self._active_s + (0.0 if self._reasons else now_s() - self._since_s)

    @property
    def stopped_s(self) -> float:
        return self._stopped_s + (now_s() - self._since_s if self._reasons else 0.0)

    def reset(self, active_s: float) -> None:
        """Stop the clock for a new start of the program, and set it to `active_s`."""
        self.set(STARTING, stopped=True)
        self._active_s = active_s

    def set(self, reason: str, *, stopped: bool) -> None:
        """Add or remove one reason to be stopped. The clock runs while there is none."""
        self._active_s, self._stopped_s, self._since_s = self.active_s, self.stopped_s, now_s()
        (self._reasons.add if stopped else self._reasons.discard)(reason)
