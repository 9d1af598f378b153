"""Saves and puts back the files of one sandbox, through the tool inside it (P8, P9).

The host opens no path that a program chose, and believes nothing that comes out of a sandbox but
the bytes, whose digests it makes itself.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, TypeVar

import msgspec
from attrs import frozen
from msgspec import Struct, structs

from quiesce.fsm.ports.daemons import to_daemon
from quiesce.participants.sandbox.contents import Contents
from quiesce.participants.sandbox.inside.files import CHUNK_BYTES
from quiesce.participants.sandbox.port import SandboxError, State
from quiesce.participants.sandbox.tree import Count, Name, Node, Tree, changes, shown

T = TypeVar("T")
Send = Callable[[bytes], Awaitable[bytes]]  # a request to the tool, and its answer
Chunk = tuple[str, int, int]  # path, number, length
VERSION = 1  # of a state's value and its pages
BATCH_BYTES, BATCH_ITEMS = 1 << 24, 4096  # of one request
MAX_BYTES = 1 << 32
LOOKS = 5  # at files that vanish


@frozen
class Top:
    """A saved folder. upper, lower: where the tool sees the two sides of its overlay."""

    path: str
    upper: str = ""
    lower: str = ""


class _Seen(Struct, gc=False):
    """stamp: equal as long as the file is. sparse: the chunks that hold data, if not all do."""

    node: Node
    stamp: str
    sparse: list[Count] | None = None


class _Scan(Struct):
    pages: dict[str, tuple[str, dict[Name, _Seen] | None]]


class _Read(Struct):
    lengths: list[Count]


class _Begun(Struct):
    image: str


class _Failed(Struct):
    error: str


class _Value(Struct):
    version: int
    image: str
    pages: list[str]


@frozen
class _Page:
    """The files of some folders. stamp: the tool's digest of them. contents: of the page itself,
    which is `digest`, and of its files."""

    stamp: str
    seen: dict[str, _Seen]
    digest: str
    contents: frozenset[str]
    size_bytes: int


async def ask(send: Send, kind: type[T], data: bytes = b"", **request: Any) -> tuple[T, bytes]:
    """One operation of the tool. Raises SandboxError."""
    answer = await send(json.dumps(request).encode() + b"\n" + data)
    return await to_daemon(_parsed, answer, kind)


def _parsed(answer: bytes, kind: type[T]) -> tuple[T, bytes]:
    line, _, data = answer.partition(b"\n")
    try:
        if line.startswith(b'{"error"'):
            raise SandboxError(msgspec.json.decode(line, type=_Failed).error[:1000])
        return msgspec.json.decode(line, type=kind), data
    except (ValueError, RecursionError):
        raise SandboxError(f"the sandbox broke off its answer: {answer[:200]!r}") from None


class Workspace:
    """tops: the workspace first. home: the top that `put` leaves to the program, unless it is the
    workspace. baseline: where the tool keeps its list of the image; "" on an overlay. max_bytes: of
    all changed files."""

    def __init__(
        self, send: Send, tops: Sequence[Top], home: str, baseline: str, max_bytes: int
    ) -> None:
        self._send, self._max_bytes = send, max_bytes
        # Home last: what `put` makes is then never a hard link to a file that it leaves alone.
        tops = [tops[0], *sorted(tops[1:], key=lambda top: top.path == home)]
        self._puts = {f"{_latin(t.path)}/": t.path != home or t is tops[0] for t in tops}
        listed = [{"path": _latin(t.path), "upper": t.upper, "lower": t.lower} for t in tops]
        self._where: dict[str, Any] = {"tops": listed, "baseline": baseline}
        self._image, self._pages = "", dict[str, _Page]()

    async def begin(self, state: State | None, contents: Contents) -> None:
        """In a new sandbox, before the program starts."""
        self._image = (await ask(self._send, _Begun, operation="begin", **self._where))[0].image
        if state is not None:
            wanted = await to_daemon(self._tree_of, state, contents)
            await self._write(wanted, contents)
            await self._look(contents, wanted)

    async def save(self, contents: Contents) -> State:
        await self._look_again_if_gone(contents)
        pages = self._pages.values()
        value = _Value(VERSION, self._image, sorted(page.digest for page in pages))
        needed = frozenset[str]().union(*(page.contents for page in pages))
        return State(msgspec.to_builtins(value), needed, external=False)

    async def put(self, state: State, contents: Contents) -> None:
        await self._look_again_if_gone(contents)
        made = await to_daemon(self._changes_to, state, contents)
        if made:
            await self._write(made, contents)
            await self._look(contents, made)

    def _changes_to(self, state: State, contents: Contents) -> Tree:
        now = {path: seen.node for page in self._pages.values() for path, seen in page.seen.items()}
        trees = now, self._tree_of(state, contents)
        return changes(*({p: n for p, n in tree.items() if self._is_put(p)} for tree in trees))

    def _is_put(self, path: str) -> bool:
        """Tops may lie in each other. The innermost decides."""
        return self._puts.get(max(filter(path.startswith, self._puts), key=len, default=""), False)

    def _tree_of(self, state: State, contents: Contents) -> Tree:
        try:
            value = msgspec.convert(state.value, _Value)
            if value.version != VERSION:
                raise ValueError(f"its version is {value.version}, and this release has {VERSION}")
            pages = [
                msgspec.json.decode(contents.get(d), type=dict[str, Node]) for d in value.pages
            ]
        except (ValueError, KeyError) as error:
            raise SandboxError(f"this sandbox cannot read the saved files: {error}") from None
        if value.image != self._image:
            raise SandboxError("the image has other files than when the rollout was saved")
        return {path: node for page in pages for path, node in page.items()}

    # -- out of the sandbox --------------------------------------------------------------------

    async def _look_again_if_gone(self, contents: Contents) -> None:
        """A waiting program may still rename its own temporary files."""
        for left in reversed(range(LOOKS)):
            try:
                return await self._look(contents, {})
            except SandboxError as error:
                if not left or not str(error).endswith(os.strerror(errno.ENOENT)):
                    raise
        return None

    async def _look(self, contents: Contents, written: Tree) -> None:
        """Bring the pages up to date, all or none. written: just now, so not worth reading."""
        known = {number: page.stamp for number, page in self._pages.items()}
        scan, _ = await ask(self._send, _Scan, operation="scan", known=known, **self._where)
        changed = {number: seen for number, (_, seen) in scan.pages.items() if seen is not None}
        kept = {n: page for n, page in self._pages.items() if n in scan.pages and n not in changed}
        unread = await to_daemon(self._unread, changed, kept.values(), written)
        chunks: dict[str, list[tuple[int, str]]] = {path: [] for path in unread}
        wanted = ((chunk, chunk[2]) for at, seen in unread.items() for chunk in _chunks(at, seen))
        for batch in _batches(wanted):
            read, data = await ask(self._send, _Read, operation="read", chunks=batch)
            await to_daemon(_keep, batch, read.lengths, data, contents, chunks)

        def pages() -> dict[str, _Page]:
            for path, seen in unread.items():
                seen.node = structs.replace(seen.node, chunks=tuple(chunks[path]))
            return {n: _page(scan.pages[n][0], seen, contents) for n, seen in changed.items()}

        self._pages = kept | await to_daemon(pages)

    def _unread(
        self, changed: Mapping[str, dict[str, _Seen]], kept: Iterable[_Page], written: Tree
    ) -> dict[str, _Seen]:
        """The files to read. The others get the chunks that they had."""
        unread, size_bytes = {}, sum(page.size_bytes for page in kept)
        for number, page in changed.items():
            before = self._pages[number].seen if number in self._pages else {}
            for path, seen in page.items():
                size_bytes += _size_bytes(seen)
                old, put = before.get(path), written.get(path)
                if old is not None and (old.stamp, old.node.kind) == (seen.stamp, seen.node.kind):
                    seen.node = structs.replace(seen.node, chunks=old.node.chunks)
                elif put is not None and structs.replace(put, chunks=()) == seen.node:
                    seen.node = put
                else:
                    unread[path] = seen
        if size_bytes > self._max_bytes:
            path = max(unread, key=lambda path: _size_bytes(unread[path]), default="")
            raise SandboxError(
                f"the changed files have {size_bytes} bytes, and max_bytes is {self._max_bytes}; "
                f"the largest new one is {shown(path)}"
            )
        return unread

    # -- into the sandbox ----------------------------------------------------------------------

    async def _write(self, made: Tree, contents: Contents) -> None:
        batches = _batches(_steps(made, contents))
        while batch := await to_daemon(next, batches, None):
            steps, data = [step for step, _ in batch], b"".join(data for _, data in batch)
            await ask(self._send, dict, data, operation="write", steps=steps)


def _latin(path: str) -> str:
    return path.encode().decode("latin-1")


def _size_bytes(seen: _Seen) -> int:
    return seen.node.size if seen.sparse is None else sum(chunk[2] for chunk in _chunks("", seen))


def _chunks(path: str, seen: _Seen) -> Iterator[Chunk]:
    size = seen.node.size
    for number in range(-(-size // CHUNK_BYTES)) if seen.sparse is None else seen.sparse:
        yield path, number, max(0, min(CHUNK_BYTES, size - number * CHUNK_BYTES))


def _batches(sized: Iterable[tuple[T, int]]) -> Iterator[list[T]]:
    batch, size_bytes = list[T](), 0
    for item, length in sized:
        batch.append(item)
        size_bytes += length
        if size_bytes >= BATCH_BYTES or len(batch) >= BATCH_ITEMS:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def _keep(
    asked: list[Chunk],
    lengths: list[int],
    data: bytes,
    contents: Contents,
    chunks: Mapping[str, list[tuple[int, str]]],
) -> None:
    too_long = any(length > chunk[2] for chunk, length in zip(asked, lengths, strict=False))
    if too_long or len(lengths) != len(asked) or sum(lengths) != len(data):
        raise SandboxError("the sandbox sent other bytes than it was asked for")
    bounds = pairwise(accumulate(lengths, initial=0))
    for (path, number, _), (begin, end) in zip(asked, bounds, strict=True):
        if end > begin:
            chunks[path].append((number, contents.add(data[begin:end])))


def _page(stamp: str, seen: dict[str, _Seen], contents: Contents) -> _Page:
    digest = contents.add(msgspec.json.encode({path: one.node for path, one in seen.items()}))
    needed = {chunk for one in seen.values() for _, chunk in one.node.chunks}
    size_bytes = sum(map(_size_bytes, seen.values()))
    return _Page(stamp, seen, digest, frozenset({digest, *needed}), size_bytes)


def _steps(made: Tree, contents: Contents) -> Iterator[tuple[tuple[Any, bytes], int]]:
    """Each with its bytes. Parents come first, and hard links after their files. Modes come last,
    children first: they may forbid writing."""
    made = {p: made[p] for p in sorted(made, key=lambda p: (made[p].kind == "hard_link", p))}
    said = {p: msgspec.to_builtins(structs.replace(node, chunks=())) for p, node in made.items()}
    for path, node in made.items():
        yield (("make", path, said[path]), b""), 0
        for number, digest in node.chunks:
            data = contents.get(digest)
            yield (("fill", path, (number, len(data))), data), len(data)
    for path in reversed(said):
        yield (("close", path, said[path]), b""), 0
