"""A gate, and the requests that it admits or refuses."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.tables import hold
from quiesce.participants.gym.protocol import wire
from quiesce.servers.hold.gate import ServerGate
from quiesce.servers.hold.settings import ServerSettings
from tests.gym_world import TIMED, commit, drain, fence, folder_of, prepare, stage
from tests.scripted_gym import ScriptedPart


class GateHarness:
    def __init__(self, root: Any) -> None:
        self.root, self.part = root, ScriptedPart()
        self.part.records = {"rows": [{"a": 1}]}
        self.part.report = wire.Report("", counts={"rows": 1})
        self.gate = ServerGate(
            self.part, ServerSettings(name=self.part.name, root=root, token=None)
        )

    def pass_time(self, seconds: float) -> None:
        """Advance the event loop's clock without waiting."""
        loop = asyncio.get_running_loop()
        real = loop.time
        loop.time = lambda: real() + seconds

    async def to(self, state: str, by: Any = None) -> Any:
        """Bring an open gate into `state` with the fence `by`."""
        by = by or fence(1)
        if state in (hold.CLOSING, hold.HELD, hold.COMMITTED):
            await self.gate.prepare(prepare(by))
        if state in (hold.FENCING, hold.FENCED, hold.STAGED):
            await self.gate.fence_off(fence_off(by))
        if state in (hold.HELD, hold.COMMITTED, hold.FENCED, hold.STAGED):
            await self.gate.drain(drain(by))
        if state == hold.COMMITTED:
            (self.root / folder_of(by)).mkdir()
            await self.gate.commit(commit(by))
        if state == hold.STAGED:
            await self.gate.stage(stage(by, "", ()))
        assert self.gate.phase == state
        return by


def fence_off(by: Any, **options: Any) -> wire.FenceOff:
    return wire.FenceOff(fence=by, **{"lease_s": 60.0, **TIMED, **options})


async def refused(work: Any) -> str:
    with pytest.raises(Refused) as caught:
        await work
    return caught.value.code
