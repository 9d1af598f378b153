"""The automatic interval: save as often as the rollouts can afford (S18)."""

from __future__ import annotations

from collections import deque

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved, SaveOutcome, Skipped

MIN_INTERVAL_S = 1.0
CREDIT_S = 60.0  # the longest stretch of cheap saves that pays for a later, expensive one
GROWTH = 8.0  # relative to the longest recent interval


class AutoInterval:
    """Chooses the time from the end of one periodic save to the start of the next.

    It is a token bucket. A save that costs a rollout 20 ms, at a share of 1%, is paid for after 2
    seconds.

    Attributes:
        interval_s: The time to wait before the next save.
    """

    def __init__(self, config: EngineConfig, now_s: float) -> None:
        self._share, self._max_s = config.max_lost_share, config.max_backoff_s
        self.interval_s = min(MIN_INTERVAL_S, self._max_s)
        self._paid_at_s = now_s
        self._recent = deque([(now_s, self.interval_s)])  # when each interval began, and its length

    def update(self, outcome: SaveOutcome, now_s: float) -> None:
        """Choose the next interval, after a save that has just ended."""
        # A slow store costs released rollouts nothing, but it still needs idle time between saves.
        took_s = 0.0 if isinstance(outcome, Skipped) else sum(outcome.phases.values())
        owed_s = max(self._paid_at_s - now_s, -CREDIT_S) + lost_s(outcome) / self._share
        # It shrinks slowly, because the next save may meet the same slow tool.
        wanted_s = max(MIN_INTERVAL_S, owed_s, took_s, self.interval_s / 2)
        self.interval_s = min(wanted_s, self._max_s, GROWTH * self._longest_recent_s(now_s))
        self._paid_at_s = now_s + min(owed_s, self.interval_s)  # what the limits cut off is waived
        self._recent.append((now_s, self.interval_s))

    def _longest_recent_s(self, now_s: float) -> float:
        """Forget intervals older than twice `max_backoff_s`, and return the longest left."""
        while len(self._recent) > 1 and self._recent[0][0] < now_s - 2 * self._max_s:
            self._recent.popleft()
        return max(interval_s for _, interval_s in self._recent)


def lost_s(outcome: SaveOutcome) -> float:
    """Return how much time a save has cost the average rollout."""
    if isinstance(outcome, Skipped) or not outcome.pause_s:
        return 0.0
    if not isinstance(outcome, Saved):
        return outcome.pause_s
    # The precopy competes with rollouts for their event loops. That is taken to delay as large a
    # part of them as the pause did: nearly none if model calls are long, and all if they are short.
    busy_s = outcome.pause_s + outcome.phases.get("precopy", 0.0)
    return busy_s * outcome.waited_s / outcome.pause_s
