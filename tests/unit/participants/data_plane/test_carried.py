"""Token-capture rows are written once and carried from snapshot to snapshot. Rows that may have
changed are rewritten (F8).
"""

from __future__ import annotations

from typing import Any

from quiesce import Config, Engine, FolderStore
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from tests.unit.participants.data_plane.support import Histories, Keeps, Plane

COUNT = 200  # At 1 kB a row, this is too much data to be simply rewritten by every save.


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
