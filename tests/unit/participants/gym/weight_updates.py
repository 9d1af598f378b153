"""Gym servers around a model whose weights can be updated."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

from quiesce import Config, FolderStore
from quiesce.checks.in_process import InProcess
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.gym import Gym
from tests.gym_world import GymHarness, play
from tests.harness.model import ModelServer

CONFIG = Config(prepare_timeout_s=100, lease_s=30, renew_every_s=5, resume_timeout_s=30)
LONG_S = 100


class WeightUpdateHarness(GymHarness):
    """The three servers, and an engine that holds them."""

    def __init__(self, root: Path, loop: Any = play, routes: Any = "vllm", **settings: Any) -> None:
        self.model = ModelServer(3, ["/is_paused", "/v1/models"])
        super().__init__(root, loop, self.model, {"pause_routes": routes}, **settings)
        self.engine = SnapshotEngine(CONFIG, FolderStore(root), [Gym([self.actor])])

    async def in_a_generation(self, turns: int = 2) -> asyncio.Task[httpx.Response]:
        run = self.start(task={"turns": turns, "say": "hello"})
        await asyncio.sleep(3.5)
        return run

    def labels(self) -> Iterator[tuple[int, set[int]]]:
        """Yield each call's recorded policy version and the versions that generated its tokens."""
        return ((row["policy_version"], set(row["token_ids"])) for row in self.sink.rows.values())

    def held(self) -> list[str]:
        return [kind for kind, server in self.servers.items() if server.gate.closed]

    def cut_off(self, *kinds: str) -> None:
        async def silent(*_: Any) -> None:
            await asyncio.Event().wait()

        self.network.apps |= dict.fromkeys(kinds, InProcess(silent))
