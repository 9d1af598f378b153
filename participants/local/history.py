"""The saved history of one local rollout: the replies it received and its sessions' states."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Literal, TypeVar

from attrs import evolve, field, frozen

from quiesce.participants.local.replies import Reply

T = TypeVar("T")
UNKNOWN_VERSION = -1


@frozen
class State:
    """A session's pickled state after its first `calls` calls, as a delta to the state before.

    `states.Export` explains the other fields.
    """

    calls: int
    delta: bytes
    fingerprint: str | None = None
    has_reply: bool = False
    untouched: tuple[str, ...] = ()


@frozen
class Session:
    """The saved calls and states of one environment.

    Attributes:
        replies: Each call's signature and its pickled reply as a delta, in the order of the calls.
        arguments: For each call, the digest of its arguments that are data but not JSON.
        rerun: Why the states cannot be trusted, so that a restore makes the calls again, or "".
    """

    replies: tuple[tuple[str, bytes], ...] = ()
    arguments: tuple[str, ...] = ()
    states: tuple[State, ...] = ()
    rerun: str = ""

    def followed_by(self, later: Session) -> Session:
        """Return this session with the replies and states of `later` appended."""
        rerun = self.rerun or later.rerun
        states = () if rerun else self.states + later.states
        return Session(
            self.replies + later.replies, self.arguments + later.arguments, states, rerun
        )

    def since(self, before: Session) -> Session:
        """Return only the replies and states that were added after `before`."""
        return Session(
            self.replies[len(before.replies) :],
            self.arguments[len(before.arguments) :],
            self.states[len(before.states) :],
            self.rerun,
        )


@frozen
class Label:
    """Where the reply of a recorded call came from (E13, E14).

    Attributes:
        restores: How many times the rollout had been restored when the call was made.
    """

    policy_version: int = UNKNOWN_VERSION
    rolled_back: bool = False
    restores: int = 0


@frozen
class Called:
    """A change that adds a recorded call and its reply to a history."""

    call: str
    reply: Reply


@frozen
class Moved:
    """A change that appends replies and states to a session, or drops it if `session` is None."""

    name: str
    session: Session | None


Event = Literal["started_over", "sessions_rerun", "calls_repeated"]


@frozen
class Counted:
    """An event for `LocalRollouts.counts`. It does not change the history."""

    event: Event


Change = Called | Moved | Counted


@frozen
class History:
    """One rollout's history. It is immutable, so it can be saved while the rollout runs (E2).

    Attributes:
        task: The digest of the task.
        calls: The id of each recorded call's reply.
        replies: The replies by id. One that no call refers to any more is retained, because it may
            be the base of other replies' deltas.
        started_over: Why an earlier history of this rollout was last dropped, or "".
    """

    group: str
    member: int
    task: str
    calls: Mapping[str, str] = field(factory=dict)
    replies: Mapping[str, Reply] = field(factory=dict)
    sessions: Mapping[str, Session] = field(factory=dict)
    labels: Mapping[str, Label] = field(factory=dict)
    restores: int = 0
    started_over: str = ""

    @property
    def name(self) -> str:
        return f"{self.group}/{self.member}"

    def emptied(self, reason: str) -> History:
        """Return an empty history for the same rollout, noting why it starts over."""
        return History(self.group, self.member, self.task, started_over=reason)

    def labelled(self, labels: Mapping[str, Label]) -> History:
        """Return a copy with these per-call labels (policy version, restores) added."""
        return evolve(self, labels={**self.labels, **labels})

    def asking(self, call: str, label: Label) -> History:
        """Label a call that is about to be made, and drop any reply saved under its old label."""
        calls = {other: reply for other, reply in self.calls.items() if other != call}
        return evolve(self.labelled({call: label}), calls=calls)

    def after(self, changes: Iterable[Change]) -> History:
        """Return the history with these changes applied."""
        calls, replies, sessions = dict(self.calls), dict(self.replies), dict(self.sessions)
        for change in changes:
            if isinstance(change, Called):
                calls[change.call] = reply_id = change.reply.id()
                replies.setdefault(reply_id, change.reply)
            elif isinstance(change, Moved):
                before = sessions.pop(change.name, Session())
                if change.session is not None:
                    sessions[change.name] = before.followed_by(change.session)
        return evolve(self, calls=calls, replies=replies, sessions=sessions)

    def since(self, before: History) -> History | None:
        """Return what was added since `before`, or None if this history does not extend it."""
        gained = evolve(
            self,
            calls=_new_items(self.calls, before.calls),
            replies=_new_items(self.replies, before.replies),
            labels=_new_items(self.labels, before.labels),
            sessions={
                name: session.since(before.sessions.get(name, Session()))
                for name, session in _new_items(self.sessions, before.sessions).items()
            },
        )
        return gained if before.followed_by(gained) == self else None

    def followed_by(self, later: History) -> History:
        """Return this history extended with `later`, a result of `since`."""
        continued = {
            name: self.sessions.get(name, Session()).followed_by(session)
            for name, session in later.sessions.items()
        }
        return evolve(
            later,
            calls={**self.calls, **later.calls},
            replies={**self.replies, **later.replies},
            labels={**self.labels, **later.labels},
            sessions={**self.sessions, **continued},
        )


def _new_items(now: Mapping[str, T], before: Mapping[str, T]) -> dict[str, T]:
    """Return the items of `now` that are missing from `before` or are another object there."""
    return {key: value for key, value in now.items() if before.get(key) is not value}
