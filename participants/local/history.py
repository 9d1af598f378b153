"""What is kept of one rollout: the replies that it got, and its sessions as they were last."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from attrs import field, frozen


@frozen
class Session:
    """One environment. replies: each call and its pickled reply as a delta, in the order in which
    they began. state: after all of them, pickled."""

    replies: tuple[tuple[str, bytes], ...]
    state: bytes


@frozen
class Called:
    """A recorded call and its pickled reply."""

    call: str
    reply: bytes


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
    calls: Mapping[str, bytes] = field(factory=dict)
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
                before, now = sessions.pop(change.name, Session((), b"")), change.session
                if now is not None:
                    sessions[change.name] = Session(before.replies + now.replies, now.state)
        return History(self.group, self.member, self.task, calls, sessions)


def to_record(history: History) -> Any:
    """With bytes in base64."""
    return msgspec.to_builtins(history)


def from_record(record: Any) -> History:
    """Raises ValueError. Nothing is unpickled here."""
    return msgspec.convert(record, History)
