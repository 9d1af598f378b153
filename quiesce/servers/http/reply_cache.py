"""Caches recent replies, for a recovered run that repeats the calls of a lost one (L4).

The cache is never saved in a snapshot.
"""

from __future__ import annotations

import re
import zlib
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain

from quiesce.servers.http import limits
from quiesce.util.reply import Reply

PROBE_EVERY_BYTES = 2048  # A shorter array may be missed.
_IDS = re.compile(rb"[\d,\s]{32}")

OVERHEAD_BYTES = 1024  # counted for each reply, in addition to its body
BLOCK_BYTES = 4096
PAGE_BYTES = 1 << 16
_REFERENCE_BYTES = 8

# These are plain tuples of plain values, which the garbage collector stops tracking.
_Text = tuple[bytearray, int, int]  # a page, and a range in it
_Body = tuple[tuple[_Text, ...], tuple[tuple[bytes, ...], ...]]  # texts, and arrays between them
_Entry = tuple[str, int, tuple[tuple[str, str], ...], _Body]


def id_array_spans(text: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each long pair of brackets that seems to hold only numbers.

    The spans are in order and do not overlap. They are guesses: one may be inside a string.
    """
    end, probe = 0, PROBE_EVERY_BYTES
    while probe < len(text):
        if _IDS.match(text, probe):
            start, end = text.rfind(b"[", end, probe), text.find(b"]", probe) + 1
            if not end:
                return
            if start >= 0:
                yield start, end
        probe = max(probe, end) + PROBE_EVERY_BYTES


class ReplyCache:
    """A cache of replies, which evicts the oldest when it exceeds `limits.KEPT_BYTES`.

    Each model reply may repeat the token ids of the whole conversation. So long arrays of ids are
    split into blocks, and equal blocks are stored once. The rest is appended to a per-rollout
    buffer, called a page. As separate objects, small replies would fragment the heap by filling the
    gaps that ever longer requests leave.
    """

    def __init__(self) -> None:
        self._replies = OrderedDict[tuple[str, str], _Entry]()
        self._calls = defaultdict[str, dict[str, None]](dict)  # by rollout
        self._pages = defaultdict[str, bytearray](bytearray)  # the latest page of each rollout
        self._blocks: dict[bytes, bytes] = {}
        self._uses = Counter[bytes]()
        self._bytes = 0

    def get(self, rollout_id: str, call: str, fingerprint: str) -> Reply | None:
        """Return the cached reply, if its request's fingerprint starts with `fingerprint`."""
        entry = self._replies.get((rollout_id, call))
        if entry is not None and entry[0].startswith(fingerprint):
            return Reply(entry[1], entry[2], _unpacked(entry[3]))
        return None

    def put(self, rollout_id: str, call: str, fingerprint: str, reply: Reply) -> None:
        """Cache a call's reply with its request fingerprint `fingerprint`, evicting the oldest."""
        self._remove(rollout_id, call)
        body = self._pack(rollout_id, reply.body)
        self._replies[rollout_id, call] = fingerprint, reply.status, reply.headers, body
        self._calls[rollout_id][call] = None
        self._bytes += _own_bytes(body)
        while self._bytes > limits.KEPT_BYTES:
            self._remove(*next(iter(self._replies)))

    def drop(self, rollout_id: str) -> None:
        """Remove all cached replies of the rollout."""
        for call in list(self._calls.get(rollout_id, ())):
            self._remove(rollout_id, call)

    def _remove(self, rollout_id: str, call: str) -> None:
        """Evict one call's reply if it is cached, and free the token ids that only it used."""
        if (entry := self._replies.pop((rollout_id, call), None)) is not None:
            self._bytes -= _own_bytes(entry[3])
            self._release(chain.from_iterable(entry[3][1]))
            del self._calls[rollout_id][call]
            if not self._calls[rollout_id]:
                del self._calls[rollout_id], self._pages[rollout_id]

    def _pack(self, rollout_id: str, body: bytes) -> _Body:
        """Split a body into shared blocks of ids and the text around them.

        That text is compressed, because it consists mostly of the keys of logprobs.
        """
        texts, arrays, done = [], [], 0
        for start, end in id_array_spans(body):
            blocks = [
                body[at : min(at + BLOCK_BYTES, end)] for at in range(start, end, BLOCK_BYTES)
            ]
            texts.append(body[done:start])
            arrays.append(self._share(blocks))
            done = end
        texts = [zlib.compress(text, 1) for text in (*texts, body[done:])] if arrays else [body]
        return tuple([self._append(rollout_id, text) for text in texts]), tuple(arrays)

    def _append(self, rollout_id: str, text: bytes) -> _Text:
        """Append the text to the rollout's buffer, and return the buffer and its range."""
        if len(self._pages[rollout_id]) + len(text) > PAGE_BYTES:
            del self._pages[rollout_id]
        page = self._pages[rollout_id]
        page += text
        return page, len(page) - len(text), len(page)

    def _share(self, blocks: list[bytes]) -> tuple[bytes, ...]:
        """Store each distinct block once, count its uses, and return the stored copies."""
        self._bytes += sum(map(len, set(blocks).difference(self._blocks)))
        shared = tuple(map(self._blocks.setdefault, blocks, blocks))
        self._uses.update(shared)
        return shared

    def _release(self, blocks: Iterable[bytes]) -> None:
        """Count one use less of each block, and free those that are no longer used."""
        for block in blocks:
            self._uses[block] -= 1
            if not self._uses[block]:
                del self._uses[block], self._blocks[block]
                self._bytes -= len(block)


def _unpacked(body: _Body) -> bytes:
    """Reassemble a reply's body from its stored texts and blocks of token ids."""
    texts, arrays = [bytes(page[start:end]) for page, start, end in body[0]], body[1]
    if not arrays:
        return texts[0]
    pairs = zip(map(zlib.decompress, texts), (*arrays, ()), strict=True)
    return b"".join([piece for text, blocks in pairs for piece in (text, *blocks)])


def _own_bytes(body: _Body) -> int:
    """Return the memory that a cached reply takes, without token ids that replies share."""
    texts, arrays = body
    text_bytes = sum([end - start for _, start, end in texts])
    return OVERHEAD_BYTES + text_bytes + _REFERENCE_BYTES * sum(map(len, arrays))
