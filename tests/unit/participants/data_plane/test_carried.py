"""Token-capture rows are written once and carried from snapshot to snapshot. Rows that may have
changed are rewritten (F8).
"""

from __future__ import annotations

from typing import Any

from quiesce import Attempt, Config, Engine, FolderStore, Participant, Restore
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN

COUNT = 200  # At 1 kB a row, this is too much data to be simply rewritten by every save.


class Histories(Participant):
    """A stand-in for Gym that reports which capture rows each rollout refers to."""

    name = "gym"

    def __init__(self) -> None:
        self.named: dict[str, list[str]] = {}

    async def commit(self, _: Attempt) -> dict[str, Any]:
        return {"_rows": dict(self.named)}


class Keeps(Participant):
    """A stand-in for the controller that keeps every row in a restore."""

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


async def test_a_save_rereads_only_rows_that_may_have_changed_and_all_are_restored(tmp_path):
    plane, gym = Plane(), Histories()
    engine = Engine(Config(), FolderStore(tmp_path), [gym, DataPlanePart(plane), Keeps()])
    for number in range(COUNT):
        await plane.put(f"p{number}/call-1", row(number))
        gym.named[f"p{number}"] = [f"p{number}/call-1"]
    await plane.put("stray/call-1", row(1))  # Its call was abandoned, so no rollout refers to it.
    await engine.save()
    assert len(plane.read) == COUNT + 1
    plane.read.clear()
    await plane.put("stray/call-1", row(2))  # The call was resent and got a different response.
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
