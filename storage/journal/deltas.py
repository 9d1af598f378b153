"""Stores what a text, a reply or a list repeats of an earlier one as a reference.

Each model call sends the whole conversation again, so complete bodies would grow with the square of
the turns. A `Patch` starts with the number of an earlier text (its base), or 0 for none. Its pieces
follow: a string stands for itself, and two numbers stand for that slice of the base. `find_repeats`
looks for earlier bytes anywhere in a text.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from attrs import frozen
from msgspec import Struct

from quiesce.util.reply import Reply

PROBE_CHARS = 48  # a shorter match is not worth its two numbers
# The recursion depth. Two levels find what a sliding window retained, and the tool definitions
# between the messages and a changed seed.
SPLITS = 2
MAX_CANDIDATES = 32  # how many occurrences of a probe are compared
NEAR_CHARS = 1024  # how far a changed option, such as max_tokens, may move the text after it
STEP_CHARS = 1 << 16  # compared at once, because slicing a text copies it
BASES = 4  # how many conversations a loop can interleave without each being stored again
MAX_REPEATS = 64  # in one text; each costs a search through all sources
PROBE_PLACES = (0.38, 0.62)  # fractions of a range, avoiding the middle where equal halves meet
PROMPT_IDS = b'"prompt_token_ids"'
MIN_REPLY_BYTES = 1024  # shorter replies are stored as they are
MIN_EXCERPT_BYTES = 256  # the shortest excerpt of one reply in another
MIN_BYTES_PER_STEP = 64  # a reply that would yield less per step of `_chunks` is stored as it is


# -- texts ---------------------------------------------------------------------------------------


Patch = tuple[int | str, ...]


class Patcher:
    """Encodes a series of texts as patches, or decodes those patches in the same order."""

    def __init__(self) -> None:
        self._bases: dict[int, str] = {}  # by number, the oldest first

    def patch(self, number: int, text: str) -> Patch:
        """Encode text `number` as a delta to the most similar recent text, and remember it."""
        patch: Patch = (0, text)
        saved_chars = 0
        for base, old in sorted(self._bases.items(), key=lambda item: -len(item[1])):
            if min(len(old), len(text)) < max(saved_chars + 1, PROBE_CHARS):
                break  # neither this base nor a shorter one can save more
            tried = (base, *_pieces(_Span(old, 0, len(old)), _Span(text, 0, len(text)), SPLITS))
            if (saves_chars := len(text) - _new_chars(tried)) > saved_chars:
                patch, saved_chars = tried, saves_chars
        self._remember(number, text, patch)
        return patch

    def text(self, number: int, patch: Patch) -> str:
        """Decode a patch. Raise `ValueError` if its base is not in this series."""
        base, *pieces = patch
        if base and base not in self._bases:
            raise ValueError(
                f"Cannot read recorded request {number}. It is a delta to request {base!r}, "
                "which is missing."
            )
        old, rest = self._bases.get(int(base), ""), iter(pieces)
        text = "".join(at if isinstance(at, str) else old[at : int(next(rest, at))] for at in rest)
        self._remember(number, text, patch)
        return text

    def _remember(self, number: int, text: str, patch: Patch) -> None:
        """Remember a text, so that later texts can be encoded as deltas to it.

        It replaces an earlier text that it mostly repeats, or the shortest if the cache is full.
        """
        bases, base = self._bases, int(patch[0])
        if base and 4 * (len(text) - _new_chars(patch)) >= 3 * len(bases[base]):
            del bases[base]
        if len(text) >= PROBE_CHARS:
            if len(bases) == BASES:
                del bases[min(bases, key=lambda other_number: len(bases[other_number]))]
            bases[number] = text


def _new_chars(patch: Patch) -> int:
    """Return how many characters the patch stores literally."""
    return sum([len(piece) for piece in patch if isinstance(piece, str)])


class _Span(NamedTuple):
    """Stands for `text[start:end]`, without copying it."""

    text: str
    start: int
    end: int

    @property
    def size(self) -> int:
        return self.end - self.start

    def before(self, at: int) -> _Span:
        return _Span(self.text, self.start, at)

    def after(self, at: int) -> _Span:
        return _Span(self.text, at, self.end)


def _pieces(old: _Span, new: _Span, splits: int) -> Iterator[int | str]:
    """Yield the patch pieces that build `new` from `old`. `splits` limits the recursion."""
    if head := _common_head(old, new):
        yield from (old.start, old.start + head)
        old = old.after(old.start + head)
        new = new.after(new.start + head)
    tail = _common_tail(old, new)
    yield from _middle(old.before(old.end - tail), new.before(new.end - tail), splits)
    if tail:
        yield from (old.end - tail, old.end)


def _middle(old: _Span, new: _Span, splits: int) -> Iterator[int | str]:
    """Yield patch pieces for spans that differ at both ends, splitting them at a long match."""
    size = old_start = new_start = 0
    for at, found in _candidates(old, new) if splits else ():
        back = _common_tail(old.before(at), new.before(found))
        length = back + _common_head(old.after(at), new.after(found))
        if length > size:
            size, old_start, new_start = length, at - back, found - back
        if size >= old.size - min(NEAR_CHARS, old.size // 8):
            break
    if size:
        yield from _pieces(old.before(old_start), new.before(new_start), splits - 1)
        yield from (old_start, old_start + size)
        yield from _pieces(old.after(old_start + size), new.after(new_start + size), splits - 1)
    elif new.size:
        yield new.text[new.start : new.end]


def _candidates(old: _Span, new: _Span) -> Iterator[tuple[int, int]]:
    """Yield offsets in `old` and `new` at which they agree, the likeliest first.

    Any occurrence of a probe may be the right one, because a conversation can repeat itself.
    """
    if old.size < 2 * PROBE_CHARS:
        return
    # The middle may be a blank part of a picture, which says nothing about the alignment.
    early = old.start + PROBE_CHARS
    middle = old.start + old.size // 2
    for at, end in (early, min(new.end, new.start + NEAR_CHARS)), (middle, new.end):
        probe = old.text[at : at + PROBE_CHARS]
        start = new.start
        for _ in range(MAX_CANDIDATES):
            if (found := new.text.find(probe, start, end)) < 0:
                break
            yield at, found
            start = found + PROBE_CHARS


def _common_head(old: _Span, new: _Span) -> int:
    """Return the length of the common prefix, or 0 if it is too short to matter."""
    return _longest(
        min(old.size, new.size),
        lambda a, b: new.text.startswith(old.text[old.start + a : old.start + b], new.start + a),
    )


def _common_tail(old: _Span, new: _Span) -> int:
    """Return the length of the common suffix, or 0 if it is too short to matter."""
    return _longest(
        min(old.size, new.size),
        lambda a, b: new.text.startswith(old.text[old.end - b : old.end - a], new.end - b),
    )


def _longest(most: int, is_equal: Callable[[int, int], bool]) -> int:
    """Return the length of two texts' match, up to `most`, or 0 if it is below `PROBE_CHARS`.

    `is_equal(a, b)` says whether the texts agree from offset `a` to offset `b`.
    """
    if most < PROBE_CHARS or not is_equal(0, PROBE_CHARS):
        return 0
    return match_length(PROBE_CHARS, most, is_equal)


def match_length(least: int, most: int, is_equal: Callable[[int, int], bool]) -> int:
    """Return the length of two texts' match, which is between `least` and `most`.

    `is_equal(a, b)` says whether the texts agree from offset `a` to offset `b`. This bisects, so
    that the characters are compared in C.
    """
    while least < most:
        middle = min((least + most + 1) // 2, least + STEP_CHARS)
        least, most = (middle, most) if is_equal(least, middle) else (least, middle - 1)
    return least


class RepeatedRange(NamedTuple):
    """`text[at : at + size]` equals `sources[source][start : start + size]`."""

    at: int
    size: int
    source: int
    start: int


def find_repeats(
    text: bytes, sources: Sequence[bytes], min_bytes: int, *, anchor: bytes = b""
) -> list[RepeatedRange]:
    """Return parts of `text` that are also in a source, in order and without overlaps.

    The search samples only a few offsets, so it finds large repeats and may miss small ones. No
    repeat splits a UTF-8 character.

    Args:
        text: The new text.
        sources: The earlier texts.
        min_bytes: The size of the smallest repeat to return.
        anchor: Bytes with which repeats tend to begin. The search also looks where they occur.
    """
    found, gaps = list[RepeatedRange](), deque([(0, len(text))] if sources else [])
    while gaps and len(found) < MAX_REPEATS:
        start, end = gaps.popleft()
        for at in _probes(text, start, end, anchor) if end - start >= min_bytes else ():
            repeat = _longest_repeat(text, sources, start, at, end)
            if repeat.size >= min_bytes:
                found.append(repeat)
                gaps += (start, repeat.at), (repeat.at + repeat.size, end)
                break
    return sorted(found)


def _probes(text: bytes, start: int, end: int, anchor: bytes) -> Iterator[int]:
    """Yield the offsets in `text[start:end]` at which to look for a repeat of earlier text.

    The first is where `anchor`, a typical beginning of a repeat, occurs, if it does.
    """
    last = end - PROBE_CHARS
    if anchor and start <= (at := text.find(anchor, start, end)) <= last:
        yield at
    # A probe that misses reads all sources, which a small gap in a long text is not worth.
    if start <= last and 8 * (end - start) >= len(text):
        yield from (start + int(share * (last - start)) for share in PROBE_PLACES)


def _longest_repeat(
    text: bytes, sources: Sequence[bytes], start: int, at: int, end: int
) -> RepeatedRange:
    """Find the bytes at offset `at` of `text` in each source, and return the longest match.

    A match is extended both ways within `text[start:end]`. Its size is 0 if nothing was found.
    """
    probe, best = text[at : at + PROBE_CHARS], RepeatedRange(at, 0, 0, 0)
    for index, source in enumerate(sources):
        if (found := source.find(probe)) >= 0:
            first, last = _extended(text, memoryview(source), found, (start, at, end))
            if last - first >= best.size:
                best = RepeatedRange(first, last - first, index, found + first - at)
    return best


def _extended(
    text: bytes, source: memoryview, found: int, gap: tuple[int, int, int]
) -> tuple[int, int]:
    """Extend a short match of `text` and `source` both ways, and return its range in `text`.

    `gap` is (start, at, end). The match begins at `text[at]` and at `source[found]`, and may grow
    within `text[start:end]`.
    """
    start, at, end = gap
    first = at - match_length(
        0,
        min(at - start, found),
        lambda a, b: text.startswith(source[found - b : found - a], at - b),
    )
    last = at + match_length(
        PROBE_CHARS,
        min(end - at, len(source) - found),
        lambda a, b: text.startswith(source[found + a : found + b], at + a),
    )
    while first < last and _is_inside_character(text, first):
        first += 1
    while first < last and _is_inside_character(text, last):
        last -= 1
    return first, last


def _is_inside_character(text: bytes, at: int) -> bool:
    """Return whether the byte at this offset is a UTF-8 continuation byte."""
    return at < len(text) and text[at] & 0xC0 == 0x80


# -- excerpts of replies -------------------------------------------------------------------------
# A request repeats the replies of the turn before it, and a reply with `prompt_token_ids` repeats
# the previous one. An `Excerpt` holds the reply itself, so it stays readable when a journal is
# truncated.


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
        """The complete body, assembled from its own bytes and ranges of earlier replies."""
        return b"".join(_chunks(self.pieces))

    def __eq__(self, second: object) -> bool:
        if not isinstance(second, Reply):
            return NotImplemented
        same_head = (self.status, self.headers) == (second.status, second.headers)
        return self is second or (same_head and self.body == second.body)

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


def _reply_pieces(reply: Reply) -> tuple[Piece, ...]:
    """Return the literal bytes and excerpts that make up the reply's body."""
    return reply.pieces if isinstance(reply, PatchedReply) else (reply.body,)


