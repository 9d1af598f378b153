"""One rollout's history as a value, wherever it was found."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from attrs import field, frozen

from quiesce.participants.data_plane.participant import Row
from quiesce.participants.gym.protocol.ends import End, end_of
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.replay.journal import Beginning, Entry, Record
from quiesce.participants.replay.records import journal_of
from quiesce.participants.replay.texts import Patcher

NO_JOURNAL = Record(Beginning("", 0, 0))


@frozen(kw_only=True)
class History:
    """What one rollout asked and heard.

    run: its attempt index. finished: its loop has ended, with `result` or `error`. prompt: its
    number in the controller's loader, and agent: the service that ran it, if they are known. rows:
    token-capture rows by key, and sessions: by service, what a resource server saves of it (a line
    of `sessions.jsonl`), as far as they are at hand.
    """

    rollout_id: str
    run: int = 0
    journal: Record = field(default=NO_JOURNAL, repr=False)
    finished: bool = False
    result: Any = field(default=None, repr=False)
    error: str | None = None
    prompt: int | None = None
    agent: str | None = None
    rows: Mapping[str, Row] = field(factory=dict, repr=False)
    sessions: Mapping[str, Mapping[str, Any]] = field(factory=dict, repr=False)

    @classmethod
    def of_reply(cls, reply: RunReply, **known: Any) -> History:
        """Raises ValueError for a journal that cannot be read."""
        journal = NO_JOURNAL if reply.journal is None else journal_of(reply.journal)
        return cls(
            rollout_id=reply.rollout_id, run=reply.attempt_index, journal=journal,
            finished=True, result=reply.result, error=reply.error, **known,
        )  # fmt: skip

    @property
    def task(self) -> dict[str, Any] | None:
        """None if its agent server did not record it."""
        return json.loads(self.journal.task) if self.journal.task else None

    @property
    def turns(self) -> int:
        """Finished model calls, and actions that forks were given."""
        return len(turns_of(self.journal))

    @property
    def end(self) -> End | Literal["unfinished"]:
        return end_of(self.error) if self.finished else "unfinished"

    @property
    def parent(self) -> str | None:
        """The rollout that it was forked from."""
        return self.journal.forks[-1].parent if self.journal.forks else None


def turns_of(journal: Record) -> list[Entry]:
    return [entry for entry in journal.entries if entry.committed or entry.given]


def requests_of(journal: Record) -> Iterator[tuple[Entry, str | None]]:
    """Each call of a loop with its body; None for one that was not recorded, such as a step. Raises
    ValueError."""
    bodies = Patcher()
    for entry in journal.entries:
        yield entry, bodies.text(entry.number, entry.request) if entry.request else None
