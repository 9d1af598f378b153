"""Saves and restores the files of one sandbox, through the tool inside it.

The host never opens a path that a program chose. It does not trust the sandbox's responses, and
computes the digests of the received bytes itself.
"""

from __future__ import annotations

import errno
import os
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, filterfalse, pairwise
from typing import Any, Literal

import msgspec
from attrs import asdict, field, frozen
from msgspec import Struct, structs

from quiesce.sandboxes.backends.builds import Build, Survey, retiming
from quiesce.sandboxes.backends.failures import DEATHS
from quiesce.sandboxes.backends.inside.files import CHUNK_BYTES
from quiesce.sandboxes.backends.port import (
    IncompleteState,
    SandboxError,
    Send,
    State,
    StateRejected,
    call_tool,
)
from quiesce.sandboxes.backends.processes import IDLE, ProcessSummary
from quiesce.sandboxes.backends.restore_plan import (
    Count,
    Name,
    Node,
    RestorePlan,
    Tree,
    changes,
    display_path,
    fingerprint,
    is_private,
    mtime_only_changes,
)
from quiesce.storage.disk.contents import Contents
from quiesce.storage.upgrade import upgraded
from quiesce.util.daemons import to_daemon

Chunk = tuple[str, int, int]  # path, number, length
VERSION = 2  # of a state's value and its pages
BATCH_BYTES, BATCH_ITEMS = 1 << 24, 4096  # limits per request
MAX_BYTES = 1 << 32
MAX_SCANS = 5  # the most scans to try while files vanish or change as they are read


@frozen
class TrackedFolder:
    """A top-level folder whose changes are saved or watched.

    Attributes:
        role: A `task` folder is restored exactly. In a `program` folder, such as the home folder, a
            restored program also keeps the files that it has added. A `watched` folder is not
            saved, so a change there makes the state incomplete.
        upper: The path at which the tool sees the changes, if the folder is an overlay.
        lower: The path at which the tool sees the image.
        nested: Whether it is scanned as part of another tracked folder, and only has its own role.
    """

    path: str
    role: Literal["task", "program", "watched"] = "task"
    upper: str = ""
    lower: str = ""
    nested: bool = False


@frozen
class Layout:
    """Where a sandbox's files are.

    Attributes:
        tops: The saved and watched folders. The workspace comes first.
        baseline: The file in which the tool stores its listing of the image, or "" for its memory.
        read_only: Further folders that belong to the image.
        ignored: Paths that are neither saved nor watched.
        cache: The tool's digests of this image from an earlier start. Each start updates it.
        image_digest: Identifies the image, so that its files need not be compared.
        survey: The image's files, if it was built locally.
        copies: Files and folders that were copied from the host. They count as part of the image.
        reserve_watches: Requests inotify watches, and returns how many the tool may use.
        upper_folders: Returns the folders in the upper layer of /, or None if that is unreadable.
        tmpdir: A new program's TMPDIR, or None for a folder in `home`.
    """

    tops: Sequence[TrackedFolder]
    home: str
    baseline: str
    read_only: Sequence[str] = ()
    ignored: Sequence[str] = ()
    cache: dict[str, str] = field(factory=dict)
    image_digest: str = ""
    survey: Survey | None = None
    copies: Sequence[str] = ()
    reserve_watches: Callable[[int], int] = lambda _: 0
    upper_folders: Callable[[], list[str] | None] | None = None
    tmpdir: str | None = None


class _ScanEntry(Struct, gc=False):
    """One path in a scan.

    Attributes:
        stamp: A value that changes whenever the file does.
        sparse: The numbers of the chunks that hold data, or None if the file is not sparse.
        is_linked: Whether the file has other names, which may be outside the saved folders.
    """

    node: Node
    stamp: str
    sparse: list[Count] | None = None
    is_linked: bool = False


class _Scan(Struct):
    pages: dict[str, tuple[str, dict[Name, _ScanEntry] | None]]
    watched: dict[Name, str] = {}
    wanted_watches: Count = 0