def _chunks(pieces: Sequence[Piece]) -> Iterator[bytes]:
    """Yield the bytes of a reply body that is stored as literals and ranges of older replies.

    An empty chunk is yielded for each range that is looked up, so that a caller can count chunks to
    estimate the cost of reading the body.
    """
    # A stack, because a chain of replies is as long as the conversation.
    stack = [(piece, 0, _piece_bytes(piece)) for piece in reversed(pieces)]
    while stack:
        piece, start, end = stack.pop()
        if isinstance(piece, bytes):
            yield piece[start:end]
            continue
        yield b""
        start, end, at = start + piece.start, end + piece.start, body_bytes(piece.reply)
        for inner in reversed(_reply_pieces(piece.reply)):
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
        """Compress the reply to call `number`, replacing repeats of earlier replies by references.

        The reply is returned unchanged if compression is not worthwhile.
        """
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
        retained = [
            base
            for base, size in zip(bases, repeated, strict=True)
            if not 0 < base.repeated_bytes < size and 4 * size < 3 * len(base.body)
        ]
        self._bases = [*retained, _Base(number, reply, body, sum(repeated))][-BASES:]
        return reply


def with_excerpts(patch: Patch, replies: Iterable[tuple[int, Reply]]) -> RequestPatch:
    """Return a request's delta, with text that repeats a reply replaced by a reference to it.

    `replies` has (call number, reply) pairs.
    """
    longest = max([len(piece) for piece in patch if isinstance(piece, str)], default=0)
    if longest < 2 * PROBE_CHARS:
        return patch
    sources, origins = list[bytes](), list[tuple[int, Reply, int]]()
    for number, reply in replies:
        at = 0
        # A screen that recurs is itself an excerpt. A reply that is much longer than the new text
        # is not worth assembling.
        for piece in (reply.body,) if body_bytes(reply) <= 2 * longest else _reply_pieces(reply):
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
    """Expand a delta's references to replies into text. Raise `ValueError` for invalid UTF-8."""
    return tuple([item.read().decode() if isinstance(item, Excerpt) else item for item in patch])


