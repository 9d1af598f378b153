"""Decides how often to save, and how long each step of a save with a deadline may take."""

from __future__ import annotations

import asyncio
from collections import deque

from attrs import field, frozen

from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Aborted, AbortReason, Saved, SaveOutcome, Skipped, SkipReason
from quiesce.fsm.tables.save import RULES

MAX_RESPONSE_S = 5.0
RELEASE_S = 1.0  # a release gets this much even after the deadline (S6)
PREEMPTED = "save_before() needed the time"

MIN_INTERVAL_S = 1.0
# Failed saves stop a job by their number, so this pace gives a full disk minutes to recover (S9).
DISK_RETRY_S = 2.5
_DISK_FAULTS = SkipReason.NO_ROOM, AbortReason.IO_ERROR
CREDIT_S = 60.0  # the longest stretch of cheap saves that pays for a later, expensive one
GROWTH = 2.0  # relative to the longest recent interval
RECENT_SAVES = 30
OUTLIERS = 2  # A stalled process can delay the save that meets it, and the next one.


def now_s() -> float:
    """Return the running event loop's time in seconds."""
    return asyncio.get_running_loop().time()


@frozen
class SaveBudget:
    """The time available to a save with a deadline: `total_s` seconds from `begun_s`.

    Attributes:
        write_s: How long writing took recently, if known.
    """

    total_s: float
    write_s: float | None = None
    begun_s: float = field(factory=now_s)

    @property
    def end_s(self) -> float:
        """The save's deadline, on the event loop's clock."""
        return self.begun_s + self.total_s

    @property
    def work_deadline_s(self) -> float:
        """The time by which everything except the release must be done."""
        return self.end_s - min(RELEASE_S, self.total_s / 20)

    @property
    def response_timeout_s(self) -> float:
        """How long a server may take to respond to a short message before it counts as silent."""
        return min(MAX_RESPONSE_S, self.total_s / 10)

    @property
    def reserve_s(self) -> float:
        """The seconds reserved for writing the snapshot, rather than waiting for slow rollouts.

        Leaving out a slow rollout loses only that one, whereas a late write loses all of them.
        """
        return self.total_s / 2 if self.write_s is None else max(self.total_s / 4, 2 * self.write_s)

    def share_s(self) -> float:
        """Return how long a single wait may take: half of the time left, so later ones get some."""
        return max(RELEASE_S, self.end_s - now_s()) / 2

    def deadline_s(self, step: str) -> float:
        """Return the time, on the event loop's clock, by which this step of the save must end."""
        return (
            max(self.end_s, now_s() + RELEASE_S)
            if step in RULES.releasing
            else self.work_deadline_s
        )

    def target_s(self, step: str) -> float:
        """Return the soft deadline given to the step's hooks. A small overrun does not abort.

        Servers stop waiting for slow rollouts at the soft deadline of `prepare`. The `drain` step
        waits for the servers, so its soft deadline must be later.
        """
        left_s = max(0.0, self.work_deadline_s - now_s())
        patience_s = max(left_s - self.reserve_s, left_s / 10)
        shares_s = {
            "pause": left_s / 10,
            "prepare": patience_s,
            "drain": patience_s + min(patience_s, (left_s - patience_s) / 4),
        }
        return now_s() + shares_s[step] if step in shares_s else self.deadline_s(step)


class _OutlierFilter:
    """Limits a measurement to what recurs, since a single accident predicts nothing."""

    def __init__(self) -> None:
        self._recent = deque([0.0] * OUTLIERS, maxlen=RECENT_SAVES)

    def limit(self, value: float) -> float:
        """Record the value, and cap it at the largest recent one that is not an outlier."""
        self._recent.append(value)
        return min(value, sorted(self._recent, reverse=True)[OUTLIERS])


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
        self._costs = _OutlierFilter()
        self._durations = _OutlierFilter()
        self._recent = deque([(now_s, self.interval_s)])  # when each interval began, and its length

    def update(self, outcome: SaveOutcome, now_s: float) -> None:
        """Choose the next interval, after a save that has just ended."""
        took_s = 0.0
        owed_s = max(self._paid_at_s - now_s, -CREDIT_S)
        if not isinstance(outcome, Skipped):
            took_s = self._durations.limit(sum(outcome.phases.values()))
            owed_s += self._costs.limit(lost_s(outcome)) / self._share
        # A slow store costs released rollouts nothing, but it still needs idle time between saves.
        wanted_s = max(MIN_INTERVAL_S, owed_s, took_s)
        if isinstance(outcome, Skipped | Aborted) and outcome.reason in _DISK_FAULTS:
            wanted_s = max(wanted_s, DISK_RETRY_S)
        self.interval_s = min(wanted_s, self._max_s, GROWTH * self._longest_recent_s(now_s))
        self._paid_at_s = now_s + min(owed_s, self.interval_s)  # what the limits cut off is waived
        self._recent.append((now_s, self.interval_s))

    def _longest_recent_s(self, now_s: float) -> float:
        """Return the longest recently chosen interval between saves.

        Choices made more than twice `max_backoff_s` ago are forgotten, except for the latest.
        """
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
