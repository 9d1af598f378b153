"""What a crash would do to the unfinished rollouts (W80)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from attrs import frozen

from quiesce.fsm.ports.outcome import left_out
from quiesce.participants.gym.protocol.forecast import (
    FACT,
    GO_BACK,
    MAY_DIFFER,
    REPEAT_EFFECTS,
    REPEAT_TOOL_TIME,
    RUN_AGAIN,
)
from quiesce.participants.gym.protocol.wire import describe_reason

MUCH_TOOL_S = 60
CONTINUE = "would_continue"
START_OVER = "would_start_over"
_WORDS = {
    RUN_AGAIN: "run again",
    GO_BACK: "go back",
    START_OVER: "start over",
    REPEAT_EFFECTS: "repeat an effect",
    MAY_DIFFER: "may differ, which a drill shows",
}


@frozen
class ForecastReason:
    """Why some rollouts would have an outcome. `cause` is a code, and `why` is for people."""

    outcome: str
    cause: str
    rollouts: int
    why: str


@frozen
class Forecast:
    """How many rollouts would continue, and why the others would not."""

    exact: int = 0
    reasons: tuple[ForecastReason, ...] = ()
    tool_s: int = 0  # the time of tools that they would spend again, in all

    @classmethod
    def of(cls, facts: Mapping[str, Mapping[str, Any]]) -> Forecast:
        """Return the forecast in the facts of a save, which are by participant."""
        gym = facts.get("gym", {})
        local = facts.get("local_rollouts", {})
        continuing = gym.get("continuations", 0)
        reasons = []
        for outcome, kinds in sorted(gym.get(FACT, {}).items(), key=lambda it: it[0] == MAY_DIFFER):
            for kind, found in kinds.items():
                count = found["rollouts"]
                if outcome in (RUN_AGAIN, GO_BACK):
                    # An agent server also counts the rollouts that another server has left out.
                    count = min(count, continuing)
                    continuing -= count
                elif outcome == MAY_DIFFER:  # It comes last, and counts only those that are left.
                    count = min(count, continuing)
                if count:
                    why = f"an agent loop {found['example']}"
                    reasons.append(ForecastReason(outcome, kind, count, why))
        for code, count in Counter(left_out(facts).values()).items():
            reasons.append(ForecastReason(START_OVER, code, count, describe_reason(code)))
        exact = continuing + local.get("rollouts", 0) - local.get("finished", 0)
        return cls(exact, tuple(reasons), gym.get(REPEAT_TOOL_TIME, 0))

    @property
    def repeats_much(self) -> bool:
        """Whether the average rollout would spend so long in its tools again that it matters."""
        rollouts = self.exact + int(self.totals()[RUN_AGAIN])
        return self.tool_s >= MUCH_TOOL_S * max(1, rollouts)

    def totals(self) -> dict[str, float]:
        """Return a flat dict for a logger, with each outcome's total and each `outcome/cause`."""
        totals: dict[str, float] = {CONTINUE: self.exact, **dict.fromkeys(_WORDS, 0)}
        for reason in self.reasons:
            totals[reason.outcome] = totals.get(reason.outcome, 0) + reason.rollouts
            totals[f"{reason.outcome}/{reason.cause}"] = reason.rollouts
        return totals | ({REPEAT_TOOL_TIME: self.tool_s} if self.tool_s else {})

    def lines(self, heading: str) -> Iterator[str]:
        """Yield the counts, and a line for each reason. Without rollouts it yields nothing."""
        if not (self.exact or self.reasons):
            return
        totals = self.totals()
        go_back = f"{totals[GO_BACK]} go back, " if totals[GO_BACK] else ""
        yield (
            f"{heading}: {self.exact} continue, {totals[RUN_AGAIN]} run again, {go_back}"
            f"{totals[START_OVER]} start over; {totals[REPEAT_EFFECTS]} repeat an effect"
        )
        for outcome, words in _WORDS.items():
            for reason in self.reasons:
                if reason.outcome == outcome:
                    yield f"  {reason.rollouts} {words}: {reason.why}"
        if self.tool_s:
            yield f"  they repeat about {self.tool_s} s of tool time in all"
