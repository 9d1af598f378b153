"""The result of replaying one history."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

from attrs import field, frozen

from quiesce.util.logs import plain

if TYPE_CHECKING:
    from quiesce.participants.histories.history import History

GOES_ON: Final = "goes_on"
SAME_RESULT: Final = "same_result"
DIVERGES: Final = "diverges"
OTHER_RESULT: Final = "other_result"
RAISES: Final = "raises"
UNREPEATABLE: Final = "unrepeatable"
TIMED_OUT: Final = "timed_out"
SKIPPED: Final = "skipped"
Outcome = Literal[
    "goes_on", "same_result", "diverges", "other_result", "raises", "unrepeatable", "timed_out",
    "skipped",
]  # fmt: skip


@frozen
class Act:
    """What a loop did at one point.

    Attributes:
        what: The action, such as `POST tools/step`, `step grade` or `returns`.
        body: The request's body or the result. None if there is none, or none was recorded.
    """

    what: str
    body: str | None = field(default=None, repr=False)


@frozen(kw_only=True)
class Verdict:
    """The result of `replay`. It is true if the rollout would continue, or ends as it did before.

    Attributes:
        rollout_id: The rollout's id.
        outcome: What happened. "goes_on" and "same_result" are the successes.
        turns: The number of turns in the history.
        cause: What went wrong, worded the same for all rollouts that one change affects.
        detail: What went wrong in this rollout.
        hint: What to do about it.
        where: The line of the loop at which it happened.
        call: The number of the first call that does not match.
        turn: The turn of that call, or 0 if it comes before the first turn.
        kept_turns: How many turns `restore(if_diverged="go_back")` would keep, or None if a restore
            would not go back.
        then: What the saved rollout did at that point.
        now: What the current code does there.
    """

    rollout_id: str
    outcome: Outcome
    turns: int
    cause: str = ""
    detail: str = ""
    hint: str = ""
    where: str = ""
    call: int | None = None
    turn: int | None = None
    kept_turns: int | None = None
    then: Act | None = None
    now: Act | None = None

    def __bool__(self) -> bool:
        return self.outcome in (GOES_ON, SAME_RESULT)

    @property
    def point(self) -> str:
        """Where in the history the replay differed, in words, or "" if there is no such call."""
        if self.call is None:
            return ""
        turn = f"at turn {self.turn}" if self.turn else "before its first turn"
        return f"{turn} (call {self.call})"

    def __str__(self) -> str:
        head = f"{self.rollout_id}: {self.outcome.replace('_', ' ')} {self.point}".rstrip()
        facts = (head, self.cause, self.detail, self.where and f"at {self.where}", self.hint)
        return "\n  ".join(plain(fact) for fact in facts if fact)


def skipped(history: History, reason: str, hint: str) -> Verdict:
    """Return the check's result for a history that cannot be replayed."""
    name, turns = history.rollout_id, history.turns
    return Verdict(rollout_id=name, outcome=SKIPPED, turns=turns, cause=reason, hint=hint)


def verdict_at(history: History, outcome: Outcome, matched: int, **details: Any) -> Verdict:
    """Return the check's result for a replay that went wrong after `matched` matching calls.

    If the first unmatched call is a model call, the result names the turn which that call begins.
    `details` has further fields of the `Verdict`.
    """
    entries = history.journal.entries
    begins_turn = any(entry.call for entry in entries[matched : matched + 1])
    return Verdict(
        rollout_id=history.rollout_id, outcome=outcome, turns=history.turns, call=matched + 1,
        turn=turns_in(history, matched) + begins_turn, **details,
    )  # fmt: skip


def turns_in(history: History, calls: int) -> int:
    """Return how many of the history's first `calls` calls are completed model calls."""
    return sum(entry.committed or entry.supplied for entry in history.journal.entries[:calls])


def timed_out(limit_s: float) -> dict[str, str]:
    """Return the cause and the hint of a replay that did not end."""
    cause = f"hangs or spins for more than {limit_s:g} s"
    return {"cause": cause, "hint": "If the agent is only slow, give it more time."}
