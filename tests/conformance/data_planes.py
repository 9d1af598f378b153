"""The conformance suite for data planes, and a pruner that keeps every row."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any

from quiesce.fsm.ports.participant import Facts, Participant, Restore
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.testing import IN_PROCESS, Conformance


class KeepsEverything(Participant):
    """A stand-in for the controller that keeps every row in a restore."""

    name, calls = "controller", frozenset({"data_plane"})
    restore_step = "load_controller"

    async def restore(self, restore: Restore) -> Facts:
        found = restore.facts["data_plane"]
        return {"keep_train": list(found["_train"]), "keep_capture": list(found["_capture"])}


class DataPlaneConformance(Conformance):
    """The base suite for all data planes. Subclasses create the participant."""

    no_hold = "writers elsewhere are drained by Gym; the barrier keeps the others out of the cut"
    no_staging = "rows are loaded into an empty data plane; a rollback empties it"
    no_lease = no_fence = IN_PROCESS

    async def work(self, part: DataPlanePart, number: int) -> None:
        key = f"p{number}_g0"
        async with self.rows.mutation("put"):
            await part.plane.put_rows(TRAIN, {key: {"token_ids": [number, 7]}}, {"len": 2})
            await part.plane.put(f"{key}/call-1", {"token_ids": [number], "logprobs": [-0.5]})

    async def observe(self, part: DataPlanePart) -> Any:
        held = await part._list()
        rows = {
            partition: await part.plane.get_rows(partition, tags)
            for partition, tags in held.tags.items()
            if tags
        }
        return held, rows

    async def is_held(self, part: DataPlanePart) -> bool:
        return False

    def others(self, part: DataPlanePart) -> Iterable[Participant]:
        return [KeepsEverything()]

    def barrier(self, part: DataPlanePart) -> Callable[[], AbstractAsyncContextManager[None]]:
        self.rows = AsyncBarrier()
        return self.rows.cut
