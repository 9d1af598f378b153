"""Fills, saves and restores data planes."""

from __future__ import annotations

import contextlib
from typing import Any

from hypothesis import strategies as st

from quiesce import Attempt, Config, Engine, FolderStore, Participant, Restore, Saved
from quiesce.controller import CAPTURE, TRAIN, DataPlanePart, MemoryDataPlane
from tests.unit.participants.data_plane.rows import capture_rows, rows

ROWS = [row for seed in range(3) for row in capture_rows("r", 4, seed).values()]
places = st.sampled_from([TRAIN, CAPTURE]), st.sampled_from("abcd")
changes = st.lists(st.tuples(*places, st.none() | st.sampled_from(ROWS) | rows), max_size=4)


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


class Counting(MemoryDataPlane):
    """A data plane that records which rows are read before the pause and which during it."""

    def __init__(self):
        super().__init__()
        self.read, self.read_in_pause, self.paused = [], [], False
        self.on_read = None

    async def get_packed(self, partition, keys):
        if hook := self.on_read:
            self.on_read = None
            await hook()
        found = await super().get_packed(partition, keys)
        (self.read_in_pause if self.paused else self.read).extend(found)
        return found


class Pausing(Participant):
    """A participant that lets a test change rows between the precopy and the cut."""

    name = "pausing"

    def __init__(self, plane):
        self.plane, self.meanwhile = plane, []

    async def pause(self, _):
        while self.meanwhile:
            await self.meanwhile.pop()()
        self.plane.paused = True

    async def resume(self, _):
        self.plane.paused = False


class DataPlaneHarness:
    def __init__(self, root, plane):
        self.root, self.plane, self.pausing = root, plane, Pausing(plane)
        parts = [Histories(), DataPlanePart(plane), Keeps(), self.pausing]
        self.engine = Engine(Config(), FolderStore(root), parts)

    async def save(self):
        """Save, and return the size in bytes of the data plane's part and of its new files."""
        before = {file.stat().st_ino for file in self.root.glob("snapshot_*/data_plane/*")}
        saved = await self.engine.save()
        assert isinstance(saved, Saved), saved
        files = [file.stat() for file in (self.root / saved.snapshot / "data_plane").iterdir()]
        new = [file for file in files if file.st_ino not in before]
        return sum(file.st_size for file in files), sum(file.st_size for file in new)


@contextlib.asynccontextmanager
async def restored(root, plane=None):
    job = DataPlaneHarness(root, plane or Counting())
    try:
        await job.engine.restore(if_none="start")
        yield job
    finally:
        await job.engine.close()


async def content(plane):
    found = {}
    for partition in (TRAIN, CAPTURE):
        tags = await plane.keys(partition)
        for key, row in (await plane.get_rows(partition, sorted(tags))).items():
            found[partition, key] = tags[key], repr(row)
    return found


async def fill(plane, rollouts=6, turns=30):
    for number in range(rollouts):
        calls = capture_rows(f"p{number}", turns, number, per_turn=300)
        if number % 2:
            await plane.put_rows(CAPTURE, calls, {})
        else:
            names = next(iter(calls.values()))
            row = {name: [it for call in calls.values() for it in call[name]] for name in names}
            await plane.put_rows(TRAIN, {f"p{number}": row}, {"group": number})
