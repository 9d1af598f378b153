"""Builds and compares the values that a TransferQueue stores."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from quiesce import FolderStore
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.transfer_queue.participant import TransferQueue, TransferQueueRows
from quiesce.participants.transfer_queue.plane import TransferQueuePlane

KINDS = (TransferQueueRows, TransferQueue)


def jagged(*cells: Any) -> Any:
    return torch.nested.as_nested_tensor(list(cells), layout=torch.jagged)


def exact(column: Any) -> str:
    cell = column.unbind()[0] if isinstance(column, torch.Tensor) else column.tolist()[0]
    if isinstance(cell, torch.Tensor):
        return f"{cell.dtype} {tuple(cell.shape)} {cell.tolist()}"
    return f"{type(cell).__name__} {cell!r}"


async def empty(plane: TransferQueuePlane) -> None:
    await DataPlanePart(plane)._clear_all(await plane.listing())


async def open_store(tmp_path: Path) -> FolderStore:
    store = FolderStore(tmp_path / "snapshots")
    await store.open()
    return store