class _ReadResponse(Struct):
    lengths: list[Count]
    afterwards: dict[Name, tuple[int, int]] = {}  # each file's size and modification time


class _BeginResponse(Struct):
    sizes: str
    digests: dict[str, str]
    cache: dict[str, str]
    times: dict[str, tuple[str, str]]


class _Value(Struct):
    """The JSON value of a saved `State`.

    `image` is a digest of the names and sizes in the workspace's image. `pages`, `origin` and
    `removed` are digests in `Contents`.
    """

    version: int
    image: str
    pages: list[str]
    origin: str = ""
    removed: str = ""
    task_only: bool = False  # it lists only the task's folders


class _SetupRecord(Struct):
    """The rollout's image, and what its setup did.

    Attributes:
        image: The image's digests, by folder.
        setup: A fingerprint of each file that the setup changed, if known.
        watched: The paths that the setup changed in watched folders.
        cleared: The image's folders that the setup deleted.
        from_image: Whether a restore runs the setup on the image, and writes the saved files only
            at the save point.
        tmpdir: The `Layout.tmpdir` with which the rollout began.
        times: The packed modification times of the image's files, by folder.
        build: The container image on which the rollout began, if it was built locally.
    """

    image: dict[str, str]
    setup: dict[str, str] | None = None
    watched: list[str] = []
    cleared: list[str] = []
    from_image: bool = False
    tmpdir: str | None = None
    times: dict[str, str] = {}
    build: Build | None = None


@frozen
class _Saved:
    tree: Tree
    origin: _SetupRecord | None
    removed: frozenset[str]


@frozen
class _Page:
    """The changed files of a group of folders, which are scanned and stored as a unit.

    Attributes:
        stamp: The tool's digest of the page, which shows whether it has changed.
        digest: The digest of the encoded page in `Contents`.
        contents: `digest`, and the digests of all chunks of its files.
    """

    stamp: str
    seen: dict[str, _ScanEntry]
    digest: str
    contents: frozenset[str]
    size_bytes: int


