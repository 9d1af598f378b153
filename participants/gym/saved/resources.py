"""Reads and checks a resource server's part of a snapshot, which is the file sessions.jsonl."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sized
from typing import Any

import msgspec
from attrs import field, frozen

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.saved.chunked_records import (
    Read,
    SavedIncrements,
    join_increments,
    parse_increment,
)
from quiesce.storage.journal.journal import NO_READS, Beginning, IncrementalHistory, Reads
from quiesce.util import strict
from quiesce.util.reply import Reply


@frozen
class LoggedRequest:
    """One request of a session.

    Attributes:
        body: The body, decoded with `surrogateescape`.
        at_us: The session's monotonic clock when the request arrived.
        wall_us: The session's wall clock at that moment.
        answer: The digest of the app's response.
    """

    method: str
    path: str
    query: str
    headers: tuple[tuple[str, str], ...]
    body: str
    at_us: int
    wall_us: int
    answer: str = ""


@frozen
class SavedLog:
    """The form in which a snapshot stores a `RequestLog`."""

    beginning: Beginning
    asked: tuple[LoggedRequest, ...] = ()
    reads: Reads = field(factory=Reads)


EMPTY_LOG = SavedLog(Beginning("", 0, 0))


@frozen
class LoggedRequests(IncrementalHistory[LoggedRequest]):
    """An immutable copy of a request log, or of the part that was added since an earlier copy."""

    @classmethod
    def of(cls, log: SavedLog, kept: tuple[int, int] = (0, 0)) -> LoggedRequests:
        """Build a session's request log from the form that a snapshot stores.

        A long log is stored in pieces. `kept` gives the lengths of the log's lists before the piece
        `log`.
        """
        reads = {} if log.reads == NO_READS else {"": log.reads}
        return cls(log.beginning, log.asked, reads=reads, kept=kept)

    def saved(self) -> SavedLog:
        """Convert the requests to the form that a snapshot stores."""
        return SavedLog(self.beginning, self.entries, self.reads.get("", Reads()))

    def record(self) -> dict[str, Any]:
        """Return the session's starting values, requests and clock reads as a snapshot's fields."""
        reads = self.reads.get("", NO_READS)
        return {"beginning": self.beginning, "asked": self.entries, "reads": reads}


@frozen
class RecordedResponse:
    """The recorded response to a request id, so that a repeat has no second effect (H2)."""

    digest: str
    revision: int
    reply: Reply


@frozen
class _SavedAnswer:
    request_id: str
    digest: str
    revision: int
    status: int
    headers: tuple[tuple[str, str], ...]
    body_base64: str


@frozen
class _SessionLine:
    rollout_id: str
    attempt_index: int
    lineage: int
    revision: int
    answers: tuple[_SavedAnswer, ...]
    state: Any
    requests: SavedLog | None = None


@frozen
class SavedSession:
    """A rollout's session in a tool.

    Attributes:
        answers: The recorded responses with their request ids, oldest first.
        state: What its codec exported.
        lines: The requests that rebuild it, as the snapshot has split them.
    """

    attempt_index: int
    lineage: int
    revision: int
    answers: list[tuple[str, RecordedResponse]]
    state: Any
    lines: SavedIncrements[LoggedRequests]


def read_part(read: Read) -> tuple[dict[str, SavedSession], wire.Report]:
    """Return each rollout's session, and a report. Raises ValueError if the file is invalid."""
    sessions = dict(_sessions(read("sessions")))
    revisions = {name: session.revision for name, session in sessions.items()}
    return sessions, wire.Report("", counts=part_counts(sessions, ()), revisions=revisions)


def part_counts(sessions: Sized, restarts: Sized) -> dict[str, int]:
    """Return the numbers of saved sessions and of rollouts that start over, for a report."""
    return {"sessions": len(sessions), "restarts": len(restarts)}


def _sessions(records: Iterable[Any]) -> Iterator[tuple[str, SavedSession]]:
    """Parse the records of sessions.jsonl, and yield each rollout's id and session."""

    def lines() -> Iterator[tuple[str, int, _SessionLine, LoggedRequests]]:
        """Yield each line's rollout id, part number, parsed record and logged requests."""
        for number, record in enumerate(records, start=1):
            line, part, (request_count, events) = parse_increment(record, 2)
            saved = strict.read(_SessionLine, line, f"sessions.jsonl:{number}")
            requests = saved.requests or EMPTY_LOG
            yield (
                saved.rollout_id,
                part,
                saved,
                LoggedRequests.of(requests, (request_count, events)),
            )

    for saved, parts in join_increments(lines()):
        answers = [(answer.request_id, _decode_response(answer)) for answer in saved.answers]
        session = SavedSession(
            saved.attempt_index, saved.lineage, saved.revision, answers, saved.state, parts
        )
        yield saved.rollout_id, session


def _decode_response(saved: _SavedAnswer) -> RecordedResponse:
    """Decode a recorded response from the form that a snapshot stores."""
    body = msgspec.convert(saved.body_base64, bytes)  # three times as fast as `base64`
    return RecordedResponse(saved.digest, saved.revision, Reply(saved.status, saved.headers, body))