def _spliced(
    text: bytes, repeats: Iterable[RepeatedRange], origins: Sequence[tuple[int, Reply, int]]
) -> Iterator[Piece]:
    """Yield `text` as literal bytes, with an `Excerpt` of an earlier reply for each of `repeats`.

    Args:
        origins: For each text that was searched, (call number, reply, its offset in that reply).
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


# -- lists that grow at their end ----------------------------------------------------------------


@frozen
class GrowingList[T]:
    """A list, or an increment to one.

    Attributes:
        kept: For an increment, how many items of the earlier list come before `items`.
    """

    items: tuple[T, ...]
    kept: tuple[int] = (0,)

    def since(self, before: GrowingList[T]) -> GrowingList[T]:
        """Return the increment that turns `before` into this list."""
        kept = common_prefix_length(before.items, self.items)
        return GrowingList(self.items[kept:], (kept,))

    def then(self, part: GrowingList[T]) -> GrowingList[T]:
        """Return this list with an increment applied. This is the inverse of `since`."""
        return GrowingList(self.items[: part.kept[0]] + part.items, self.kept)


def common_prefix_length(before: Sequence[Any], now: Sequence[Any]) -> int:
    """Return the length of a common prefix, which may be shorter than the longest one.

    It searches from the end in doubling steps, because usually only the last item differs.
    """
    length, step = len(before), 1
    while before[:length] != now[:length]:
        length, step = max(0, length - step), 2 * step
    return length
