"""A `FolderStore` whose snapshots are kept in an object store (F9).

Sealing works as in a folder, and then uploads the bytes that the bucket lacks. Publishing is one
conditional put of the manifest, after which the local folder is renamed to serve as a copy.
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from attrs import evolve
from obstore.store import ObjectStore

from quiesce.fsm.ports.store import Draft, Fence, LogAccess, SavedSnapshot
from quiesce.storage.bucket.log_uploader import LogUploader
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.bucket.root import BucketRoot, commit_name
from quiesce.storage.bucket.uploads import Upload
from quiesce.storage.disk import durable
from quiesce.storage.folder.access import Access
from quiesce.storage.folder.draft import FolderDraft, Publisher
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format import names
from quiesce.storage.format.manifest import LIMIT_BYTES
from quiesce.storage.parts.shared_log import FOLDER, LogWriter
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.storage")


class BucketPublisher(Publisher):
    """Publishes a snapshot by creating its commit object.

    The snapshot is published if that object holds our manifest, and never will be if it is empty.
    Both are conditional puts, so only one can win, however late the other arrives.
    """

    root: BucketRoot

    @property
    def bucket(self) -> Bucket:
        return self.root.bucket

    def _move(self, draft: FolderDraft) -> None:
        """Publish the snapshot by putting its manifest into the bucket, unless one is there."""
        manifest = durable.read_file(draft.path / names.MANIFEST, LIMIT_BYTES)
        if hashlib.sha256(manifest).hexdigest() != draft.digest:
            raise OSError(
                errno.EIO, "the manifest changed on disk after it was written", str(draft.path)
            )
        self.root.committed.add(draft.id)
        self.bucket.create(commit_name(draft.id), manifest)

    def _claim(self, draft: FolderDraft) -> bool:
        """Ensure that the snapshot is never published, even by a request that is still in flight.

        An empty object is created under the manifest's name to block that request. Returns False if
        the manifest is already there.
        """
        won = self.bucket.create(commit_name(draft.id), b"")
        if won:
            self.root.delete_folder(draft.name)
        return won

    def _is_published(self, draft: FolderDraft) -> bool:
        """Return whether the bucket holds this draft's manifest as its commit object."""
        data = self.bucket.read(commit_name(draft.id))
        return data is not None and hashlib.sha256(data).hexdigest() == draft.digest

    def _make_durable(self, draft: FolderDraft) -> bool:
        """Rename the draft's local folder so that it caches the snapshot, and return True.

        The snapshot is already durable in the bucket, so a failure is only logged.
        """
        try:
            super()._move(draft)
        except OSError as error:
            log.warning(
                "%s is published, but its local copy could not be stored: %s. A restore will "
                "download the snapshot from the bucket",
                draft.id,
                error,
            )
        return True


class BucketStore(FolderStore):
    """Keeps snapshots in an object store, for jobs whose next machine has an empty disk.

    A controller that starts elsewhere takes over the root, and the previous one can no longer
    publish (F9.4). An object store without conditional puts is refused when the store is opened.

    Args:
        bucket: A URL such as "s3://bucket/run7", "gs://..." or "az://...", or a store from
            `obstore.store` that you configured. For a URL, credentials come from the environment,
            an AWS profile or the machine's role (docs/reference/storage.md).
        staging: The folder in which snapshots are first written, and from which they are restored.
            All participants must be able to reach it. It may be empty at each start.
        keep_latest: As for `FolderStore`.
        access: As for `FolderStore`. It applies to `staging`.
        key: As for `FolderStore`.

    Raises:
        ValueError: `bucket` or `staging` cannot be used.
    """

    _root: BucketRoot
    upload_archive: Callable[[], None] | None = None  # A job sets this. It blocks (F9.11).

    def __init__(
        self,
        bucket: str | ObjectStore,
        staging: Path | str,
        *,
        keep_latest: int = 2,
        access: Access = "private",
        key: bytes | Path | None = None,
    ) -> None:
        super().__init__(staging, keep_latest=keep_latest, access=access, key=key)
        self._root = BucketRoot(self.root, access, Bucket(bucket), self._root.key)
        self._publisher = BucketPublisher(self._root, self._run)
        self._bucket = self._root.bucket  # A job keeps its checkpoints' positions there.
        self._place = self._root.bucket.place  # A job may keep its archive there too.
        self._sealing = 0  # how many drafts may rely on objects that no layout lists yet

    def _begin(self, fence: Fence) -> FolderDraft:
        """Check the bucket first, so that nothing pauses for a save that cannot be published."""
        self._root.check_newest()
        return super()._begin(fence)

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        """Seal the draft as `FolderStore` does, then upload the bytes that the bucket lacks.

        Raises:
            OSError: Sealing or an upload failed. The draft can then only be discarded.
        """
        own = self._checked_draft(draft)
        self._sealing += 1
        try:
            await super().seal(draft, body)
            await self._upload(own)
            if self.upload_archive is not None:
                await to_daemon(self.upload_archive)
        except BaseException as error:
            own.fail(f"uploading ended with {error!r}")
            self._root.list_soon()
            raise
        finally:
            self._sealing -= 1

    async def _upload(self, draft: FolderDraft) -> None:
        upload = await to_daemon(Upload, self._root.bucket, self._root.uploaded, draft)
        try:
            layout = await self._executor.run_concurrently("upload", upload.run)
            self._root.layouts[upload.layout_name] = layout
        finally:
            upload.end()

    # A job calls this for the log that it writes, after it has set `upload_archive`.
    def log_uploader(self, row_log: LogWriter) -> LogUploader:
        return LogUploader(self._root, row_log, self.upload_archive)

    def log_access(self) -> LogAccess:
        def uploader_of(name: str) -> Callable[[], bool]:
            return self.log_uploader(LogWriter(self.root / FOLDER, name)).upload_next

        return evolve(super().log_access(), uploader_of=uploader_of)

    def _take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        """Continue another process's restore, downloading its snapshot if it is not here."""
        saved = super()._take_over(fence, snapshot)
        if saved is not None:
            # The process that began the restore may have used another disk.
            with self._root.release_on_error():
                self._root.check(self._root.manifest(saved.id))
        return saved

    def _prune(self, kept_anchors: frozenset[int], keep: int) -> None:
        """Delete old snapshots, and then the data objects that no manifest references."""
        self._root.check_newest()
        self._root.list_if_due()
        super()._prune(kept_anchors, keep)
        # Anything that an older controller still publishes is off the current line by now.
        if self._lineage_recorded and not self._sealing:
            self._root.sweep()
