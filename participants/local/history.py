"""What is kept of one rollout: the replies that it got, and its sessions as they were last."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from typing import Any

from attrs import field, frozen

from quiesce.fsm.ports import strict


@frozen
class Session:
    """One environment. replies: by call, pickled. state: after all of them, pickled."""

    replies: Mapping[str, bytes]
    state: bytes


@frozen
class Called:
    """A recorded call. reply: None while the call is under way."""

    call: str
    reply: bytes | None


@frozen
class Moved:
    """A session has these further replies, and this state. None: it is dropped."""

    name: str
    session: Session | None


Change = Called | Moved


@frozen
class History:
    """Never changed in place, so a snapshot can write it while its rollout goes on (E2)."""

    group: str
    member: int
    task: str
    calls: Mapping[str, bytes | None] = field(factory=dict)
    sessions: Mapping[str, Session] = field(factory=dict)

    @property
    def name(self) -> str:
        return f"{self.group}/{self.member}"

    def emptied(self) -> History:
        return History(self.group, self.member, self.task)

    def after(self, changes: Iterable[Change]) -> History:
        calls, sessions = dict(self.calls), dict(self.sessions)
        for change in changes:
            if isinstance(change, Called):
                calls[change.call] = change.reply
            else:
                before, now = sessions.pop(change.name, Session({}, b"")), change.session
                if now is not None:
                    sessions[change.name] = Session({**before.replies, **now.replies}, now.state)
        return History(self.group, self.member, self.task, calls, sessions)


@frozen
class _SavedSession:
    replies: dict[str, str]
    state: str


@frozen
class _Saved:
    """With bytes in base64; "" for a call under way."""

    group: str
    member: int
    task: str
    calls: dict[str, str]
    sessions: dict[str, _SavedSession]


def to_record(history: History) -> Any:
    sessions = {
        name: _SavedSession(_texts(session.replies), b64encode(session.state).decode())
        for name, session in history.sessions.items()
    }
    calls = _texts(history.calls)
    return strict.write(_Saved(history.group, history.member, history.task, calls, sessions))


def from_record(record: Any) -> History:
    """Raises ValueError. Nothing is unpickled here."""
    saved = strict.read(_Saved, record, "a history")
    calls = {call: reply or None for call, reply in _bytes(saved.calls).items()}
    sessions = {
        name: Session(_bytes(session.replies), b64decode(session.state, validate=True))
        for name, session in saved.sessions.items()
    }
    return History(saved.group, saved.member, saved.task, calls, sessions)


def _texts(replies: Mapping[str, bytes | None]) -> dict[str, str]:
    return {call: b64encode(reply or b"").decode() for call, reply in replies.items()}


def _bytes(replies: Mapping[str, str]) -> dict[str, bytes]:
    return {call: b64decode(reply, validate=True) for call, reply in replies.items()}
