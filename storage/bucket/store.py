"""BucketStore: a FolderStore whose snapshots are in an object store (F9).

seal      as in a folder; then what the bucket does not have yet is uploaded
publish   one conditional put of the manifest; then the folder gets its name, as a copy
"""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from attrs import frozen
from obstore.store import ObjectStore

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.store import Draft, Fence, SavedSnapshot
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.bucket.root import BucketRoot, commit_of
from quiesce.storage.disk import durable
from quiesce.storage.folder.access import Access
from quiesce.storage.folder.draft import FolderDraft
from quiesce.storage.folder.publish import Publisher
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format import names
from quiesce.storage.format.manifest import LIMIT_BYTES

log = logger("quiesce.storage")


@frozen
class BucketPublisher(Publisher):
    """Published is decided by our manifest being the commit object; not published, by an empty one
    in its place: of two conditional puts one wins, however late the other arrives."""

    bucket: Bucket

    def _move(self, draft: FolderDraft) -> None:
        manifest = durable.read_file(draft.path / names.MANIFEST, LIMIT_BYTES)
        if hashlib.sha256(manifest).hexdigest() != draft.digest:
            raise OSError(errno.EIO, "not the manifest that was written", str(draft.path))
        self.bucket.create(commit_of(draft.id), manifest)

    def _claim(self, draft: FolderDraft) -> bool:
        won = self.bucket.create(commit_of(draft.id), b"")
        if won:
            self.root.claim(draft.name)
        return won

    def _is_there(self, draft: FolderDraft) -> bool:
        data = self.bucket.read(commit_of(draft.id))
        return data is not None and hashlib.sha256(data).hexdigest() == draft.digest

    def _make_durable(self, draft: FolderDraft) -> bool:
        """It is. What is here may serve as a copy."""
        try:
            super()._move(draft)
        except OSError as error:
            log.warning("%s is published; there is no copy of it here: %s", draft.id, error)
        return True


class BucketStore(FolderStore):
    """Snapshots in an object store, for jobs whose next machine has an empty disk.

    bucket: a URL such as "s3://bucket/run7", "gs://..." or "az://..."; credentials come from the
    environment, an AWS profile or the machine's role (docs/reference/stores.md). Or a store of
    `obstore.store`, made as you need it. A store without conditional puts is refused at the start.
    staging: a folder where snapshots are written first, and restored from: reachable by all who
    take part, as a FolderStore's. It may be empty at each start.
    The rest as for `FolderStore`. A controller that starts elsewhere takes the root over: the one
    before publishes nothing any more (F9.4).
    """

    _root: BucketRoot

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
        self._publisher = BucketPublisher(self._root, self._run, self._root.bucket)

    def _begin(self, fence: Fence) -> FolderDraft:
        """Nobody is paused for a snapshot that could not be published."""
        self._root.check_newest()
        return super()._begin(fence)

    async def seal(self, draft: Draft, body: Mapping[str, Any]) -> None:
        await super().seal(draft, body)
        own = self._own(draft)
        try:
            new = await self._executor.beside("upload", partial(self._root.upload, own))
        except BaseException as error:
            own.fail(f"uploading ended with {error!r}")
            raise
        self._root.uploaded(new)

    def _take_over(self, fence: Fence, snapshot: str | None) -> SavedSnapshot | None:
        saved = super()._take_over(fence, snapshot)
        if saved is not None:
            with self._root.or_released():  # the process that began may have had another disk
                self._root.check(self._root.manifest(saved.id))
        return saved

    def _prune(self, kept_anchors: frozenset[int], keep: int) -> None:
        self._root.check_newest()
        self._root.pull()
        super()._prune(kept_anchors, keep)
        if self._goes_on:  # what an older controller still publishes is off the line by now
            self._root.sweep()
