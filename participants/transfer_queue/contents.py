"""The JSON document that describes a TransferQueue part, which is read without unpickling.

This module imports neither TransferQueue nor Ray, so that `quiesce show` and `quiesce verify` work
where they are not installed.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from attrs import asdict, frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import SavedPart
from quiesce.participants.data_plane.participant import INSPECTED, Listing, has_rows
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.data_plane.records import read_saved

DOCUMENT, CHECKPOINT = "transfer_queue", "checkpoint"


@frozen
class Topology:
    """A TransferQueue's configuration. A checkpoint loads only if all of these fields match."""

    version: str
    backend: str
    units: int
    sampler: str
    ssd_offload: bool = False


@frozen
class QueueContents:
    """The content of `transfer_queue.json`.

    Attributes:
        keys: The committed keys of every partition.
        half_born: The uncommitted keys of every partition.
        inventory_sha256: A digest of all keys and tags.
    """

    schema_version: int
    topology: Topology
    keys: dict[str, list[str]]
    half_born: dict[str, list[str]]
    inventory_sha256: str


def contents_of(topology: Topology, listing: Listing) -> QueueContents:
    """Build the document that records a TransferQueue's configuration and keys in a snapshot."""
    keys = {partition: sorted(tags) for partition, tags in listing.tags.items()}
    half_born = {partition: list(names) for partition, names in listing.half_born.items()}
    return QueueContents(1, topology, keys, half_born, inventory_digest(listing))


def inventory_digest(listing: Listing) -> str:
    """Return a digest of all keys and tags. A non-JSON value in a tag is hashed by its `repr`."""
    text = json.dumps([listing.tags, listing.half_born], sort_keys=True, default=repr)
    return hashlib.sha256(text.encode()).hexdigest()


def read_contents(saved: SavedPart, snapshot: str) -> QueueContents:
    """Parse the part's `transfer_queue.json`, or raise `SnapshotRejected`."""
    what = f"{DOCUMENT}.json"
    contents = read_saved(QueueContents, saved.document(DOCUMENT), what, snapshot)
    if contents.schema_version != 1:
        why = f"it has schema version {contents.schema_version}, but this release reads only 1"
        raise SnapshotRejected(snapshot, what, why)
    return contents


def inspect(saved: SavedPart) -> Mapping[str, Any]:
    """Return a snapshot's row counts and queue settings, reading only `transfer_queue.json`."""
    contents = read_contents(saved, INSPECTED)
    train, capture = contents.keys.get(TRAIN, []), contents.keys.get(CAPTURE, [])
    return {
        "train_rows": len(train),
        "capture_rows": len(capture),
        "half_born": sum(map(len, contents.half_born.values())),
        "topology": asdict(contents.topology),
        "_has": has_rows(train, capture),
    }
