"""What became of one history that was replayed."""

from __future__ import annotations

from typing import Final, Literal

from attrs import field, frozen

from quiesce.fsm.ports.plain import plain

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
    """What a loop did at one point. what: such as `POST tools/step`, `step grade` or `returns`.
    body: of the request or the result; None if it has none, or none was recorded."""

    what: str
    body: str | None = field(default=None, repr=False)


@frozen(kw_only=True)
class Verdict:
    """True if an unfinished rollout would go on after a restore, or a finished one ends as it did.

    cause: the same for all rollouts that one change affects. detail: of this rollout. hint: what to
    do. where: the line of the loop. call: the number of the first call that does not agree; turn:
    the one that it belongs to, 0 before the first. turns: of the history. kept_turns: by
    `restore(if_diverged="go_back")`; None where a restore would not go back.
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
        """In the history, for people; "" if it has none."""
        if self.call is None:
            return ""
        turn = f"at turn {self.turn}" if self.turn else "before its first turn"
        return f"{turn} (call {self.call})"

    def __str__(self) -> str:
        head = f"{self.rollout_id}: {self.outcome.replace('_', ' ')} {self.point}".rstrip()
        facts = (head, self.cause, self.detail, self.where and f"at {self.where}", self.hint)
        return "\n  ".join(plain(fact) for fact in facts if fact)
