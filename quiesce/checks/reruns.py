"""Compares a rollout that ran again with its saved run, and with uninterrupted runs."""

from __future__ import annotations

from collections.abc import Iterator

from attrs import frozen

from quiesce.checks.differences import first_difference
from quiesce.checks.replay_check.causes import ACT_RETURNS, describe, explain_bodies
from quiesce.checks.replay_check.verdict import Act
from quiesce.participants.histories.history import turns_of
from quiesce.storage.journal.journal import Entry, Record
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.unrecorded import possible_rerun_reason

CONTEXT_CHARS = 50
REMEDY = (
    "Keep times, random names and other varying text out of the request. If the function that "
    "produces them changes nothing, @quiesce.gym.step(repeatable=True) saves its result."
)
_Call = tuple[Entry, str | None]


@frozen
class RerunDifference:
    """A saved call that was not made again (`then`), and what the agent did instead (`now`)."""

    call: int
    then: Act
    now: Act

    def lines(self) -> Iterator[str]:
        """Yield where the difference is, the two texts around it, and the remedy."""
        head = f"call {self.call}, {self.then.what}"
        texts = [self.then.what, self.now.what]
        remedy = REMEDY
        if self.then.what == self.now.what:
            explanation = explain_bodies(head, "body", self.then, self.now)
            head = explanation["cause"]
            remedy = explanation["hint"] or remedy
            texts = [self.then.body or "", self.now.body or ""]
        yield head
        if (found := first_difference(*texts)) is None:
            yield "  The part that differs, such as a credential, is not recorded."
        else:
            start = max(0, found[0] - CONTEXT_CHARS)
            yield f"  saved: {texts[0][start : start + 2 * CONTEXT_CHARS]}"
            yield f"  now:   {texts[1][start : start + 2 * CONTEXT_CHARS]}"
        yield f"  {remedy}"


def first_rerun_difference(saved: Record, finished: Record) -> RerunDifference | None:
    """Return the first saved model call that the finished journal lacks, if there is one."""
    new = _used_calls(finished)
    missing = []
    for entry, body in _used_calls(saved):
        kind = (entry.server, entry.method, entry.route, entry.digest)
        if equal := next((call for call in new if call[0].is_kind(*kind)), None):
            new.remove(equal)
        else:
            missing.append((entry, body))
    if not missing:
        return None
    then = _act(missing[0])
    now = min(map(_act, new), key=lambda act: act.what != then.what, default=ACT_RETURNS)
    return RerunDifference(missing[0][0].number, then, now)


def _used_calls(journal: Record) -> list[_Call]:
    return [
        (entry, body) for entry, body in requests_of(journal) if entry.call and not entry.abandoned
    ]


def _act(call: _Call) -> Act:
    entry, body = call
    return Act(describe(entry.server, entry.method, entry.route), body)


def kept_turns(saved: Record, finished: Record) -> int:
    """Return how many of the saved turns are turns of the finished journal too."""
    turns = {(entry.call, entry.attempt_index) for entry in turns_of(finished)}
    return sum((entry.call, entry.attempt_index) in turns for entry in turns_of(saved))


def why_run_again(*journals: Record) -> str:
    reason = possible_rerun_reason([action for each in journals for action in each.unrecorded])
    return f"an agent loop {reason or 'differed when it was replayed'}"


def describe_loss(saved: Record, finished: Record) -> str:
    """Describe why a rerun could not use all of its saved model calls, or return "" if it could."""
    turns = len(turns_of(saved))
    kept = kept_turns(saved, finished)
    summary = f"it kept {kept} of {turns} replies"
    if found := first_rerun_difference(saved, finished):
        return f"{summary}, and differs in " + "\n  ".join(found.lines())
    return summary if kept < turns else ""
