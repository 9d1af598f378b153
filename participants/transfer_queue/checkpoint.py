"""Reads rows out of TransferQueue's checkpoint, without a running TransferQueue.

Its files are pickles, so this trusts a snapshot as much as a restore does. It is for forks, never
for looking.
"""

from __future__ import annotations

import pickle
from collections.abc import Collection
from typing import Any

import torch

from quiesce.fsm.ports.store import FileEntry, SavedPart
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.transfer_queue import columns
from quiesce.participants.transfer_queue.contents import CHECKPOINT
from quiesce.storage.parts.part import checked

CONTROLLER, UNITS = f"/{CHECKPOINT}/controller_state.pkl", f"/{CHECKPOINT}/simple_storage/su_"


def rows_in(saved: SavedPart, partition: str, keys: Collection[str]) -> dict[str, Row]:
    """Those of these keys that are whole in it: what a unit had offloaded to an SSD is not. Raises
    SnapshotRejected for a file that is not the manifest's."""
    states = [_loaded(saved, entry) for entry in saved.files() if entry.path.endswith(CONTROLLER)]
    status = states[0]["partitions"].get(partition) if states else None
    if status is None:
        return {}
    indexes = {key: status.keys_mapping[key] for key in keys if key in status.keys_mapping}
    cells: dict[int, dict[str, Any]] = {index: {} for index in indexes.values()}
    for entry in saved.files():
        if UNITS in entry.path and entry.path.endswith(".pkl"):
            for name, column in _loaded(saved, entry)["field_data"].items():
                for index in column.keys() & cells.keys():
                    cell = column[index]
                    cells[index][name] = cell.tolist() if isinstance(cell, torch.Tensor) else cell
    rows: dict[str, Row] = {}
    for key, index in indexes.items():
        _, shape = columns.read_tag(status.custom_meta.get(index, {}))
        if shape is not None and cells[index].keys() >= set(columns.stored_columns(shape)):
            rows[key] = {
                name: [] if kind == columns.NOTHING else cells[index][name] for name, kind in shape
            }
    return rows


def _loaded(saved: SavedPart, entry: FileEntry) -> Any:
    """The very bytes whose digest was checked."""
    snapshot = saved.path.parent
    return pickle.loads(b"".join(checked(snapshot.parent, snapshot.name, entry)))
