"""What a journal records of a reply that its agent has read while it was being generated."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable

from attrs import evolve

from quiesce.storage.journal.journal import PIECE, Failure, Record
from quiesce.util.reply import Reply

# On such a reply: after how many milliseconds the agent got its first piece, and its last.
PIECE_TIMES = "x-quiesce-piece-times"
CUT = "x-quiesce-cut", "yes"  # on one that ends where its agent has closed it
# On a tool's response: the time and the size so far of each piece, as "ms:bytes ms:bytes".
PIECES = "x-quiesce-pieces"
# On a session's response whose app was told of a close, and on the request that repeats it: how
# many events with data preceded the close, and how long after the last it came, as "events:ms".
CLOSED = "x-quiesce-closed"
FAILURE = "x-quiesce-failure"  # on one that ends in an error, such as a read timeout: its kind


def with_piece_times(reply: Reply, first_s: float, last_s: float) -> Reply:
    header = PIECE_TIMES, f"{round(first_s * 1e3)} {round(last_s * 1e3)}"
    return Reply(reply.status, (*reply.headers, header), reply.body)


def piece_times_s(outcome: Reply | Failure | None) -> tuple[float, float] | None:
    """Return the times of a reply's first and last piece, or None if it arrived whole."""
    times = dict(outcome.headers).get(PIECE_TIMES) if isinstance(outcome, Reply) else None
    if times is None:
        return None
    first_ms, last_ms = map(int, times.split())
    return first_ms / 1e3, last_ms / 1e3


def with_pieces(reply: Reply, pieces: Iterable[tuple[float, int]]) -> Reply:
    header = PIECES, " ".join(f"{round(at_s * 1e3)}:{size}" for at_s, size in pieces)
    return Reply(reply.status, (*reply.headers, header), reply.body)


def pieces_of(reply: Reply) -> list[tuple[float, int]]:
    pairs = (piece.split(":") for piece in dict(reply.headers).get(PIECES, "").split())
    return [(int(at_ms) / 1e3, int(size)) for at_ms, size in pairs]


def failure_after(outcome: Reply | Failure) -> Failure | None:
    """Return the error that follows a stream's last piece, if there is one."""
    kind = dict(outcome.headers).get(FAILURE) if isinstance(outcome, Reply) else None
    return Failure(kind, "") if kind else None


def is_partial(outcome: Reply | Failure) -> bool:
    """Return whether this is a stream that a close or an error has ended."""
    return isinstance(outcome, Reply) and (CUT in outcome.headers or bool(failure_after(outcome)))


def without_lost_pieces(record: Record) -> Record:
    """Return the journal without the events of pieces whose reply it lacks."""
    numbers = {event.number for event in record.events if event.kind == PIECE}
    lost = {number for number in numbers if not piece_times_s(record.entries[number - 1].outcome)}
    if not lost:
        return record
    dropped = [
        position
        for position, event in enumerate(record.events, 1)
        if event.kind == PIECE and event.number in lost
    ]

    def renumber(count: int) -> int:
        return count - bisect_right(dropped, count)

    return evolve(
        record,
        events=tuple(e for e in record.events if not (e.kind == PIECE and e.number in lost)),
        forks=tuple(fork._replace(event=renumber(fork.event)) for fork in record.forks),
        handovers=tuple(it._replace(delivered=renumber(it.delivered)) for it in record.handovers),
    )
