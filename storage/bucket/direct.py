"""Uploads snapshot files to the trainer's bucket from the node that wrote them."""

from __future__ import annotations

import errno
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Protocol

from attrs import field, frozen
from obstore.store import ObjectStore

from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.bucket.tails import LARGE_BYTES, Tail, TailReader
from quiesce.storage.disk.tree import run_parallel


class RemoteFiles(Protocol):
    """The files of a draft that are on other nodes, and not in the store's staging folder."""

    async def upload(self, draft: str, tails: Mapping[str, Tail], done: set[str]) -> None:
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
                "this node does not see the job's folder at this URL. Check that both use the "
                "same endpoint",
                bucket.name,
            )
        return NodeUploader(bucket, TailReader(root))


@frozen
class NodeUploader:
    """Uploads the bytes that a bucket lacks. Its calls block, and run one at a time."""

    _bucket: Bucket
    _reader: TailReader
    _lock: threading.Lock = field(factory=threading.Lock)

    def upload(self, draft: str, tails: Mapping[str, Tail]) -> None:
        """Upload tails by object name. What an aborted save has uploaded is not sent again."""
        with self._lock:
            run_parallel([partial(self._upload, draft, *item) for item in tails.items()])
            self._reader.retain([tail.file.path for tail in tails.values()])

    def _upload(self, draft: str, name: str, tail: Tail) -> None:
        # Looking for a short tail would cost as much as sending it.
        is_short = tail.base and tail.size_bytes < LARGE_BYTES
        if is_short or not self._bucket.has(name):
            self._bucket.upload(name, tail.size_bytes, self._reader.chunks(draft, tail))
