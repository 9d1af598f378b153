"""The engine with participants and a store in memory."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from quiesce import Anchor
from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.ports.config import EngineConfig
from quiesce.fsm.ports.outcome import Saved
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.storage.memory.store import MemoryDisk, MemoryStore

CONFIG = EngineConfig(
    prepare_timeout_s=60, lease_s=30, renew_every_s=5, resume_timeout_s=10, hold_after_seal_s=20
)
LONG_S = 100 * CONFIG.lease_s


class EngineHarness:
    """A controller that calls Gym, which calls the data plane, and a disk that outlives them.

    Args:
        everyone: Other participants than these three. Each becomes an attribute, by its name.
        store: Another store than one on `disk`.
        kind: The engine's class. `Engine` adds timers and a status.
        anchor: The trainer's first checkpoint. Assign later ones to the attribute.
    """

    def __init__(
        self,
        config: EngineConfig = CONFIG,
        disk: MemoryDisk | None = None,
        *,
        everyone: Sequence[Any] = (),
        store: Any = None,
        kind: type[SnapshotEngine] = SnapshotEngine,
        anchor: Anchor | None = None,
    ) -> None:
        self.everyone = list(everyone) or [
            MemoryParticipant("controller", calls={"gym"}),
            MemoryParticipant("gym"),
            MemoryParticipant("data_plane", called_by={"gym"}, restore_step="load_data_plane"),
        ]
        for participant in self.everyone:
            setattr(self, participant.name, participant)
        self.store = store or MemoryStore(disk)
        self.anchor = anchor
        self.engine = kind(
            config, self.store, self.everyone, anchor=anchor and (lambda: self.anchor)
        )

    async def save(self) -> Saved:
        outcome = await self.engine.save()
        assert isinstance(outcome, Saved), outcome
        return outcome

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
    await world.save()
    return world


def held(world: EngineHarness) -> list[bool]:
    return [participant.is_held for participant in world.everyone]
