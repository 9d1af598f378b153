"""The history of one rollout as an immutable value, independent of where it was stored."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Literal

from attrs import field, frozen

from quiesce.participants.data_plane.plane import Row
from quiesce.participants.gym.protocol.ends import End, end_of
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.storage.journal.journal import Beginning, Entry, Record
from quiesce.storage.journal.records import decode_journal
from quiesce.storage.journal.values import EncodedTask

NO_JOURNAL = Record(Beginning("", 0, 0))


@frozen(kw_only=True)
class History:
    """The recorded calls and responses of one rollout. `conversation` makes it readable.

    Attributes:
        rollout_id: The rollout's id, such as "p7_g2".
        run: The index of the rollout's run, from 0.
        journal: Its recorded calls.
        finished: Whether its loop has ended, with `result` or `error`.
        result: What its loop returned.
        error: Why it ended without a result, if it did.
        traceback: Where the agent raised that error, as the frames of a traceback, or "".
        prompt: The prompt's index in the controller's loader, if known.
        agent: The name of the agent that ran it, if known.
        rows: Its token-capture rows by key, as far as they were loaded. For a local rollout, the
            policy version of each recorded call.
        sessions: Its saved session on each resource service, as a line of `sessions.jsonl`, as far
            as they were loaded. For a local rollout, the pickled states of its environments.
    """

    rollout_id: str
    run: int = 0
    journal: Record = field(default=NO_JOURNAL, repr=False)
    finished: bool = False
    result: Any = field(default=None, repr=False)
    error: str | None = None
    traceback: str = field(default="", repr=False)
    prompt: int | None = None
    agent: str | None = None
    rows: Mapping[str, Row] = field(factory=dict, repr=False)
    sessions: Mapping[str, Mapping[str, Any]] = field(factory=dict, repr=False)

    @classmethod
    def of_reply(cls, reply: RunReply, **known: Any) -> History:
        """Build the history of a finished run from its reply.

        Raises:
            ValueError: The reply's journal cannot be read.
        """
        journal = NO_JOURNAL if reply.journal is None else decode_journal(reply.journal)
        return cls(
            rollout_id=reply.rollout_id, run=reply.attempt_index, journal=journal,
            finished=True, result=reply.result, error=reply.error, traceback=reply.frames, **known,
        )  # fmt: skip

    @property
    def task(self) -> dict[str, Any] | None:
        """The rollout's task, or None if its agent server did not record it."""
        task = json.loads(self.journal.task) if self.journal.task else None
        return EncodedTask(task) if type(task) is dict else task

    @property
    def turns(self) -> int:
        """The number of finished model calls, including those whose reply a fork was handed."""
        return len(turns_of(self.journal))

    @property
    def end(self) -> End | Literal["unfinished"]:
        """How the rollout ended, as in `RunReply.end`, or "unfinished"."""
        return end_of(self.error) if self.finished else "unfinished"

    @property
    def parent(self) -> str | None:
        """The id of the rollout that it was forked from, or None if it is not a fork."""
        return self.journal.forks[-1].parent if self.journal.forks else None


def turns_of(journal: Record) -> list[Entry]:
    """Return the finished model calls, including responses that were supplied to forks."""
    return [entry for entry in journal.entries if entry.committed or entry.supplied]
