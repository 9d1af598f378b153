"""Token-capture rows are written once and carried from snapshot to snapshot; what may have changed
is written anew (F8)."""

from __future__ import annotations

from typing import Any

from quiesce import Attempt, Config, Engine, FolderStore, Participant, Restore
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN

COUNT = 200  # rows of 1 kB: more than is written anew each time


class Histories(Participant):
    """Names rows, as Gym does, and the rest of the join."""

    name = "gym"

    def __init__(self) -> None:
        self.named: dict[str, list[str]] = {}

    async def commit(self, _: Attempt) -> dict[str, Any]:
        return {"_rows": dict(self.named)}


class Keeps(Participant):
    """Stands for the controller: every row stays."""

    name, calls, restore_step = "controller", frozenset({"gym", "data_plane"}), "load_controller"

    async def restore(self, restore: Restore) -> dict[str, Any]:
        found = restore.facts["data_plane"]
        return {"keep_train": list(found["_train"]), "keep_capture": list(found["_capture"])}


class Plane(MemoryDataPlane):
    def __init__(self) -> None:
        super().__init__()
        self.read: list[str] = []

    async def get_rows(self, partition: str, keys: Any) -> dict[str, dict[str, Any]]:
        self.read += keys
        return await super().get_rows(partition, keys)


def row(value: int) -> dict[str, Any]:
    return {"logprobs": [value + 0.1] * 125}


async def test_rows_come_back_whatever_became_of_them_between_snapshots(tmp_path):
    plane, gym = Plane(), Histories()
    engine = Engine(Config(), FolderStore(tmp_path), [gym, DataPlanePart(plane), Keeps()])
    for number in range(COUNT):
        await plane.put(f"p{number}/call-1", row(number))
        gym.named[f"p{number}"] = [f"p{number}/call-1"]
    await plane.put("stray/call-1", row(1))  # its call was given up: nobody names it
    await engine.save()
    assert len(plane.read) == COUNT + 1
    plane.read.clear()
    await plane.put("stray/call-1", row(2))  # asked again: another answer
    await plane.put("new/call-1", row(3))
    await plane.put_rows(TRAIN, {"p0": row(4)}, {"group": "p0"})
    await plane.clear(CAPTURE, gym.named.pop("p0"))
    gym.named["new"] = ["new/call-1"]
    await engine.save()
    assert sorted(plane.read) == ["new/call-1", "p0", "stray/call-1"]
    await engine.close()

    again = MemoryDataPlane()
    other = Engine(Config(), FolderStore(tmp_path), [gym, DataPlanePart(again), Keeps()])
    await other.restore()
    assert again._partitions == plane._partitions
    await other.close()
