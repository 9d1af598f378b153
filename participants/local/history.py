"""The saved history of one local rollout: its journal, and the states of its sessions.

A recorded call is an entry with a call id, whose digest is the key that a replay looks up. A call
of a session has the session's name as its server, and the method as its route. Entries are in the
order in which the calls ended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import cached_property
from typing import Literal

from attrs import evolve, field, frozen

from quiesce.storage.journal.journal import Entry, Record, Resumption
from quiesce.storage.journal.session_state import SessionStates
from quiesce.util.reply import Reply, call_id

UNKNOWN_VERSION = -1
RECORDED, CALL = "recorded", "CALL"  # the server of a recorded call, and the method of all calls


def recorded_entry(number: int, key: str, reply: Reply | None) -> Entry:
    """Return the journal entry of a call of `recorded`."""
    return Entry(number, RECORDED, CALL, "", key, call_id(number), reply)


def session_entry(number: int, session: str, signature: str, arguments: str, reply: Reply) -> Entry:
    """Return the journal entry for one method call on an environment instance (a session).

    Args:
        signature: The method, a colon, and the digest of its JSON arguments.
        arguments: The digest of the other data arguments, which have no JSON form, or "".
    """
    method = signature.partition(":")[0]
    return Entry(number, session, CALL, method, f"{signature} {arguments}".rstrip(), outcome=reply)


@frozen
class Label:
    """Where the reply of a recorded call came from.

    Attributes:
        restores: How many times the rollout had been restored when the call was made.
    """

    policy_version: int = UNKNOWN_VERSION
    rolled_back: bool = False
    restores: int = 0


@frozen
class Appended:
    """A change that adds calls to the journal. A session's calls come with the state they left."""

    entries: tuple[Entry, ...]
    session: str = ""
    states: SessionStates = field(factory=SessionStates)


@frozen
class Truncated:
    """A change that drops all but the first `calls` calls of a session."""

    session: str
    calls: int


@frozen
class Abandoned:
    """A change that drops the replies of the recorded calls with these keys."""

    keys: frozenset[str]


@frozen
class WentBack:
    """A change that notes that the replay diverged, and continued after `turns` turns."""

    turns: int


Event = Literal["started_over", "sessions_rerun", "calls_repeated"]


@frozen
class Counted:
    """An event for `LocalRollouts.counts`. It does not change the history."""

    event: Event


Change = Appended | Truncated | Abandoned | WentBack | Counted


