"""The replies in a local rollout's journal: pickles, each stored as a delta to an earlier one.

Many model clients return the prompt's ids with every reply. Stored in full, those replies would
grow with the square of the turns. A recorded call's reply names its base, because such calls are
replayed in any order. The base of a session's reply is that session's previous reply.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import Any

from attrs import frozen

from quiesce.storage.journal import binary_deltas
from quiesce.storage.journal.journal import Entry, Record
from quiesce.util.reply import Reply

BASE = "x-quiesce-base"  # the header that names a reply's base
RAISED = 500  # the status of a reply that is an exception
MIN_BYTES = 1024  # a smaller pickle is not worth a search
GOOD_SHARE = 0.05  # once a delta is below this fraction of its pickle, no other base is tried
MAX_BASES = 8  # per kind of reply: two for each conversation that runs in parallel


@frozen
class PickleDelta:
    """A pickle, or its delta to the reply whose id is `base`."""

    data: bytes
    base: str = ""

    @classmethod
    def of_reply(cls, reply: Reply) -> PickleDelta:
        """Extract the pickle, or its delta to an earlier one, that a journal's reply stores."""
        return cls(reply.body, dict(reply.headers).get(BASE, ""))

    def as_reply(self, *, raised: bool = False) -> Reply:
        """Wrap this pickle or delta as a journal's reply. `raised` marks it as an exception."""
        return Reply(
            RAISED if raised else 200, ((BASE, self.base),) if self.base else (), self.data
        )

    def id(self) -> str:
        """Return a digest of the content, so that a delta is never applied to the wrong base."""
        return sha256(f"{self.base}:".encode() + self.data).hexdigest()[:32]


class ReplyCodec:
    """Encodes and decodes the replies of one run, and caches the pickles of the recent ones.

    Args:
        saved: The replies of earlier runs, by id.
    """

    def __init__(self, saved: Mapping[str, PickleDelta]) -> None:
        self._saved = saved
        # By kind, so that the replies of tools do not evict those of the model.
        self._recent: dict[object, dict[str, bytes]] = defaultdict(dict)
        self._bases: dict[str, str] = {}

    def encode(self, pickled: bytes, value: Any) -> PickleDelta:
        """Return the pickle of `value` as a delta to a recent reply, or whole if no smaller."""
        reply = PickleDelta(pickled)
        if len(pickled) >= MIN_BYTES:
            quarter = len(pickled) // 4
            samples = [
                pickled[n * quarter : n * quarter + binary_deltas.SAMPLE_BYTES] for n in (1, 2, 3)
            ]
            for base, old in reversed(self._recent[_kind(value)].items()):
                if not any(sample in old for sample in samples):
                    continue
                delta = binary_deltas.encode(pickled, old)
                if len(delta) + MIN_BYTES // 2 < len(reply.data):
                    reply = PickleDelta(delta, base)
                if len(reply.data) < GOOD_SHARE * len(pickled):
                    break
            self.remember(reply, pickled, value)
        return reply

    def decode(self, reply: PickleDelta) -> bytes | None:
        """Return the pickle, or None if a reply that it depends on was never saved."""
        chain = []
        while reply.base:
            chain.append(reply.data)
            if (cached := self._cached(reply.base)) is not None:
                reply = PickleDelta(cached)
            elif reply.base in self._saved:
                reply = self._saved[reply.base]
            else:
                return None
        pickled = reply.data
        for delta in reversed(chain):
            pickled = binary_deltas.decode(delta, pickled)
        return pickled

    def remember(self, reply: PickleDelta, pickled: bytes, value: Any) -> None:
        """Cache a reply's complete pickle, so that later replies can be stored as deltas to it.

        `reply` is the stored form. `value` is the unpickled object, used to group similar replies.
        """
        if len(pickled) < MIN_BYTES:
            return
        recent, reply_id = self._recent[_kind(value)], reply.id()
        # Retain the base, since a parallel branch may continue from it, but evict the base's base.
        recent.pop(self._bases.get(reply.base, ""), None)
        recent[reply_id], self._bases[reply_id] = pickled, reply.base
        if len(recent) > MAX_BASES:
            del recent[next(iter(recent))]

    def _cached(self, reply_id: str) -> bytes | None:
        """Return the pickle of a recent reply, or None if it is not cached."""
        return next(
            (pickles[reply_id] for pickles in self._recent.values() if reply_id in pickles), None
        )


def recorded_deltas(journal: Record) -> dict[str, PickleDelta]:
    """Return the stored pickle or delta of each recorded call's reply, by content digest.

    This includes replies that are only there because other deltas build on them.
    """
    replies = (entry.outcome for entry in journal.entries if entry.call is not None)
    found = (PickleDelta.of_reply(reply) for reply in replies if isinstance(reply, Reply))
    return {delta.id(): delta for delta in found}


def pickles_in(journal: Record) -> Iterator[tuple[Entry, bytes | None]]:
    """Yield each entry with the complete pickle of its reply, or None if that is not available."""
    codec, last_replies = ReplyCodec(recorded_deltas(journal)), defaultdict[str, bytes](bytes)
    for entry in journal.entries:
        pickled = None
        with contextlib.suppress(ValueError, TypeError):  # a damaged delta
            if isinstance(entry.outcome, Reply) and entry.call is None:
                pickled = binary_deltas.decode(entry.outcome.body, last_replies[entry.server])
                last_replies[entry.server] = pickled
            elif isinstance(entry.outcome, Reply):
                delta = PickleDelta.of_reply(entry.outcome)
                if (pickled := codec.decode(delta)) is not None:
                    codec.remember(delta, pickled, None)
        yield entry, pickled


def _kind(value: Any) -> object:
    """Return a reply's type and, for a dict, its first key, to group similar replies."""
    return type(value), next(iter(value), None) if type(value) is dict else None
