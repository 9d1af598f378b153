"""Filters and sorts rollouts, with one history in memory at a time."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import islice
from typing import Any

from attrs import field, frozen

from quiesce.finding.search import Run, Search
from quiesce.participants.histories.conversation import conversation, tokens
from quiesce.participants.histories.found import StoredHistory, names_of
from quiesce.participants.histories.history import NO_JOURNAL
from quiesce.participants.histories.messages import value_of


def facts_of(found: StoredHistory) -> dict[str, Any]:
    """Return a JSON summary of a rollout, without its conversation.

    Its `tokens` field counts only the tokens that the model generated.
    """
    history = found.history
    return {
        "id": history.rollout_id,
        "run": history.run,
        "incarnation": found.incarnation,
        "kind": found.kind,
        "agent": history.agent,
        "state": found.state,
        "end": history.end,
        **{name: number(found) for name, number in NUMBERS.items()},
        "prompt": history.prompt,
        "parent": history.parent or found.parent,
        "task": value_of(history.journal.task) if history.journal.task else None,
        "error": history.error,
        "reason": found.reason,
        "source": found.source,
    }


def _turns(found: StoredHistory) -> int | None:
    """Return a rollout's number of turns, or None if it is unknown."""
    return found.turns if found.history.journal == NO_JOURNAL else found.history.turns


def _tokens(found: StoredHistory) -> int | None:
    """Return a rollout's number of generated tokens, or None if it is unknown."""
    if found.tokens is not None or found.history.journal == NO_JOURNAL:
        return found.tokens
    return tokens(found.history)["generated"]


NUMBERS: Mapping[str, Callable[[StoredHistory], float | None]] = {
    "turns": _turns,
    "tokens": _tokens,
    "reward": lambda found: found.reward,
}


@frozen(kw_only=True)
class Selection:
    """Filters and a sort order for rollouts.

    Attributes:
        ranges: Inclusive bounds, keyed by a name in `NUMBERS`.
        sort: "id", or a name in `NUMBERS`. Rollouts that lack that number come last.
    """

    glob: str | None = None
    states: Collection[str] = ()
    ends: Collection[str] = ()
    ranges: Mapping[str, tuple[float, float]] = field(factory=dict)
    text: str | None = None
    sort: str = "id"
    descending: bool = False
    limit: int | None = None

    def of(self, runs: Sequence[Run], search: Search) -> Iterator[StoredHistory]:
        """Yield the selected rollouts in order. `runs` must be sorted by id."""
        if self.sort == "id":
            matching = self._matching(reversed(runs) if self.descending else runs, search)
            chosen = (run for run, _ in matching)
        else:
            number, sign = NUMBERS[self.sort], -1 if self.descending else 1
            ranked = [(number(found), run) for run, found in self._matching(runs, search)]
            ranked.sort(key=lambda one: (one[0] is None, sign * (one[0] or 0)))
            chosen = (run for _, run in ranked)
        return islice(filter(None, map(search.load, chosen)), self.limit)

    def _matching(self, runs: Iterable[Run], search: Search) -> Iterator[tuple[Run, StoredHistory]]:
        """Yield each run that passes all filters, with its loaded history."""
        for run in runs:
            if self.glob is None or any(fnmatchcase(n, self.glob) for n in names_of(run.head)):
                found = search.load(run, brief=self.text is None)
                if found is not None and self._matches(found):
                    yield run, found

    def _matches(self, found: StoredHistory) -> bool:
        """Return whether a rollout passes the filters on state, end, numbers and text."""
        if self.states and found.state not in self.states:
            return False
        if self.ends and found.history.end not in self.ends:
            return False
        for name, (least, most) in self.ranges.items():
            if (number := NUMBERS[name](found)) is None or not least <= number <= most:
                return False
        return self.text is None or _mentions(found, self.text.casefold())


def _mentions(found: StoredHistory, text: str) -> bool:
    """Return whether a rollout's task, result or conversation has this case-folded text."""
    said = conversation(found.history)
    turns = [[turn["messages"], turn["reply"], turn["calls"]] for turn in said["turns"]]
    places = [said["task"], said["result"], said["error"], said["setup"], turns]
    return any(text in words.casefold() for words in _texts(places))


def _texts(value: Any) -> Iterator[str]:
    """Yield the strings in a JSON value, except keys, which most conversations have in common."""
    if isinstance(value, dict | list):
        for member in value.values() if isinstance(value, dict) else value:
            yield from _texts(member)
    elif isinstance(value, str):
        yield value
