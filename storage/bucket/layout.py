"""A snapshot's layout, which says where in the bucket the bytes of each of its files are (F9.2).

    data/000003/<sha256>            a large file
    data/000003/<id>.tail           bytes that were appended to one file
    data/000003/<id>.pack           the small files and short tails of one save
    data/000003/12-<id>.layout      the layout of snapshot 3-12, as compressed JSON

A layout is not signed, because the manifest's digests cover the files that it assembles.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Fence, FileEntry
from quiesce.storage.bucket.requests import Bucket
from quiesce.storage.format.manifest import LIMIT_BYTES, Manifest
from quiesce.storage.upgrade.files import bucket_layout

DATA = re.compile(r"data/([0-9]{6,12})/(?:[0-9a-f]{64}|[0-9a-f-]{1,99}\.(?:tail|pack|layout|log))")
_MAX_JSON_BYTES = 16 * LIMIT_BYTES


class Extent(NamedTuple):
    """A range of the object `name`. Only a pack has more than one."""

    name: str
    offset: int
    size_bytes: int

    @property
    def is_packed(self) -> bool:
        return self.name.endswith(".pack")


Layout = Mapping[str, Sequence[Extent]]  # the extents of each file in order, by its digest


def data_name(fence: Fence, name: str) -> str:
    """Return the full name of a data object of the trainer start that `fence` belongs to."""
    return f"data/{fence.incarnation:06}/{name}"


def short_id(digests: Iterable[str]) -> str:
    """Return a name for a sequence of digests."""
    return hashlib.sha256("".join(digests).encode()).hexdigest()[:24]


def layout_name(fence: Fence, files: Iterable[FileEntry]) -> str:
    """Return the name of the object that holds the layout of a snapshot with these files."""
    return data_name(fence, f"{fence.sequence}-{short_id(file.sha256 for file in files)}.layout")


def encode_layout(layout: Layout) -> bytes:
    """Return a layout's object. Raises OSError if it is too long to be read again."""
    text = msgspec.json.encode(layout)
    data = gzip.compress(text, compresslevel=1, mtime=0)
    if len(text) > _MAX_JSON_BYTES or len(data) > LIMIT_BYTES:
        raise OSError("the snapshot has too many files for a bucket. Checkpoint more often")
    return data


def read_layout(bucket: Bucket, manifest: Manifest) -> Layout:
    """Download a snapshot's layout. Raises `SnapshotRejected` if it is damaged, or OSError."""
    name = layout_name(manifest.fence, manifest.files)
    data = bucket_layout(bucket.read(name), manifest.files, partial(data_name, manifest.fence))
    try:
        text = gzip.GzipFile(fileobj=io.BytesIO(data)).read(_MAX_JSON_BYTES)
        layout = msgspec.json.decode(text, type=dict[str, list[Extent]])
    except (OSError, EOFError, ValueError, zlib.error, msgspec.MsgspecError):
        layout = {}
    if not all(_fits(layout.get(file.sha256), file) for file in manifest.files):
        raise SnapshotRejected(manifest.id, "its layout", f"{bucket.name}/{name} is damaged")
    return layout


def _fits(extents: Sequence[Extent] | None, file: FileEntry) -> bool:
    """Return whether these are ranges of data objects that add up to the file's size."""
    return (
        extents is not None
        and all(DATA.fullmatch(name) and 0 <= at < LIMIT_BYTES and n > 0 for name, at, n in extents)
        and sum(extent.size_bytes for extent in extents) == file.size_bytes
    )
