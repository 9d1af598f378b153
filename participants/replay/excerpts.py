"""Stores what a request or reply repeats of an earlier reply as a reference to that reply.

A request repeats the replies of the turn before it, and a reply with `prompt_token_ids` repeats the
previous one. An `Excerpt` holds the reply itself, so it stays readable when a journal is truncated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.replay.text_deltas import BASES, PROBE_CHARS, Patch, Repeat, find_repeats

PROMPT_IDS = b'"prompt_token_ids"'
MIN_REPLY_BYTES = 1024  # shorter replies are stored as they are
MIN_EXCERPT_BYTES = 256  # the shortest excerpt of one reply in another
MIN_BYTES_PER_STEP = 64  # a reply that would yield less per step of `_chunks` is stored as it is


class Excerpt(Struct, frozen=True, gc=False):
    """Bytes `start` to `end` of the body of `reply`, which answered call `number`."""

    number: int
    reply: Reply
    start: int
    end: int

    def read(self) -> bytes:
        """Return the bytes of the earlier reply that this excerpt refers to."""
        if isinstance(self.reply, PatchedReply):
            return b"".join(_chunks([self]))
        return self.reply.body[self.start : self.end]


Piece = bytes | Excerpt
RequestPatch = tuple[int | str | Excerpt, ...]  # a `Patch` in which excerpts may stand for strings


class PatchedReply(Reply):
    """A reply whose body is joined from its pieces on every read. It equals the plain `Reply`."""

    __slots__ = ("pieces", "size_bytes")
    pieces: tuple[Piece, ...]
    size_bytes: int

    def __init__(
        self, status: int, headers: tuple[tuple[str, str], ...], body: bytes | Iterable[Piece]
    ) -> None:
        pieces = (body,) if isinstance(body, bytes) else tuple(body)  # `evolve` passes bytes
        assign = object.__setattr__
        assign(self, "status", status)
        assign(self, "headers", headers)
        assign(self, "pieces", pieces)
        assign(self, "size_bytes", sum(map(_piece_bytes, pieces)))

    @property
    def body(self) -> bytes:
        return b"".join(_chunks(self.pieces))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Reply):
            return NotImplemented
        same_head = (self.status, self.headers) == (other.status, other.headers)
        return self is other or (same_head and self.body == other.body)

    __hash__ = Reply.__hash__

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickle would follow the chain of replies recursively.
        return Reply, (self.status, self.headers, self.body)


def body_bytes(reply: Reply) -> int:
    """Return the size of the reply's body, without assembling it."""
    return reply.size_bytes if isinstance(reply, PatchedReply) else len(reply.body)


def _piece_bytes(piece: Piece) -> int:
    """Return the size in bytes of literal data or of an excerpt."""
    return len(piece) if isinstance(piece, bytes) else piece.end - piece.start


def _pieces(reply: Reply) -> tuple[Piece, ...]:
    """Return the literal bytes and excerpts that make up the reply's body."""
    return reply.pieces if isinstance(reply, PatchedReply) else (reply.body,)


def _chunks(pieces: Sequence[Piece]) -> Iterator[bytes]:
    """Yield the content in order, with one chunk, possibly empty, for each step of the work."""
    # A stack, because a chain of replies is as long as the conversation.
    stack = [(piece, 0, _piece_bytes(piece)) for piece in reversed(pieces)]
    while stack:
        piece, start, end = stack.pop()
        if isinstance(piece, bytes):
            yield piece[start:end]
            continue
        yield b""
        start, end, at = start + piece.start, end + piece.start, body_bytes(piece.reply)
        for inner in reversed(_pieces(piece.reply)):
            size = _piece_bytes(inner)
            at -= size
            if at < end and start < at + size:
                stack.append((inner, max(start - at, 0), min(end - at, size)))


class _Base(NamedTuple):
    """A reply that later ones may quote. `repeated_bytes` of it repeat earlier replies."""

    number: int
    reply: Reply
    body: bytes
    repeated_bytes: int


class ReplyPatcher:
    """Replaces what each reply of one server repeats of its earlier replies with excerpts.

    Args:
        earlier: The replies that the journal already has, each with its call's number.
    """

    def __init__(self, earlier: Sequence[tuple[int, Reply]] = ()) -> None:
        long = [pair for pair in earlier if body_bytes(pair[1]) >= MIN_REPLY_BYTES]
        self._bases = [_Base(number, reply, reply.body, 0) for number, reply in long[-BASES:]]

    def patch(self, number: int, reply: Reply) -> Reply:
        """Return an equal reply that stores only what is new in it, or else the reply itself."""
        body, bases = reply.body, self._bases
        if len(body) < MIN_REPLY_BYTES:
            return reply
        sources = [base.body for base in bases]
        repeats = find_repeats(body, sources, MIN_EXCERPT_BYTES, anchor=PROMPT_IDS)
        if repeats:
            pieces = list(_spliced(body, repeats, [(b.number, b.reply, 0) for b in bases]))
            if sum(1 for _ in _chunks(pieces)) * MIN_BYTES_PER_STEP <= len(body):
                reply = PatchedReply(reply.status, reply.headers, pieces)
        repeated = [sum(r.size for r in repeats if r.source == at) for at in range(len(bases))]
        # Drop the bases that this reply supersedes: it repeats most of the base, or more of it than
        # the base itself repeated, which means that it continues the same conversation.
        kept = [
            base
            for base, size in zip(bases, repeated, strict=True)
            if not 0 < base.repeated_bytes < size and 4 * size < 3 * len(base.body)
        ]
        self._bases = [*kept, _Base(number, reply, body, sum(repeated))][-BASES:]
        return reply


def with_excerpts(patch: Patch, replies: Iterable[tuple[int, Reply]]) -> RequestPatch:
    """Replace what a request's patch repeats of these replies, each with its call's number."""
    if not any(isinstance(piece, str) and len(piece) >= 2 * PROBE_CHARS for piece in patch):
        return patch
    sources, origins = list[bytes](), list[tuple[int, Reply, int]]()
    for number, reply in replies:
        at = 0
        for piece in _pieces(reply):
            if isinstance(piece, bytes):
                sources.append(piece)
                origins.append((number, reply, at))
            at += _piece_bytes(piece)
    result = list[int | str | Excerpt]()
    for item in patch:
        if isinstance(item, str):
            text = item.encode()
            pieces = _spliced(text, find_repeats(text, sources, PROBE_CHARS), origins)
            result += [piece.decode() if isinstance(piece, bytes) else piece for piece in pieces]
        else:
            result.append(item)
    return tuple(result)


def without_excerpts(patch: RequestPatch) -> Patch:
    """Replace excerpts with their text. Raise `ValueError` if one is not valid UTF-8."""
    return tuple([item.read().decode() if isinstance(item, Excerpt) else item for item in patch])


def _spliced(
    text: bytes, repeats: Iterable[Repeat], origins: Sequence[tuple[int, Reply, int]]
) -> Iterator[Piece]:
    """Yield the text as pieces, with an excerpt in place of each repeat.

    Args:
        origins: For each source, the call's number, the reply, and the source's offset in it.
    """
    done = 0
    for at, size, source, start in repeats:
        number, reply, offset = origins[source]
        if at > done:
            yield text[done:at]
        yield Excerpt(number, reply, offset + start, offset + start + size)
        done = at + size
    if done < len(text) or not text:
        yield text[done:]
