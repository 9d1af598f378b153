"""Appends a rollout's save points to its job's row log, so that a crash loses none (F14.11).

A sandbox's contents are in a chain of *packs*, each with the changes since the one before. A save
point is one line that builds on the last pack, so the log frees what no save point needs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import Context
from typing import Any

import msgspec
from attrs import define, field

from quiesce.participants.data_plane.log_lines import EXTERNAL, JOURNAL, json_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.data_plane.plane import Tag
from quiesce.participants.gym.protocol.log_keys import BLOBS
from quiesce.sandboxes.backends.port import State
from quiesce.storage.disk.contents import SLACK_BYTES, Contents
from quiesce.storage.parts.shared_log import id_of
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.sandbox")

PACK_BYTES = 1 << 22  # limits the memory that a large save point takes while it is written

# Returns the lines of a save point, given the ids of the lines that it has to build on.
type Encode = Callable[[list[str]], list[bytes]]


class _Pack(msgspec.Struct, frozen=True):
    rollout_id: str
    pack: int  # counts from 0 within its chain
    added: list[bytes]
    dropped: list[str]


def tag_for(states: Iterable[State]) -> Tag:
    """Return the tag of a save point's line, which keeps its external states from deletion."""
    external = [state.value for state in states if state.external]
    return {EXTERNAL: external} if external else {}


class SavePointLog:
    """Writes one rollout's newest save point in the background.

    Args:
        key: The key of the rollout's session, which that of its packs extends.
    """

    def __init__(self, sink: LogSink, rollout_id: str, key: str) -> None:
        self._sink = sink
        self._rollout_id = rollout_id
        self._key = key + BLOBS
        self._due: tuple[Contents, frozenset[str], Encode] | None = None
        self._task: asyncio.Task[None] | None = None
        self._begin_chain()

    def _begin_chain(self) -> None:
        self._sizes: dict[str, int] = {}  # of the contents that the chain adds up to, by digest
        self._dropped_bytes = 0
        self._pack_count = 0
        self._bases: list[str] = []

    def write_soon(self, contents: Contents, needed: frozenset[str], encode: Encode) -> None:
        """Log a save point that needs these contents, unless a newer one overtakes it."""
        self._due = contents, needed, encode
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._write_due(), context=Context())

    async def until_written(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _write_due(self) -> None:
        while self._due is not None:
            contents, needed, encode = self._due
            self._due = None
            try:
                await self._write_contents(contents, needed)
            except OSError as error:
                log.warning("Could not read a save point, so the log has an older one: %s", error)
                self._begin_chain()
            else:
                await self._sink.append(encode(self._bases))

    async def _write_contents(self, contents: Contents, needed: frozenset[str]) -> None:
        if needed == self._sizes.keys():
            return
        packs = self._packs(contents, needed)
        while line := await to_daemon(next, packs, None):
            await self._sink.append([line])

    def _packs(self, contents: Contents, needed: frozenset[str]) -> Iterator[bytes]:
        """Yield the lines after which the chain adds up to `needed`. This blocks."""
        dropped = sorted(self._sizes.keys() - needed)
        self._dropped_bytes += sum(map(self._sizes.pop, dropped))
        if self._dropped_bytes > sum(self._sizes.values()) + SLACK_BYTES:
            self._begin_chain()
            dropped = []
        added: list[bytes] = []
        size_bytes = 0
        for digest in needed - self._sizes.keys():
            if size_bytes >= PACK_BYTES:
                yield self._next_pack(added, [])
                added = []
                size_bytes = 0
            added.append(contents.get(digest))
            self._sizes[digest] = len(added[-1])
            size_bytes += len(added[-1])
        yield self._next_pack(added, dropped)

    def _next_pack(self, added: list[bytes], dropped: list[str]) -> bytes:
        pack = _Pack(self._rollout_id, self._pack_count, added, dropped)
        line = json_line(JOURNAL, self._key, msgspec.json.encode(pack), self._bases)
        self._pack_count += 1
        self._bases = [id_of(line)]
        return line


@define
class _Chain:
    contents: Contents
    needed: set[str] = field(factory=set)
    pack_count: int = 0


class PackReader:
    """Collects the packs that the trainer sends ahead of their save points."""

    def __init__(self, new_contents: Callable[[], Contents] = Contents) -> None:
        self._new_contents = new_contents
        self._chains: dict[str, _Chain] = {}  # by rollout

    async def add(self, record: Mapping[str, Any]) -> None:
        """Apply a pack, unless an earlier one is missing. Raises ValueError if it is invalid."""
        pack = msgspec.convert(record, _Pack)
        if pack.pack == 0:
            self._chains[pack.rollout_id] = _Chain(self._new_contents())
        chain = self._chains.get(pack.rollout_id)
        if chain is not None and chain.pack_count == pack.pack:
            added = await to_daemon(lambda: [chain.contents.add(data) for data in pack.added])
            chain.needed.difference_update(pack.dropped)
            chain.needed.update(added)
            chain.pack_count = pack.pack + 1

    def take(self, rollout_id: str, count: int) -> tuple[frozenset[str], Contents] | None:
        """Return the `count` digests of a save point with their contents, if all have arrived."""
        chain = self._chains.pop(rollout_id, None) or _Chain(self._new_contents())
        return (frozenset(chain.needed), chain.contents) if len(chain.needed) == count else None
