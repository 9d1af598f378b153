"""Divides the time of a save with a deadline among its steps (S14)."""

from __future__ import annotations

import asyncio

from attrs import field, frozen

from quiesce.fsm.tables.save import RULES

MAX_ANSWER_S = 5.0
RELEASE_S = 1.0  # a release gets this much even after the deadline (S6)
MADE_WAY = "save_before() needed the time"


def now_s() -> float:
    """Return the running event loop's time in seconds."""
    return asyncio.get_running_loop().time()


@frozen
class Budget:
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
    def last_s(self) -> float:
        """The time by which everything except the release must be done."""
        return self.end_s - min(RELEASE_S, self.total_s / 20)

    @property
    def answer_s(self) -> float:
        """How long a server may take to respond to a short message before it counts as silent."""
        return min(MAX_ANSWER_S, self.total_s / 10)

    @property
    def reserve_s(self) -> float:
        """The time reserved for writing. A straggler costs one rollout, but a late write all."""
        return self.total_s / 2 if self.write_s is None else max(self.total_s / 4, 2 * self.write_s)

    def share_s(self) -> float:
        """Return the limit for one wait that others will follow: half of the remaining time."""
        return max(RELEASE_S, self.end_s - now_s()) / 2

    def deadline_s(self, step: str) -> float:
        """Return the time at which the step is late."""
        return max(self.end_s, now_s() + RELEASE_S) if step in RULES.releasing else self.last_s

    def target_s(self, step: str) -> float:
        """Return the deadline that the step's hooks see. Overrunning it a little does not abort.

        Servers give up on stragglers at the target of `prepare`, so that of `drain` must be later.
        """
        left_s = max(0.0, self.last_s - now_s())
        patience_s = max(left_s - self.reserve_s, left_s / 10)
        shares_s = {
            "pause": left_s / 10,
            "prepare": patience_s,
            "drain": patience_s + min(patience_s, (left_s - patience_s) / 4),
        }
        return now_s() + shares_s[step] if step in shares_s else self.deadline_s(step)