class Workspace:
    """Tracks, saves and restores the files of one sandbox.

    Args:
        max_bytes: The limit on the total size of changed files.
        gateway_url: The gateway URL of this start.
    """

    def __init__(self, send: Send, layout: Layout, max_bytes: int, gateway_url: str) -> None:
        self._send, self._layout, self._max_bytes, self._gateway_url = (
            send,
            layout,
            max_bytes,
            gateway_url,
        )
        self._home = _latin(layout.home) if layout.home != layout.tops[0].path else None
        self._roles = {f"{_latin(t.path).rstrip('/')}/": t.role for t in layout.tops}
        tops = [
            asdict(top) | {"path": _latin(top.path), "watched": top.role == "watched"}
            for top in layout.tops
            if not top.nested
        ]
        ignored = [_latin(path) for path in layout.ignored]
        self._where: dict[str, Any] = {
            "tops": tops,
            "baseline": layout.baseline,
            "ignored": ignored,
        }
        self._sizes, self._pages = "", dict[str, _Page]()
        self._origin = _SetupRecord({})
        self._removed = set[str]()  # paths in program folders that an earlier state had
        # The image's folders that were deleted at some point. A replay cannot bring them back, so a
        # later folder of the same name must be saved as a new one.
        self._cleared = set[str]()
        self._side_effects: Tree = {}  # other changes caused by writing the saved files
        self._watched: dict[str, str] = {}
        self._watched_after_setup: dict[str, str] = {}
        self._halves: dict[str, tuple[_Page, _Page]] = {}  # by the digest of the unsplit page
        self._max_watches = 0
        self._recent = deque[State](maxlen=3)  # the last state and its two halves

    async def begin(self, state: State | None, contents: Contents, *, has_program: bool) -> None:
        """Record a new sandbox's initial files, before the program starts.

        The saved files in `state`, if any, are written now, unless the program must first repeat
        its startup on the original image.
        """
        begun = await self._record_image()
        survey = self._layout.survey
        self._sizes = begun.sizes
        self._origin = _SetupRecord(
            begun.digests,
            tmpdir=self._layout.tmpdir,
            times={folder: times for folder, (_, times) in begun.times.items()},
            build=survey.build if survey else None,
        )
        if state is None:
            return
        saved = await to_daemon(self._read_state, state, contents)
        self._origin, self._removed = saved.origin or self._origin, set(saved.removed)
        self._origin.from_image &= has_program
        was_retimed = await self._restore_image_times(begun)
        written: Tree = {} if self._origin.from_image else saved.tree
        if was_retimed or not self._origin.from_image:
            await self._write(written, contents)
            await self._scan(contents, written)
            self._side_effects = {p: n for p, n in self._tree().items() if p not in written}

    async def _record_image(self) -> _BeginResponse:
        cache = self._layout.cache
        begun, _ = await call_tool(
            self._send,
            _BeginResponse,
            operation="begin",
            cache=cache,
            image_digest=self._layout.image_digest,
            copies=list(map(_latin, self._layout.copies)),
            read_only=list(map(_latin, self._layout.read_only)),
            **self._where,
        )
        cache.clear()
        cache.update(begun.cache)
        return begun

    async def _restore_image_times(self, begun: _BeginResponse) -> bool:
        """Give the image's files the times that they had in the rollout. Return whether any did."""
        requests = [
            {"paths": paths, "now": now, "wanted": wanted}
            for folder, (paths, now) in begun.times.items()
            if (wanted := self._origin.times.get(folder, now)) != now
        ]
        original = self._origin.build
        if original and original.digest != self._layout.image_digest:
            requests.append(retiming(original, self._layout.survey))
        for request in requests:
            try:
                await call_tool(self._send, dict, b"", operation="retime", root="", **request)
            except DEATHS:
                raise
            except SandboxError as error:
                raise StateRejected(
                    f"the image's files have other times now, which cannot be set back: {error}"
                ) from None
        if requests:
            await self._record_image()
        return bool(requests)

    @property
    def writes_late(self) -> bool:
        """Whether saved files are restored at the program's first model call, not at its start."""
        return self._origin.from_image

    @property
    def tmpdir(self) -> str | None:
        """The rollout's `Layout.tmpdir`. A restore keeps it, because saved files are in it."""
        return self._origin.tmpdir

    async def end_setup(self, contents: Contents, running: ProcessSummary) -> None:
        """Record the files that the program changed before its first model call.

        They and the `running` processes decide whether a restore must repeat the program's startup
        on the original image.
        """
        await self._scan_until_stable(contents)
        tree = self._tree()
        setup = await to_daemon(lambda: {path: fingerprint(node) for path, node in tree.items()})
        cleared = [path for path, node in tree.items() if node.was == "dir" != node.kind]
        changed_files = not all(is_private(path, self._home) for path in setup)
        from_image = changed_files or bool(self._watched) or running.was_set_up
        self._origin = structs.replace(
            self._origin,
            setup=setup,
            watched=sorted(self._watched),
            cleared=cleared,
            from_image=from_image,
        )
        self._watched_after_setup = self._watched

    async def save(self, contents: Contents) -> State:
        """Copy the changed files into `contents`, and return the state that describes them.

        Raise IncompleteState if a file changed on a mount that is not saved.
        """
        await self._scan_until_stable(contents)
        if changed := self._watched.items() ^ self._watched_after_setup.items():
            raise IncompleteState(
                f"a restore would lose the change to {display_path(min(changed)[0])}, "
                "which is on a mount that is not saved"
            )
        return await to_daemon(self._state, self._pages.values(), contents)

    async def put(self, state: State, contents: Contents, running: ProcessSummary = IDLE) -> None:
        """Reset the files to `state`, except those that the restarted program relies on."""
        await self._scan_until_stable(contents)
        saved = await to_daemon(self._read_state, state, contents)
        if saved.origin and (other := self._watched.keys() ^ saved.origin.watched):
            raise SandboxError(
                f"{display_path(min(other))} is not saved, and differs from the saved run. "
                "It is on a mount that a restore cannot reset"
            )
        plan = self._plan(saved, contents, running)
        now, wanted = self._tree(), {**self._side_effects, **saved.tree}
        kept = await to_daemon(plan.kept, now, wanted)
        to_write = await to_daemon(lambda: changes(_without(now, kept), _without(wanted, kept)))
        if to_write:
            intact = await to_daemon(mtime_only_changes, now, to_write)
            for page in self._pages.values():  # A template may share such a file's time.
                intact -= {path for path, entry in page.seen.items() if entry.is_linked}
            await self._write(to_write, contents, running.open_files, intact)
            await self._scan(contents, to_write)
        self._origin.setup = plan.setup_after(kept, now, wanted)
        self._origin.watched, self._watched_after_setup = sorted(self._watched), self._watched

    def _plan(self, saved: _Saved, contents: Contents, running: ProcessSummary) -> RestorePlan:
        """Build the plan that decides which current files survive a restore of `saved`."""
        return RestorePlan(
            setup=self._origin.setup, removed=saved.removed, running=running, home=self._home,
            gateway_url=self._gateway_url, contents=contents, is_task_path=self._is_task_path,
        )  # fmt: skip

    async def put_task(self, state: State, contents: Contents, running: ProcessSummary) -> None:
        """Update the task's files to `state`, in place of rerunning a replayed turn's commands.

        Agents detect changes by mtime. So changed files get the current time, and files that differ
        only in mtime are left alone. `running` says which files are open.
        """

        def to_make() -> Tree:
            """Return the nodes to write so that the task's files match the saved state."""
            saved = self._read_state(state, contents)
            now = {path: node for path, node in self._tree().items() if self._is_task_path(path)}
            kept = self._plan(saved, contents, running).kept(now, saved.tree)
            wanted = {
                path: _with_current_mtime(node, now.get(path)) for path, node in saved.tree.items()
            }
            return changes(_without(now, kept), _without(wanted, kept))

        await self._scan_until_stable(contents)
        if to_write := await to_daemon(to_make):
            await self._write(to_write, contents, running.open_files)
            await self._scan(contents, to_write)

    def split(self, contents: Contents) -> tuple[State, State] | None:
        """Split the last saved state in two: the agent's own files, and those that it works on.

        Return None if a file in one half is a hard link to a file in the other.
        """
        halves = {
            page.digest: self._halves.get(page.digest) or self._split_page(page, contents)
            for page in self._pages.values()
        }
        self._halves = {digest: pair for digest, pair in halves.items() if pair is not None}
        if len(self._halves) < len(halves):
            return None
        own, task = ([pair[at] for pair in self._halves.values() if pair[at].seen] for at in (0, 1))
        return self._state(own, contents), self._state(task, contents, task_only=True)

    def _split_page(self, page: _Page, contents: Contents) -> tuple[_Page, _Page] | None:
        """Split a group of changed files into the program's own and the task's.

        Returns None if a hard link joins the two.
        """
        halves: tuple[dict[str, _ScanEntry], dict[str, _ScanEntry]] = {}, {}
        for path, seen in page.seen.items():
            is_task_file = self._is_task_path(path)
            if (
                seen.node.kind == "hard_link"
                and self._is_task_path(seen.node.target) != is_task_file
            ):
                return None
            halves[is_task_file][path] = seen
        return _store_page("", halves[0], contents), _store_page("", halves[1], contents)

    def _tree(self) -> Tree:
        """Return the state of every path that differed from the image at the last scan."""
        return {
            path: entry.node for page in self._pages.values() for path, entry in page.seen.items()
        }

    def _is_task_path(self, path: str) -> bool:
        """Return whether the innermost tracked folder around this path holds the task's files."""
        top = max(filter(path.startswith, self._roles), key=len, default="")
        return self._roles.get(top) == "task"

    def _state(
        self, pages: Collection[_Page], contents: Contents, *, task_only: bool = False
    ) -> State:
        """Build the sandbox's saved state from these groups of changed files.

        The state's metadata is stored in `contents`. `task_only` marks a state that has only the
        files that the agent works on, without the agent's own files.
        """
        origin = contents.add(msgspec.json.encode(self._origin))
        removed = contents.add(msgspec.json.encode([] if task_only else sorted(self._removed)))
        digests = sorted(page.digest for page in pages)
        value = msgspec.to_builtins(
            _Value(VERSION, self._sizes, digests, origin, removed, task_only)
        )
        state = next((state for state in list(self._recent) if state.value == value), None)
        if state is None:
            needed = frozenset({origin, removed}).union(*(page.contents for page in pages))
            state = State(value, needed, external=False)
        self._recent.append(state)
        return state

    def _read_state(self, state: State, contents: Contents) -> _Saved:
        """Decode a saved listing of files.

        Raise SandboxError if it is damaged, or was saved from another sandbox image.
        """

        def read[T](digest: str, kind: type[T]) -> T:
            """Decode the JSON stored under this digest as `kind`."""
            return msgspec.json.decode(contents.get(digest), type=kind)

        try:
            value = msgspec.convert(upgraded("sandbox state", state.value), _Value)
            if value.version != VERSION:
                raise ValueError(f"its version is {value.version}, and this release has {VERSION}")
            pages = [read(digest, dict[str, Node]) for digest in value.pages]
            origin = read(value.origin, _SetupRecord) if value.origin else None
            removed = read(value.removed, list[str]) if value.removed else []
        except (ValueError, KeyError) as error:
            raise StateRejected(f"this sandbox cannot read the saved files: {error}") from None
        differing = origin.image.items() ^ self._origin.image.items() if origin else set()
        has_build = origin is not None and origin.build is not None  # `retiming` compares that
        if differing or (value.image != self._sizes and not has_build):
            if self._layout.image_digest and not differing:
                raise StateRejected(
                    f"the sandbox was saved with another image: {value.image}, not {self._sizes}"
                )
            where = min(differing)[0] if differing else _latin(self._layout.tops[0].path)
            raise StateRejected(
                f"the image's files in {display_path(where)} have changed since the rollout was "
                "saved"
            )
        tree = {path: node for page in pages for path, node in page.items()}
        return _Saved(tree, origin, frozenset(removed))

    # -- out of the sandbox --------------------------------------------------------------------

    async def _scan_until_stable(self, contents: Contents) -> None:
        """Scan repeatedly until no file changes while it is read.

        A waiting program may still rename or rewrite its own files, which makes their copies
        inconsistent. A file that grows during a later scan is treated as a log, of which any prefix
        is acceptable.
        """
        for scan_number in range(1, MAX_SCANS + 1):
            try:
                growth = await self._scan(contents, {})
            except SandboxError as error:
                if scan_number == MAX_SCANS or not str(error).endswith(os.strerror(errno.ENOENT)):
                    raise
                continue
            if not (
                torn := [path for path, added in growth.items() if scan_number == 1 or added <= 0]
            ):
                return
        raise SandboxError(
            f"{display_path(min(torn))} changes whenever it is read, so it cannot be copied. "
            "Check for a background process that keeps rewriting it"
        )

    async def _scan(self, contents: Contents, written: Tree) -> dict[str, int]:
        """Scan the sandbox and read its changed files. A failure keeps the previous listing.

        Args:
            written: Nodes that were just written, and so need not be read.

        Returns:
            The growth in bytes of each file that changed while it was read.
        """
        self._cleared.update(_cleared_in(written.items()))
        scan = await self._request_scan()
        changed = {number: seen for number, (_, seen) in scan.pages.items() if seen is not None}
        unchanged = {
            n: page for n, page in self._pages.items() if n in scan.pages and n not in changed
        }
        if not changed and len(unchanged) == len(self._pages):
            self._watched = scan.watched
            return {}
        unread = await to_daemon(self._files_to_read, changed, unchanged.values(), written)
        chunks: dict[str, list[tuple[int, str]]] = {path: [] for path in unread}
        wanted = ((chunk, chunk[2]) for at, seen in unread.items() for chunk in _to_read(at, seen))
        afterwards = dict[str, tuple[int, int]]()
        for batch in _batches(wanted):
            read, data = await call_tool(self._send, _ReadResponse, operation="read", chunks=batch)
            await to_daemon(_store_chunks, batch, read.lengths, data, contents, chunks)
            afterwards |= read.afterwards

        def pages() -> dict[str, _Page]:
            """Attach the chunks just read to their files, and encode the changed pages."""
            for path, seen in unread.items():
                seen.node = structs.replace(seen.node, chunks=tuple(chunks[path]))
            return {n: _store_page(scan.pages[n][0], seen, contents) for n, seen in changed.items()}

        new = await to_daemon(pages)
        await to_daemon(self._note_removed, unchanged, new)
        self._pages, self._watched = unchanged | new, scan.watched
        for page in changed.values():
            self._cleared.update(_cleared_in((path, seen.node) for path, seen in page.items()))
        return await to_daemon(_growth, unread, afterwards)

    async def _request_scan(self) -> _Scan:
        list_upper = self._layout.upper_folders
        scan, _ = await call_tool(
            self._send, _Scan, operation="scan", max_watches=self._max_watches,
            known={number: page.stamp for number, page in self._pages.items()},
            cleared=sorted({*self._origin.cleared, *self._cleared}),
            upper_folders=list_upper and await to_daemon(list_upper), **self._where,
        )  # fmt: skip
        self._max_watches = self._layout.reserve_watches(scan.wanted_watches)
        return scan

    def _note_removed(self, unchanged: Collection[str], new: Mapping[str, _Page]) -> None:
        """Update the set of paths outside the task's folders that existed and are now gone."""
        before = {
            path for n, page in self._pages.items() if n not in unchanged for path in page.seen
        }
        after = {path for page in new.values() for path in page.seen}
        self._removed = {*self._removed, *filterfalse(self._is_task_path, before - after)} - after

    def _files_to_read(
        self,
        changed: Mapping[str, dict[str, _ScanEntry]],
        unchanged: Iterable[_Page],
        written: Tree,
    ) -> dict[str, _ScanEntry]:
        """Return the files that must be read, and fill in the known chunks of the others."""
        unread, size_bytes = {}, sum(page.size_bytes for page in unchanged)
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
                f"the changed files have {size_bytes} bytes, which exceeds the sandbox's "
                f"max_bytes of {self._max_bytes}; the largest new one is {display_path(path)}"
            )
        return unread

    # -- into the sandbox ----------------------------------------------------------------------

    async def _write(
        self,
        to_write: Tree,
        contents: Contents,
        in_use: Collection[str] = (),
        intact: Collection[str] = (),
    ) -> None:
        """Create, overwrite or delete paths in the sandbox, as `to_write` describes them.

        Args:
            in_use: Open files, which must keep their inodes.
            intact: Files that already have the right contents.
        """
        batches = _batches(_steps(to_write, contents, in_use, intact))
        while batch := await to_daemon(next, batches, None):
            steps, data = [step for step, _ in batch], b"".join(data for _, data in batch)
            await call_tool(self._send, dict, data, operation="write", steps=steps)


