"""A snapshot root in a bucket, with a local folder as its copy (F9).

    root.json                               the root's uuid
    lineage/...                             as in a folder
    data/000003/...                         the bytes of the snapshots of incarnation 3 (layout.py),
                                            and the tail of its log (log_tail.py)
    snapshots/snapshot_000003-000012.json   the commit object: the manifest, put last

The folder has the whole lineage and all manifests, plus the files of the snapshots that were
written or restored on this host. So the logic of a folder root applies to it unchanged.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.storage.bucket.layout import DATA, Extent, Layout, data_name, layout_name, read_layout
from quiesce.storage.bucket.log_tail import download_tail, objects_after, objects_of
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.bucket.uploads import Uploaded
from quiesce.storage.disk import durable, tree
from quiesce.storage.disk.durable import CancellableLock
from quiesce.storage.disk.paths import unexpanded
from quiesce.storage.disk.tree import run_parallel
from quiesce.storage.folder.access import Access
from quiesce.storage.folder.location import root_below
from quiesce.storage.folder.reader import check_files, manifest_bytes, manifest_in
from quiesce.storage.folder.root import Root, incarnation_name, is_lineage
from quiesce.storage.format import names
from quiesce.storage.format.manifest import LIMIT_BYTES, Manifest
from quiesce.storage.parts import shared_log
from quiesce.storage.parts.part import HashingWriter
from quiesce.storage.parts.shared_log import LogPosition, lines_after, tail_position
from quiesce.util.logs import logger

log = logger("quiesce.storage")
LIST_EVERY = 256  # sweeps, to find what requests that arrived late have left
_MAX_LISTINGS = 20  # limits the search for the root that the user meant


def commit_name(snapshot: str) -> str:
    """Return the name of the bucket object that holds a snapshot's manifest and so publishes it."""
    return f"snapshots/{snapshot}.json"