@frozen
class LocalHistory:
    """One rollout's history. It is immutable, so it can be saved while the rollout runs.

    Attributes:
        task: The digest of the task.
        journal: All calls. One that was dropped stays as an abandoned entry, because later
            requests and replies may be deltas to its own.
        states: The states of each session, by its name.
        labels: The label of each recorded call, by its key.
        started_over: Why an earlier history of this rollout was last dropped, or "".
    """

    group: str
    member: int
    task: str
    journal: Record
    states: Mapping[str, SessionStates] = field(factory=dict)
    labels: Mapping[str, Label] = field(factory=dict)
    restores: int = 0
    started_over: str = ""

    @property
    def name(self) -> str:
        """The rollout's name, "group/member"."""
        return f"{self.group}/{self.member}"

    @property
    def calls(self) -> dict[str, Entry]:
        """The recorded calls that a replay can answer, by key."""
        return {e.digest: e for e in self.journal.entries if e.call and not e.abandoned}

    @cached_property
    def call_count(self) -> int:
        """The number of recorded calls that a replay can answer."""
        return len(self.calls)

    @property
    def session_calls(self) -> dict[str, list[Entry]]:
        """The calls of each session that a replay can answer, in order."""
        by_session = defaultdict[str, list[Entry]](list)
        for entry in self.journal.entries:
            if entry.call is None and not entry.abandoned:
                by_session[entry.server].append(entry)
        return dict(by_session)

    def emptied(self, reason: str) -> LocalHistory:
        """Return an empty history for the same rollout, noting why it starts over."""
        journal = Record(self.journal.beginning, task=self.journal.task, kind="local")
        return LocalHistory(self.group, self.member, self.task, journal, started_over=reason)

    def restored(self) -> LocalHistory:
        """Return a copy that notes one more restore."""
        journal = _noting(self.journal, Resumption("restored", self.call_count))
        return evolve(self, journal=journal, restores=self.restores + 1)

    def labelled(self, labels: Mapping[str, Label]) -> LocalHistory:
        """Return a copy with these per-call labels (policy version, restores) added."""
        return evolve(self, labels={**self.labels, **labels})

    def before_call(self, key: str, label: Label) -> LocalHistory:
        """Return a copy of the history that is ready for the call `key` to be made.

        The copy stores `label`, the call's policy version, and no longer replays any earlier reply
        to that call.
        """
        return self.after([Abandoned(frozenset([key]))]).labelled({key: label})

    def after(self, changes: Iterable[Change]) -> LocalHistory:
        """Return the history with these changes applied."""
        journal, states = self.journal, dict(self.states)
        for change in changes:
            match change:
                case Appended(entries, session, new_states):
                    journal = _appended(journal, entries)
                    if session:
                        states[session] = states.get(session, _NONE).followed_by(new_states)
                case Truncated(session, calls):
                    saved = states.pop(session, _NONE)
                    states |= {session: saved.up_to(calls)} if calls else {}
                    own = [e for e in journal.entries if e.server == session and not e.abandoned]
                    journal = _abandoning(journal, {entry.number for entry in own[calls:]})
                case Abandoned(keys):
                    numbers = {e.number for e in journal.entries if e.digest in keys and e.call}
                    journal = _abandoning(journal, numbers)
                case WentBack(turns):
                    journal = _noting(journal, Resumption("went_back", turns))
        return evolve(self, journal=journal, states=states)

    def since(self, before: LocalHistory) -> LocalHistory | None:
        """Return what was added since `before`, or None if this history does not extend it."""
        if (journal := self.journal.since(before.journal)) is None:
            return None
        states = {
            name: states.since(before.states.get(name, _NONE))
            for name, states in _new_items(self.states, before.states).items()
        }
        labels = _new_items(self.labels, before.labels)
        gained = evolve(self, journal=journal, states=states, labels=labels)
        return gained if before.followed_by(gained) == self else None

    def followed_by(self, later: LocalHistory) -> LocalHistory:
        """Return this history extended with `later`, which holds only what was added after it."""
        continued = {
            name: self.states.get(name, _NONE).followed_by(states)
            for name, states in later.states.items()
        }
        return evolve(
            later,
            journal=self.journal.then(later.journal),
            labels={**self.labels, **later.labels},
            states={**self.states, **continued},
        )


_NONE = SessionStates()


def _appended(journal: Record, entries: Iterable[Entry]) -> Record:
    """Return the journal with these entries at its end.

    If an entry's number is out of sequence, as after a lost message, the entry is renumbered. Its
    request body is then dropped, because the body may be a delta to a missing request.
    """
    added = [
        entry if entry.number == number else evolve(entry, number=number, request=())
        for number, entry in enumerate(entries, len(journal.entries) + 1)
    ]
    return evolve(journal, entries=(*journal.entries, *added))


def _abandoning(journal: Record, numbers: Collection[int]) -> Record:
    """Return the journal with the calls of these numbers marked as not to be replayed.

    Environment calls lose their replies. Calls made through `recorded()` keep theirs, because later
    replies may be stored as deltas to them.
    """
    entries = (
        evolve(e, abandoned=True, no_turn=bool(e.call), outcome=e.outcome if e.call else None)
        if e.number in numbers
        else e
        for e in journal.entries
    )
    return evolve(journal, entries=tuple(entries)) if numbers else journal


def _noting(journal: Record, resumption: Resumption) -> Record:
    """Return the journal with a note that the rollout was restored, or went back some turns."""
    return evolve(journal, resumptions=(*journal.resumptions, resumption))


def _new_items[T](now: Mapping[str, T], before: Mapping[str, T]) -> dict[str, T]:
    """Return the items of `now` that are missing from `before` or are another object there."""
    return {key: value for key, value in now.items() if before.get(key) is not value}