def _cleared_in(nodes: Iterable[tuple[str, Node]]) -> list[str]:
    """Return the paths at which a folder of the image was deleted or replaced."""
    return [
        path for path, node in nodes if node.was == "replaced" or node.was == "dir" != node.kind
    ]


def _latin(path: str) -> str:
    """Return the path's UTF-8 bytes as Latin-1, the form in which the sandbox gets paths."""
    return path.encode().decode("latin-1")


def _with_current_mtime(node: Node, present: Node | None) -> Node:
    """Return the saved entry `node`, with its mtime set to now if it is a file.

    If the existing entry `present` differs only in mtime, return that one, to avoid a rewrite.
    """
    if present is not None and structs.replace(node, mtime_ns=present.mtime_ns) == present:
        return present
    return structs.replace(node, mtime_ns=time.time_ns()) if node.kind == "file" else node


def _without(tree: Tree, paths: Collection[str]) -> Tree:
    """Return a copy of the file listing without these paths."""
    return {path: node for path, node in tree.items() if path not in paths}


def _size_bytes(seen: _ScanEntry) -> int:
    """Return the file's size, not counting chunks that are entirely holes."""
    return seen.node.size if seen.sparse is None else sum(chunk[2] for chunk in _chunks("", seen))


def _chunks(path: str, seen: _ScanEntry) -> Iterator[Chunk]:
    """Yield (path, chunk number, length) for each chunk of a file that may hold data."""
    size = seen.node.size
    for number in range(-(-size // CHUNK_BYTES)) if seen.sparse is None else seen.sparse:
        yield path, number, max(0, min(CHUNK_BYTES, size - number * CHUNK_BYTES))


def _to_read(path: str, seen: _ScanEntry) -> list[Chunk]:
    """Return all byte ranges that a save must copy of this scanned file.

    An empty file gets an empty range, so that the copy notices if it was written after the scan.
    """
    return list(_chunks(path, seen)) or [(path, 0, 0)] * (seen.node.kind == "file")


def _growth(
    read: Mapping[str, _ScanEntry], afterwards: Mapping[str, tuple[int, int]]
) -> dict[str, int]:
    """Return the change in size of each file that was modified while it was read.

    `read` has the files as scanned before reading, and `afterwards` their (size, mtime) after it.
    """
    return {
        path: now[0] - seen.node.size
        for path, seen in read.items()
        if (now := afterwards.get(path)) and now != (seen.node.size, seen.node.mtime_ns)
    }


def _batches[T](sized: Iterable[tuple[T, int]]) -> Iterator[list[T]]:
    """Group (item, size in bytes) pairs into lists of items small enough for one request."""
    batch, size_bytes = list[T](), 0
    for item, length in sized:
        batch.append(item)
        size_bytes += length
        if size_bytes >= BATCH_BYTES or len(batch) >= BATCH_ITEMS:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def _store_chunks(
    requested: list[Chunk],
    lengths: list[int],
    data: bytes,
    contents: Contents,
    chunks: Mapping[str, list[tuple[int, str]]],
) -> None:
    """Validate a `read` response, store its bytes in `contents` and list them in `chunks`."""
    too_long = any(length > chunk[2] for chunk, length in zip(requested, lengths, strict=False))
    if too_long or len(lengths) != len(requested) or sum(lengths) != len(data):
        raise SandboxError("the sandbox sent file data whose length does not match the request")
    bounds = pairwise(accumulate(lengths, initial=0))
    for (path, number, _), (begin, end) in zip(requested, bounds, strict=True):
        if end > begin:
            chunks[path].append((number, contents.add(data[begin:end])))


def _store_page(stamp: str, seen: dict[str, _ScanEntry], contents: Contents) -> _Page:
    """Store the metadata of the changed files `seen` in `contents`, and return them as a group.

    `stamp` is the scan's digest of the group, by which later scans tell that it is unchanged.
    """
    digest = contents.add(msgspec.json.encode({path: entry.node for path, entry in seen.items()}))
    needed = {chunk for entry in seen.values() for _, chunk in entry.node.chunks}
    size_bytes = sum(map(_size_bytes, seen.values()))
    return _Page(stamp, seen, digest, frozenset({digest, *needed}), size_bytes)


def _steps(
    to_write: Tree, contents: Contents, in_use: Collection[str], intact: Collection[str]
) -> Iterator[tuple[tuple[Any, bytes], int]]:
    """Yield the steps of a `write` request, each with its bytes and their length.

    Parents come first, and hard links come after their targets. Modes are set last, children first,
    because they may forbid writing.
    """
    to_write = {
        p: to_write[p] for p in sorted(to_write, key=lambda p: (to_write[p].kind == "hard_link", p))
    }
    metadata = {
        p: msgspec.to_builtins(structs.replace(node, chunks=())) for p, node in to_write.items()
    }
    for path, node in _without(to_write, intact).items():
        step = "empty" if node.kind == "file" and path in in_use else "make"
        yield ((step, path, metadata[path]), b""), 0
        for number, digest in node.chunks:
            data = contents.get(digest)
            yield (("fill", path, (number, len(data))), data), len(data)
    for path in reversed(metadata):
        yield (("close", path, metadata[path]), b""), 0
