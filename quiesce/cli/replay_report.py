"""The verdicts of `quiesce replay`, grouped by cause."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterator
from typing import Any

from attrs import asdict, define, field

from quiesce.cli.side_by_side import side_by_side
from quiesce.fsm.ports.escaping import plain
from quiesce.participants.testing.replay_check import verdict as outcomes
from quiesce.participants.testing.replay_check.verdict import SKIPPED, Verdict

SHOWN_FINDINGS, SHOWN_IDS, SHOWN_CHARS = 10, 5, 400
SUMMARY = {
    outcomes.GOES_ON: "would go on after a restore",
    outcomes.SAME_RESULT: "finished, with the same result",
    outcomes.DIVERGES: "diverged",
    outcomes.OTHER_RESULT: "finished, with another result",
    outcomes.RAISES: "raised an error",
    outcomes.UNREPEATABLE: "did what no journal can repeat",
    outcomes.TIMED_OUT: "timed out",
    SKIPPED: "skipped",
}


@define
class Finding:
    """The rollouts whose replay had the same outcome and cause.

    Attributes:
        example: The only verdict that is retained in full, with its bodies.
        turns: The turns at which the cause occurred.
        going_back: How many of the rollouts `if_diverged="go_back"` could rewind.
        kept_turns: The total number of turns that those would keep.
        lost_turns: The total number of turns that those would lose.
    """

    example: Verdict
    rollouts: list[str] = field(factory=list)
    turns: set[int] = field(factory=set)
    going_back: int = 0
    kept_turns: int = 0
    lost_turns: int = 0

    def add(self, verdict: Verdict) -> None:
        """Add one rollout's replay result to this group of rollouts with the same problem."""
        self.rollouts.append(verdict.rollout_id)
        if verdict.hint and not self.example.hint:
            self.example = verdict
        if verdict.turn is not None:
            self.turns.add(verdict.turn)
        if verdict.kept_turns is not None:
            self.going_back += 1
            self.kept_turns += verdict.kept_turns
            self.lost_turns += verdict.turns - verdict.kept_turns


class Report:
    """Collects verdicts, and formats them as JSON or text."""

    def __init__(self) -> None:
        self.counts = Counter[str]()
        self._findings: dict[tuple[str, str], Finding] = {}
        self._rollouts: list[dict[str, Any]] = []

    def add(self, verdict: Verdict, *, finished: bool) -> None:
        """Count one rollout's replay result, and group it by cause unless it passed."""
        self.counts[verdict.outcome] += 1
        brief = ("rollout_id", "outcome", "cause", "turns", "call", "turn", "kept_turns")
        self._rollouts.append(
            {key: getattr(verdict, key) for key in brief} | {"finished": finished}
        )
        if not verdict:
            key = verdict.outcome, verdict.cause
            self._findings.setdefault(key, Finding(verdict)).add(verdict)

    @property
    def replayed(self) -> int:
        """The number of rollouts that were replayed rather than skipped."""
        return self.counts.total() - self.counts[SKIPPED]

    @property
    def findings(self) -> list[Finding]:
        """The findings other than skips, most common first."""
        return self._sorted(skipped=False)

    def _sorted(self, *, skipped: bool) -> list[Finding]:
        """Return the groups of skipped rollouts, or of failed ones, largest first."""
        found = [f for f in self._findings.values() if (f.example.outcome == SKIPPED) == skipped]
        return sorted(found, key=lambda finding: -len(finding.rollouts))

    def facts(self) -> dict[str, Any]:
        """Return the report as the data that --json prints."""
        return {
            "replayed": self.replayed,
            "counts": {outcome: self.counts[outcome] for outcome in SUMMARY},
            "findings": [_facts(finding) for finding in self.findings],
            "skipped": [
                {"reason": f.example.cause, "hint": f.example.hint, "rollouts": f.rollouts}
                for f in self._sorted(skipped=True)
            ],
            "rollouts": self._rollouts,
        }

    def lines(self, loop: str, width: int, *, every: bool) -> Iterator[str]:
        """Yield the text report. With `every`, list all findings and all of their rollouts."""
        yield f"Replayed {_rollouts(self.replayed)} through {loop}."
        for outcome, words in SUMMARY.items():
            if self.counts[outcome]:
                yield f"{self.counts[outcome]:>7,}  {words}"
        findings = self.findings
        shown = findings if every else findings[:SHOWN_FINDINGS]
        for finding in shown:
            yield ""
            yield from _lines(finding, width, every)
        if more := len(findings) - len(shown):
            yield from ("", f"... and {more:,} rarer causes; --all shows them")
        for finding in self._sorted(skipped=True):
            yield ""
            head = f"Skipped {_rollouts(len(finding.rollouts))}: {finding.example.cause}"
            yield from _wrapped(head, width, first="")
            yield from _wrapped(finding.example.hint, width)
            yield from _ids(finding, width, every) if every else ()


def _facts(finding: Finding) -> dict[str, Any]:
    """Return a group of rollouts with the same replay problem as JSON data."""
    example = finding.example
    return {
        "outcome": example.outcome,
        "cause": example.cause,
        "rollouts": finding.rollouts,
        "go_back": {
            "rollouts": finding.going_back,
            "kept_turns": finding.kept_turns,
            "lost_turns": finding.lost_turns,
        },
        "example": asdict(example),
    }


def _lines(finding: Finding, width: int, every: bool) -> Iterator[str]:
    """Yield the text for one replay problem: its cause, its rollouts, an example and a hint."""
    example, turns = finding.example, finding.turns
    yield from _wrapped(f"{_rollouts(len(finding.rollouts))}: {example.cause}", width, first="")
    yield from _ids(finding, width, every)
    if len(turns) > 1:
        yield f"  Between turns {min(turns)} and {max(turns)}."
    if finding.going_back:
        yield from _wrapped(
            f'restore(if_diverged="go_back") would keep {finding.kept_turns:,} and lose '
            f"{finding.lost_turns:,} turns of the {finding.going_back:,} unfinished.",
            width,
        )
    where = f", at {example.where}" if example.where else ""
    yield from _wrapped(f"{example.rollout_id} {example.point}".rstrip() + f"{where}:", width)
    then, now = example.then, example.now
    if then is not None and now is not None:
        yield from (f"  {row}" for row in side_by_side(then, now, width - 2))
    if example.outcome == outcomes.DIVERGES and not (then and then.body and now and now.body):
        yield from _wrapped(example.detail[:SHOWN_CHARS], width)
    yield from _wrapped(example.hint, width)


def _ids(finding: Finding, width: int, every: bool) -> list[str]:
    """Return wrapped lines that list the affected rollout ids, all of them if `every` is set."""
    shown = finding.rollouts if every else finding.rollouts[:SHOWN_IDS]
    more = len(finding.rollouts) - len(shown)
    return _wrapped(", ".join(shown) + (f" and {more:,} more" if more else ""), width)


def _wrapped(text: str, width: int, first: str = "  ") -> list[str]:
    """Escape and wrap text into indented lines. `first` is the indent of the first line."""
    return textwrap.wrap(
        plain(text), width, initial_indent=first, subsequent_indent="  ",
        break_long_words=False, break_on_hyphens=False,
    )  # fmt: skip


def _rollouts(count: int) -> str:
    """Format a count of rollouts, such as "1 rollout" or "3 rollouts"."""
    return "1 rollout" if count == 1 else f"{count:,} rollouts"
