"""A resource server by itself, which a test calls as an agent server and a coordinator would."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx

from quiesce.fsm.ports.store import Fence
from quiesce.gym import ResourceServer
from quiesce.participants.gym.protocol import wire
from tests import gym_protocol as messages
from tests.gym_world import TIMED, TOKEN, Counter


class ResourceHarness:
    """One process that serves `tool.app`. Unless `options` say otherwise, `tool` is the codec."""

    def __init__(self, root: Path, tool: Any = None, **options: Any) -> None:
        self.root = root
        self.tool = tool or Counter()
        options = {"codec": self.tool} | options
        self.server = ResourceServer("tools", self.tool.app, root=root, token=TOKEN, **options)
        self.client = messages.control(self.server)

    async def call(
        self,
        request: str,
        revision: int | None = None,
        path: str = "/add",
        *,
        n: int = 1,
        rollout: str = "p7_g2",
        run: str = "1.0",
        lineage: int = 0,
        headers: Any = (),
    ) -> httpx.Response:
        """Send the request with this id, which expects the session to be at `revision`."""
        marks = {wire.ROLLOUT: rollout, wire.RUN: run, wire.LINEAGE: str(lineage)}
        marks[wire.REQUEST] = request
        if revision is not None:
            marks[wire.EXPECT_REVISION] = str(revision)
        return await self.client.post(path, json={"n": n}, headers=marks | dict(headers))

    async def control(self, operation: str, message: Any) -> wire.Report:
        return messages.report(await messages.send(self.client, operation, message))

    async def held(self, by: Fence) -> None:
        await self.control("prepare", messages.prepare(by))
        assert (await self.control("drain", messages.drain(by))).quiet

    async def commit(self, by: Fence) -> wire.Report:
        (self.root / messages.folder_of(by)).mkdir()
        return await self.control("commit", messages.commit(by))

    async def save(self, by: Fence) -> tuple[str, wire.Report]:
        """Publish a snapshot and resume. Return the snapshot's id and the server's report."""
        await self.held(by)
        saved = await self.commit(by)
        await self.control("resume", messages.release(by))
        snapshot = f"snapshot_{by.incarnation:06}-{by.sequence:06}"
        (self.root / messages.folder_of(by)).rename(self.root / snapshot)
        return snapshot, saved

    async def fence(self, by: Fence) -> wire.Report:
        await self.control("fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        return await self.control("drain", messages.drain(by))

    async def restore(self, by: Fence, snapshot: str, saved: wire.Report) -> None:
        assert (await self.fence(by)).quiet
        await self.control("restore", messages.stage(by, snapshot, saved.files))
        await self.control("resume", messages.release(by))