class BucketRoot(Root):
    """A root in a bucket, whose local copy is at `path`. Changes reach the bucket first."""

    def __init__(
        self, path: Path, access: Access, bucket: Bucket, key: bytes | None = None
    ) -> None:
        super().__init__(path, access, key)
        self.bucket = bucket
        # A unique token, so that two controllers cannot both create the same incarnation.
        self._writer_token = os.urandom(16).hex().encode()
        self.uploaded = Uploaded(path)
        self.layouts: dict[str, Layout] = {}  # a cache, by the names of their objects
        self.committed: set[str] = set()  # the snapshots that may have a commit object
        self.own_log = ""  # the name of the row log that this process writes
        self._newest_tail: tuple[str, LogPosition | None] = "", None  # a cache, with its snapshot
        self._listed: set[str] = set()  # data objects
        self._sweeps_until_listing = 0
        self._closed = False

    @property
    def name(self) -> str:
        """The bucket's name in messages, such as its URL without credentials."""
        return self.bucket.name

    def _other_writers(self) -> str | None:
        """Describe who besides the owner can write snapshots, for a warning, or return None."""
        if self.bucket.is_remote:
            return "anyone who can write to the bucket"
        return super()._other_writers()

    # -- a mistaken URL ---------------------------------------------------------------------------

    def _root_near(self) -> str | None:
        """Return the URL of a root below this one, which the user may have meant, or None."""
        with contextlib.suppress(OSError):
            if below := root_below(self.bucket.children, _MAX_LISTINGS):
                return f"{self.name.rstrip('/')}/{below}"
        return None

    def _mistake(self) -> str | None:
        """Return why a new root should not be created at this URL, or None."""
        root, snapshot = names.split_url(self.name)
        if snapshot:
            return f"a snapshot, not a root: use {root}, and restore(snapshot={snapshot!r})"
        above, _, last = self.name.rstrip("/").rpartition("/")
        if last in ("snapshots", "lineage"):
            _, files = self.bucket.children("")
            if any(is_lineage(f) or names.is_snapshot(f.removesuffix(".json")) for f in files):
                return f"part of a root: use {above}"
        return unexpanded(self.name)

    # -- signing ----------------------------------------------------------------------------------

    @contextlib.contextmanager
    def maintenance_lock(self) -> Iterator[None]:
        """Run the block, then raise BlockingIOError if a trainer wrote to the bucket meanwhile.

        A bucket has no lock, so a running trainer can only be detected afterwards.
        """
        before = self.snapshots(), self.newest_incarnation()
        yield
        self.pull()
        if (self.snapshots(), self.newest_incarnation()) != before:
            why = "a trainer wrote to this root during the command. Stop it, and try again"
            raise BlockingIOError(errno.EAGAIN, why, self.name)

    def replace_manifest(self, snapshot: str, data: bytes) -> None:
        """Overwrite a snapshot's manifest in the bucket, and then in the local copy."""
        self.bucket.replace(commit_name(snapshot), data)
        super().replace_manifest(snapshot, data)

    def _refresh_manifest(self, snapshot: str) -> None:
        """Refetch a manifest whose local copy is rejected, as it may have been signed since."""
        with contextlib.suppress(SnapshotRejected):
            self.manifest(snapshot)
            return
        data = self.bucket.read(commit_name(snapshot))
        with contextlib.suppress(FileNotFoundError):
            if data and data != manifest_bytes(self.path / snapshot):
                super().replace_manifest(snapshot, data)

    # -- the copy ------------------------------------------------------------------------------

    def refresh(self) -> None:
        """Update the local copy of the bucket's metadata, without writing to the bucket.

        Raises FileNotFoundError if the bucket holds no snapshot root.
        """
        self._identity()
        self._ensure_lineage_folder()
        self._identify()

    def _identity(self) -> bytes:
        """Return the bucket's `root.json`, or raise FileNotFoundError with a hint."""
        if (identity := self.bucket.read("root.json")) is None:
            other = self._root_near()
            hint = f"{other} is one" if other else self._mistake() or "check the URL"
            raise FileNotFoundError(errno.ENOENT, f"no snapshot root there; {hint}", self.name)
        return identity

    def pull(self) -> None:
        """Copy the manifests that the local folder lacks from the bucket."""
        committed = self.bucket.names("snapshots")
        found = [
            name.removesuffix(".json") for name, commit in committed.items() if commit.size_bytes
        ]
        new = [
            snapshot
            for snapshot in found
            if names.is_snapshot(snapshot) and not self._has_local_copy(snapshot)
        ]
        run_parallel([partial(self._pull_manifest, snapshot) for snapshot in new])

    def _has_local_copy(self, snapshot: str) -> bool:
        """Return whether the local copy has a folder for this snapshot."""
        return durable.exists(self.path / snapshot)

    def is_published(self, snapshot: str) -> bool:
        return self.bucket.read(commit_name(snapshot)) is not None

    def _pull_lineage(self) -> None:
        """Download the files in `lineage` that the local copy lacks."""
        here, there = set(durable.names_in(self._lineage)), self.bucket.names("lineage")

        def pull(name: str) -> None:
            file = self._lineage / name
            durable.write_file(file, self.bucket.read(f"lineage/{name}") or b"")
            durable.set_modified(file, there[name].modified_s)

        new = sorted(filter(is_lineage, there.keys() - here))
        run_parallel([partial(pull, name) for name in new])

    def _pull_manifest(self, snapshot: str) -> None:
        """Create a local folder for the snapshot that holds only its downloaded manifest."""
        data = self.bucket.read(commit_name(snapshot))
        if data:
            folder = self._draft(Fence(self.uuid, *names.order_of(snapshot)))
            durable.write_file(folder / names.MANIFEST, data)
            durable.rename_noreplace(folder, self.path / snapshot)

    def _draft(self, fence: Fence) -> Path:
        """Create and return a temporary local folder for the snapshot that `fence` identifies."""
        folder = self.path / names.draft_name(fence)
        durable.make_directory(folder, self.modes.directory)
        return folder

    # -- overrides of Root ---------------------------------------------------------------------

    def _prepare(self) -> None:
        """Prepare the local copy, and test that the store honours conditional puts.

        The test runs at every start, because the root may have been copied from another store.
        """
        super()._prepare()
        identity = durable.read_file(self.path / "root.json", LIMIT_BYTES)
        self.bucket.check_conditions("root.json", identity)

    def _begin_incarnation(self) -> None:
        """Record a new trainer start, and check that the bucket's listing shows that record.

        Raises OSError otherwise, because with delayed listings a restore could miss a snapshot.
        """
        super()._begin_incarnation()
        if incarnation_name(self.incarnation) not in self.bucket.names("lineage"):
            why = (
                "this store does not list what was just written, so a restore could miss the "
                "newest snapshot: use a store with consistent listings, and no cache before it"
            )
            raise OSError(errno.EOPNOTSUPP, why, self.bucket.name)

    def _identify(self) -> None:
        """Check that the local folder's `root.json` matches the bucket's, or raise OSError.

        Then download the missing manifests, and the records of trainer starts and restores.
        """
        self._closed = False
        self._forget_uploads()
        file = self.path / "root.json"
        if durable.exists(file) and not (durable.stat_path(file).st_size or self.snapshots()):
            # An empty file in a copy without snapshots is safe to replace.
            durable.remove_file(file)
        super()._identify()
        if self.bucket.read("root.json") != durable.read_file(file, LIMIT_BYTES):
            why = (
                f"this folder is the local copy of a root other than {self.bucket.name}. Use a "
                "new staging folder"
            )
            raise OSError(errno.EEXIST, why, str(self.path))
        self._pull_lineage()
        for snapshot in self.snapshots():
            self._refresh_manifest(snapshot)
        self.pull()

    def _new_identity(self) -> bytes:
        """Return the bucket's `root.json`, creating it if needed. The first writer wins.

        The object is read first, because a store that ignores create-only conditions would
        overwrite it, and the check for such stores runs later (F9.7).
        """
        if (identity := self.bucket.read("root.json")) is not None:
            return identity
        if why := self._mistake():
            raise OSError(errno.EINVAL, why, self.name)
        self.bucket.create("root.json", super()._new_identity())
        return self._identity()

    def _add_lineage_file(self, name: str, data: bytes = b"") -> None:
        """Add a file to `lineage` in the bucket, then locally. A lost race is BlockingIOError."""
        if not self.bucket.create(f"lineage/{name}", data or self._writer_token):
            why = (
                "another controller is starting on this root at the same time. Restart one of them"
            )
            raise BlockingIOError(errno.EAGAIN, why, self.bucket.name)
        super()._add_lineage_file(name, data)

    def newest_incarnation(self) -> int:
        """Return the number of the latest trainer start or restore recorded in the bucket."""
        self._pull_lineage()
        return super().newest_incarnation()

    def check_newest(self) -> None:
        """Raise BlockingIOError if a newer trainer has opened this root.

        Looking for the next start's record costs a tenth of a listing. Publishing always lists, so
        it also finds a start that has skipped a number.
        """
        successor = f"lineage/{incarnation_name(self.incarnation + 1)}"
        if self.is_taken_over() or self.bucket.read(successor) is not None:
            super().check_newest()

    def is_taken_over(self) -> bool:
        """Return whether a newer trainer is known to have opened this root, without a request."""
        return super().newest_incarnation() > self.incarnation

    def increment_incarnation(self) -> None:
        self._forget_uploads()
        super().increment_incarnation()

    def _forget_uploads(self) -> None:
        """Share no objects with the snapshots of another start (F9.5)."""
        self.uploaded = Uploaded(self.path)
        self.list_soon()

    def delete_folder(self, name: str, *, durably: bool = False) -> bool:
        """Delete a folder and, for a snapshot, its commit object. `sweep` deletes its data."""
        if names.is_snapshot(name):
            self.bucket.delete([commit_name(name)])
            self.committed.discard(name)
        return super().delete_folder(name, durably=durably)

    def quarantine(self, rejected: Sequence[SnapshotRejected]) -> None:
        """Log the rejected snapshots, and leave them in the bucket.

        Later restores ignore them, because this one records that it continued from an older
        snapshot.
        """
        for error in rejected:
            log.warning("%s", error)

    def release(self) -> None:
        """Stop the downloads in flight, and release the local folder's lock."""
        self._closed = True  # Downloads in flight stop at their next piece.
        self.own_log = ""
        super().release()

    # -- files ---------------------------------------------------------------------------------

    def check(self, manifest: Manifest) -> None:
        """Verify the local copy of a snapshot, and download it if that is missing or damaged.

        The newest snapshot also gets its tail.
        """
        try:
            check_files(self.path / manifest.id, manifest)
        except SnapshotRejected as wrong:
            log.info(
                "Downloading %s, as its local copy is unusable (%s: %s)",
                manifest.id,
                wrong.what,
                wrong.why,
            )
            self._download(manifest)
        position = tail_position(manifest.facts)
        if position and position.name != self.own_log and manifest.id == self._newest_snapshot():
            self._fetch_tail(manifest.fence, position)

    def _download(self, manifest: Manifest) -> None:
        """Download the whole snapshot into a new folder, which then replaces the old one."""
        old = self.path / manifest.id
        with self._scratch(manifest.fence) as folder:
            self._fetch_all(folder.name, manifest, manifest.files)
            data = durable.read_file(old / names.MANIFEST, LIMIT_BYTES)
            durable.write_file(folder / names.MANIFEST, data)
            tree.fsync_tree(folder)
            super().delete_folder(manifest.id)
            durable.rename_noreplace(folder, old)

    def _layout(self, manifest: Manifest) -> Layout:
        cached = self.layouts.get(layout_name(manifest.fence, manifest.files))
        return read_layout(self.bucket, manifest) if cached is None else cached

    def _fetch_all(self, folder: str, manifest: Manifest, files: Sequence[FileEntry]) -> None:
        """Download files into `folder`, with one request for each pack that they need."""
        layout = self._layout(manifest)
        needed = {it.name for file in files for it in layout[file.sha256] if it.is_packed}
        with self._scratch(manifest.fence) as packs:
            run_parallel([partial(self._fetch_pack, name, packs) for name in needed])
            fetch = partial(self._fetch, folder, packs, manifest)
            run_parallel([partial(fetch, file, layout[file.sha256]) for file in files])

    @contextlib.contextmanager
    def _scratch(self, fence: Fence) -> Iterator[Path]:
        """Yield a temporary folder in the local copy."""
        folder = self._draft(fence)
        try:
            yield folder
        finally:
            self.delete_trash(folder)

    def _fetch_pack(self, name: str, packs: Path) -> None:
        """Download a pack into the folder `packs`, if it exists."""
        self._raise_if_closed(name)
        if (data := self.bucket.read(name)) is not None:
            with durable.closing(durable.create_file(packs / os.path.basename(name))) as fd:
                durable.write_all(fd, data, packs)

    def _content(self, extent: Extent, packs: Path) -> Iterator[bytes]:
        """Yield an extent's bytes. Raises FileNotFoundError."""
        if not extent.is_packed:
            yield from self.bucket.download(extent.name, extent.size_bytes)
        elif durable.exists(pack := packs / os.path.basename(extent.name)):
            with pack.open("rb") as file:
                file.seek(extent.offset)
                yield file.read(min(extent.size_bytes, LIMIT_BYTES))
        else:
            raise FileNotFoundError(errno.ENOENT, "no such object", f"{self.name}/{extent.name}")

    def _raise_if_closed(self, name: str) -> None:
        if self._closed:
            why = "the download was cancelled, because the store is closed"
            raise OSError(errno.ECANCELED, why, name)

    def _fetch(
        self,
        folder: str,
        packs: Path,
        manifest: Manifest,
        entry: FileEntry,
        extents: Sequence[Extent],
    ) -> None:
        """Assemble one file in `folder`. Raises `SnapshotRejected` if it is missing or wrong."""
        *above, name = entry.path.split("/")
        if {"", ".", ".."} & {*above, name} or "\0" in entry.path:
            raise SnapshotRejected(
                manifest.id,
                repr(entry.path),
                "the manifest lists it, but it is not a valid path in a snapshot",
            )
        fd = durable.open_below(self.path, (folder, *above), make_from=1)
        try:
            file = HashingWriter(
                durable.create_file(name, fd), entry.path, CancellableLock(lambda: None)
            )
        finally:
            durable.close(fd)
        try:
            for extent in extents:
                for chunk in self._content(extent, packs):
                    self._raise_if_closed(entry.path)
                    file.write(chunk)
            found = file.finish()
        except FileNotFoundError as error:
            raise SnapshotRejected(manifest.id, entry.path, str(error)) from error
        finally:
            file.drop()
        if found != entry and not names.is_row_segment(entry.path):
            sources = " or ".join(extent.name for extent in extents)
            why = f"not what the manifest says, in {self.bucket.name}/{sources}"
            raise SnapshotRejected(manifest.id, entry.path, why)

    # -- the log's tail (F9.12) ----------------------------------------------------------------

    def _newest_snapshot(self) -> str:
        """Return the id of the only snapshot that a restore gives a tail (F14.2), or ""."""
        return max(self.snapshots(), key=names.order_of, default="")

    def tail_start(self) -> LogPosition | None:
        """Return where the tail of the newest snapshot begins, if it is readable and has one."""
        snapshot, position = self._newest_tail
        if (newest := self._newest_snapshot()) != snapshot:
            try:
                position = tail_position(self.manifest(newest).facts)
            except SnapshotRejected:
                return None
            self._newest_tail = newest, position
        return position

    def _fetch_tail(self, fence: Fence, position: LogPosition) -> None:
        """Replace the local copy of a log by the bucket's, if that has more of the tail.

        They are never merged, because one may have lines that the other has lost and replaced.
        """
        with self._scratch(fence) as scratch:
            download_tail(self.bucket, position, scratch)
            local = self.path / shared_log.FOLDER
            downloaded, present = (
                sum(1 for _ in lines_after(folder, position, self.key))
                for folder in (scratch, local)
            )
            if downloaded > present:
                durable.close(durable.open_below(self.path, (local.name,), make_from=0))
                tree.remove_tree(local / position.name)
                durable.rename_noreplace(scratch / position.name, local / position.name)

    def new_data_name(self, name: str) -> str:
        """Return the full name for an object of the log, and let `sweep` know of it."""
        name = data_name(Fence(self.uuid, self.incarnation, 0), name)
        self._listed.add(name)
        return name

    def delete_log(self, name: str) -> None:
        """Delete the objects of this process's log."""
        self.bucket.delete(it.name for it in objects_of(name, self._listed.copy()))

    # -- retention (F9.5) ----------------------------------------------------------------------

    def list_soon(self) -> None:
        """Note that the bucket may have snapshots or data that this process does not know of."""
        self._sweeps_until_listing = 0

    def list_if_due(self) -> None:
        """Find the snapshots and data that earlier starts and failed saves have left.

        That includes a snapshot without a local copy, whose data a sweep would otherwise delete.
        """
        if self._sweeps_until_listing <= 0 or self.committed.difference(self.snapshots()):
            self._listed = {f"data/{name}" for name in self.bucket.names("data")}
            self.pull()
            self.committed = set(self.snapshots())
            self._sweeps_until_listing = LIST_EVERY

    def sweep(self) -> None:
        """Delete the bucket's data objects that no snapshot needs, nor the newest one's tail.

        Objects uploaded by a trainer that started after this one are left alone.
        """
        self._sweeps_until_listing -= 1
        named, spared = self._referenced()
        self._listed.update(self.uploaded.objects)
        unnamed = self._listed - named  # The log's uploader may add to the set meanwhile.
        if position := self.tail_start():
            unnamed -= {it.name for it in objects_after(position, unnamed)}
        gone = {
            match[0]
            for match in filter(None, map(DATA.fullmatch, unnamed))
            if int(match[1]) <= self.incarnation and int(match[1]) not in spared
        }
        for name in gone:
            self.uploaded.objects.pop(name, None)
        self.bucket.delete(sorted(gone))
        self._listed -= gone

    def _referenced(self) -> tuple[set[str], set[int]]:
        """Return what cleanup must retain, as (object names, numbers of trainer starts).

        The objects are those of any snapshot, even an unpublished one. If a manifest or a layout is
        unreadable, all uploads of the trainer start that wrote it are retained.
        """
        layouts, spared = dict[str, Layout](), set[int]()
        for name in durable.names_in(self.path):
            if names.is_folder(name) and durable.exists(self.path / name / names.MANIFEST):
                try:
                    manifest = manifest_in(self.path / name, self.key)
                    layouts[layout_name(manifest.fence, manifest.files)] = self._layout(manifest)
                except SnapshotRejected:
                    spared.add(names.incarnation_of(name))
        self.layouts = layouts
        files = (extents for layout in layouts.values() for extents in layout.values())
        return {*layouts, *(extent.name for extents in files for extent in extents)}, spared
