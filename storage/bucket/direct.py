"""Uploads snapshot files to the trainer's bucket from the node that wrote them (C7)."""

from __future__ import annotations

import errno
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Protocol

from attrs import field, frozen
from obstore.store import ObjectStore

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.disk.tree import run_parallel
from quiesce.storage.parts.part import verified_chunks


class RemoteFiles(Protocol):
    """The files of a draft that are on other nodes, and not in the store's staging folder."""

    async def upload(self, draft: str, files: Mapping[str, FileEntry], done: set[str]) -> None:
        """Upload the remote ones of these objects, and add their names to `done`."""


@frozen
class BucketAddress:
    """Where a root is in an object store. `identity` is the content of its `root.json`."""

    place: str | ObjectStore = field(repr=False)
    identity: bytes

    def open(self, root: Path) -> NodeUploader:
        """Return an uploader for the drafts below `root`. Raises OSError or ValueError."""
        bucket = Bucket(self.place)
        # With another endpoint in this node's environment, the same URL names another bucket.
        if bucket.read("root.json") != self.identity:
            raise OSError(
                errno.ENOENT,
                "this node does not see the trainer's root at this URL. Check that both use the "
                "same endpoint",
                bucket.name,
            )
        return NodeUploader(bucket, root)


@frozen
class NodeUploader:
    """Uploads the files that a bucket lacks. Its calls block, and run one at a time."""

    _bucket: Bucket
    _root: Path
    _lock: threading.Lock = field(factory=threading.Lock)

    def upload(self, draft: str, files: Mapping[str, FileEntry]) -> None:
        """Upload files by object name. What an aborted save has uploaded is not sent again."""
        with self._lock:
            run_parallel([partial(self._upload, draft, *item) for item in files.items()])

    def _upload(self, draft: str, name: str, file: FileEntry) -> None:
        try:
            if not self._bucket.has(name):
                self._bucket.upload(name, file.size_bytes, verified_chunks(self._root, draft, file))
        except SnapshotRejected as error:
            raise OSError(errno.EIO, error.why, file.path) from None
