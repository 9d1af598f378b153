"""Measures how long a program has been active."""

from __future__ import annotations

from quiesce.participants.gym.servers.hold.state import now_s

# Why a stopwatch is stopped.
STARTING, HELD, RETRYING = "starting", "held", "retrying"


class Stopwatch:
    """Runs while there is no reason to stop it (P16)."""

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
        """Stop it for a new start of the program, which has been active for this long."""
        self.set(STARTING, stopped=True)
        self._active_s = active_s

    def set(self, reason: str, *, stopped: bool) -> None:
        self._active_s, self._stopped_s, self._since_s = self.active_s, self.stopped_s, now_s()
        (self._reasons.add if stopped else self._reasons.discard)(reason)
