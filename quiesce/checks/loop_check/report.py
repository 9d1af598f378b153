"""The report of a check that saves and restores a loop at every turn."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from attrs import frozen

from quiesce.util.logs import plain

EXACT: Literal["exact"] = "exact"
RAN_AGAIN: Literal["ran again"] = "ran again"
STARTED_OVER: Literal["started over"] = "started over"
WRONG: Literal["wrong"] = "wrong"
Verdict = Literal["exact", "ran again", "started over", "wrong"]


@frozen
class RestoreResult:
    """The outcome of one tested save and restore: "exact", "ran again", "started over" or "wrong".

    Attributes:
        turn: How many times the model had responded when the loop was saved.
        why: Why it ran again or started over, or how it differs from the uninterrupted run.
    """

    turn: int
    verdict: Verdict
    why: str = ""

    def __str__(self) -> str:
        line = f"  turn {self.turn}: {self.verdict}{self.why and ': '}{self.why}"
        return plain(line, lines=True)


def has_failed(cuts: Iterable[RestoreResult], may_start_over: bool) -> bool:
    bad = (WRONG,) if may_start_over else (WRONG, STARTED_OVER)
    return any(cut.verdict in bad for cut in cuts)


@frozen
class LoopReport:
    """The result of `check_loop` or `check_local_loop`. Print it to see a line for each restore.

    Attributes:
        loop: The loop's name.
        cuts: The `turn`, `verdict` and `why` of each save and restore.
        rows_without_tokens: How many token-capture rows of the uninterrupted run cannot be trained
            on.
    """

    loop: str
    cuts: tuple[RestoreResult, ...]
    rows_without_tokens: int

    def count(self, verdict: Verdict) -> int:
        """Return how many tested restores had this verdict, such as "exact"."""
        return sum(cut.verdict == verdict for cut in self.cuts)

    def __str__(self) -> str:
        verdicts: list[Verdict] = [EXACT, STARTED_OVER, WRONG]
        if self.count(RAN_AGAIN):
            verdicts.insert(1, RAN_AGAIN)
        counts = ", ".join(f"{self.count(verdict)} {verdict}" for verdict in verdicts)
        return "\n".join([f"{self.loop}: {len(self.cuts)} cuts: {counts}", *map(str, self.cuts)])
