"""What is kept of one rollout: the replies that it got, and the states of its sessions."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

import msgspec
from attrs import evolve, field, frozen

from quiesce.participants.local import deltas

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
    """The calls of one environment.

    Attributes:
        replies: Each call and its pickled reply as a delta, in the order in which they began.
        arguments: For each call, the digest of its arguments that are data but not JSON.
        rerun: Why no state can be trusted, so that a restore makes the calls again, or "".
    """

    replies: tuple[tuple[str, bytes], ...] = ()
    arguments: tuple[str, ...] = ()
    states: tuple[State, ...] = ()
    rerun: str = ""

    def followed_by(self, later: Session) -> Session:
        rerun = self.rerun or later.rerun
        states = () if rerun else self.states + later.states
        return Session(
            self.replies + later.replies, self.arguments + later.arguments, states, rerun
        )


@frozen
class Label:
    """Where the reply of a recorded call came from (E13, E14).

    Attributes:
        restores: How often the rollout had been restored when the call was made.
    """

    policy_version: int = UNKNOWN_VERSION
    rolled_back: bool = False
    restores: int = 0


@frozen
class Called:
    """A recorded call and its pickled reply."""

    call: str
    reply: bytes


@frozen
class Moved:
    """A session has these further replies and states. None: it is dropped."""

    name: str
    session: Session | None


Event = Literal["started_over", "sessions_rerun", "calls_repeated"]


@frozen
class Counted:
    """Something happened that `LocalRollouts.counts` reports. It changes no history."""

    event: Event


Change = Called | Moved | Counted


@frozen
class History:
    """Never changed in place, so a snapshot can write it while its rollout goes on (E2).

    Attributes:
        started_over: Why an earlier history of this rollout was last dropped, or "".
    """

    group: str
    member: int
    task: str
    calls: Mapping[str, bytes] = field(factory=dict)
    sessions: Mapping[str, Session] = field(factory=dict)
    labels: Mapping[str, Label] = field(factory=dict)
    restores: int = 0
    started_over: str = ""

    @property
    def name(self) -> str:
        return f"{self.group}/{self.member}"

    def emptied(self, reason: str) -> History:
        return History(self.group, self.member, self.task, started_over=reason)

    def labelled(self, labels: Mapping[str, Label]) -> History:
        return evolve(self, labels={**self.labels, **labels})

    def asking(self, call: str, label: Label) -> History:
        """A call is about to be made. A reply that it had before does not fit the new label."""
        calls = {other: reply for other, reply in self.calls.items() if other != call}
        return evolve(self.labelled({call: label}), calls=calls)

    def after(self, changes: Iterable[Change]) -> History:
        calls, sessions = dict(self.calls), dict(self.sessions)
        for change in changes:
            if isinstance(change, Called):
                calls[change.call] = change.reply
            elif isinstance(change, Moved):
                before = sessions.pop(change.name, Session())
                if change.session is not None:
                    sessions[change.name] = before.followed_by(change.session)
        return evolve(self, calls=calls, sessions=sessions)


@frozen
class _LastState:
    """What the first release saved of a session in place of `states`."""

    state: bytes | None = None


@frozen
class _LastStates:
    sessions: Mapping[str, _LastState] = field(factory=dict)


def to_record(history: History) -> Any:
    """With bytes in base64."""
    return msgspec.to_builtins(history)


def from_record(record: Any) -> History:
    """Raises ValueError. Nothing is unpickled here."""
    history = msgspec.convert(record, History)
    sessions = dict(history.sessions)
    for name, last in msgspec.convert(record, _LastStates).sessions.items():
        if last.state is not None:
            replies = sessions[name].replies
            state = State(len(replies), deltas.encode(last.state, b""))
            sessions[name] = Session(replies, ("",) * len(replies), (state,))
    return evolve(history, sessions=sessions)
