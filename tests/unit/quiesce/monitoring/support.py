"""An engine that writes its status to disk."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from quiesce import Attempt, Config, Engine, MemoryStore
from quiesce.checks.memory import MemoryParticipant
from quiesce.storage.memory.store import MemoryDisk

CONFIG = Config(prepare_timeout_s=60, lease_s=30, renew_every_s=5)


class Slow(MemoryParticipant):
    """A participant that reports which rollouts its drain is waiting for."""

    async def drain(self, attempt: Attempt) -> None:
        attempt.waiting_for(["p2_g1", "p3_g0"])
        await super().drain(attempt)


class OnDisk(MemoryStore):
    """An in-memory store, which allows virtual time, with a real folder for the status files."""

    def __init__(self, root: Path, disk: MemoryDisk | None = None) -> None:
        super().__init__(disk)
        self.root = root


def engine(root: Path) -> tuple[Engine, Slow]:
    gym = Slow("gym")
    return Engine(CONFIG, OnDisk(root), [gym]), gym


def written(root: Path) -> Any:
    return json.loads((root / "status.json").read_text())
