"""Reads rows from TransferQueue's checkpoint, without a running TransferQueue.

The files are pickles, so this trusts a snapshot as much as a restore does. Use it for forks, and
never for inspection.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import torch

from quiesce.fsm.ports.store import FileEntry, SavedPart
from quiesce.participants.data_plane.packed import unpack_row
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.data_plane.tokens import Chunk
from quiesce.participants.transfer_queue import columns
from quiesce.participants.transfer_queue.cells import (
    CHUNKS,
    PACKED,
    ChunkCell,
    RowCell,
    build_chunks,
    decode,
)
from quiesce.participants.transfer_queue.contents import CHECKPOINT
from quiesce.storage.parts.part import verified_chunks
from quiesce.storage.upgrade import moved

CONTROLLER, UNITS = f"/{CHECKPOINT}/controller_state.pkl", f"/{CHECKPOINT}/simple_storage/su_"


def rows_in(saved: SavedPart, partition: str, keys: Collection[str]) -> dict[str, Row]:
    """Return those of these rows that are complete in the checkpoint.

    A row that a storage unit had offloaded to an SSD is incomplete, and is omitted.

    Raises:
        SnapshotRejected: A file does not match the manifest.
    """
    states = [_unpickle(saved, entry) for entry in saved.files() if entry.path.endswith(CONTROLLER)]
    partitions = states[0]["partitions"] if states else {}
    if (status := partitions.get(partition)) is None:
        return {}
    indexes = {key: status.keys_mapping[key] for key in keys if key in status.keys_mapping}
    of_chunks = partitions[CHUNKS].keys_mapping.values() if CHUNKS in partitions else ()
    stored = _cells(saved, [*indexes.values(), *of_chunks])
    chunks: dict[str, Chunk] = {}
    written = (stored[index][PACKED] for index in of_chunks if PACKED in stored[index])
    build_chunks((ChunkCell(*decode(data)) for data in written), chunks)
    rows: dict[str, Row] = {}
    for key, index in indexes.items():
        cells, (_, shape) = stored[index], columns.read_tag(status.custom_meta.get(index, {}))
        if shape is None or not cells.keys() >= set(columns.stored_columns(shape)):
            continue
        if shape is not columns.PACKED_SHAPE:
            rows[key] = {
                name: [] if kind == columns.NOTHING else cells[name] for name, kind in shape
            }
        elif (row := RowCell(*decode(cells[PACKED])).row(chunks)) is not None:
            rows[key] = {name: cells.get(name, value) for name, value in unpack_row(row).items()}
    return rows


def _cells(saved: SavedPart, indexes: Iterable[int]) -> dict[int, dict[str, Any]]:
    """Read the rows with these indexes from the storage units' files, by index and column."""
    cells: dict[int, dict[str, Any]] = {index: {} for index in indexes}
    for entry in saved.files():
        if UNITS in entry.path and entry.path.endswith(".pkl"):
            for name, column in _unpickle(saved, entry)["field_data"].items():
                for index in column.keys() & cells.keys():
                    cell = column[index]
                    cells[index][name] = cell.tolist() if isinstance(cell, torch.Tensor) else cell
    return cells


def _unpickle(saved: SavedPart, entry: FileEntry) -> Any:
    """Unpickle a file from the same bytes whose digest was checked."""
    snapshot = saved.path.parent
    return moved.loads(b"".join(verified_chunks(snapshot.parent, snapshot.name, entry)))
