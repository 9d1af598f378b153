"""The engine with participants and a store in memory."""

from __future__ import annotations

from quiesce._testing.memory import MemoryParticipant
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.storage.memory.store import MemoryDisk, MemoryStore

CONFIG = EngineConfig(
    prepare_timeout_s=60, lease_s=30, renew_every_s=5, resume_timeout_s=10, hold_after_seal_s=20
)
LONG_S = 100 * CONFIG.lease_s


class EngineHarness:
    """A controller that calls Gym, which calls the data plane, and a disk that outlives them."""

    def __init__(self, config: EngineConfig = CONFIG, disk: MemoryDisk | None = None) -> None:
        self.controller = MemoryParticipant("controller", calls={"gym"})
        self.gym = MemoryParticipant("gym")
        self.data_plane = MemoryParticipant(
            "data_plane", called_by={"gym"}, restore_step="load_data_plane"
        )
        self.store = MemoryStore(disk)
        self.engine = SnapshotEngine(config, self.store, self.everyone)

    @property
    def everyone(self) -> list[MemoryParticipant]:
        return [self.controller, self.gym, self.data_plane]

    def snapshots(self) -> list[str]:
        return sorted(self.store.disk.snapshots)

    def assert_all_run(self) -> None:
        assert [participant.name for participant in self.everyone if participant.is_held] == []

    def assert_nothing_left(self) -> None:
        assert self.store.disk.drafts == {}


async def saved_world(items: dict[str, list[str]]) -> EngineHarness:
    world = EngineHarness()
    for name, work in items.items():
        for item in work:
            getattr(world, name).work(item)
    assert isinstance(await world.engine.save(), Saved)
    return world


def held(world: EngineHarness) -> list[bool]:
    return [participant.is_held for participant in world.everyone]
