"""Tool calls that keep running through a restore, after their trainer has died (R4, H8)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.checks import virtual_time
from quiesce.participants.gym.protocol import wire
from quiesce.servers.hold import gate
from tests.gym_world import (
    Counter,
    code,
    drain,
    fence,
    release,
    settle,
    stage,
    until,
)
from tests.harness.resource import ResourceHarness

HUNG, OTHER = "p7_g2", "p8_g0"


@pytest.fixture(autouse=True)
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "FENCE_WAIT_S", 0.0)


class Hanging(Counter):
    """A counter with routes that hang in a thread, and so cannot be cancelled."""

    def __init__(self) -> None:
        super().__init__()
        self.let_go = threading.Event()
        self.hangs = threading.Event()
        self.put_in_place: list[str] = []
        self.app.routes.append(Route("/hang", self.hang, methods=["POST"]))
        self.app.routes.append(Route("/hang/in/pool", self.hang_in_pool, methods=["POST"]))

    def import_session(self, rollout_id: str, state: Any) -> None:
        self.put_in_place.append(rollout_id)
        super().import_session(rollout_id, state)

    def hang(self, request: Request) -> JSONResponse:
        self.hangs.set()
        self.let_go.wait(60)
        self.counts[request.headers[wire.ROLLOUT]] = 99
        return JSONResponse({})

    async def hang_in_pool(self, request: Request) -> JSONResponse:
        return await asyncio.to_thread(self.hang, request)


async def call(
    tools: ResourceHarness, rollout: str, revision: int, run: str, path: str = "/add"
) -> Any:
    return await tools.call(f"0.{revision}", revision, path, rollout=rollout, run=run)


@pytest.fixture
def tools(tmp_path: Any) -> Iterator[ResourceHarness]:
    tools = ResourceHarness(tmp_path, Hanging())
    yield tools
    tools.tool.let_go.set()


async def saved_and_hung(
    tools: ResourceHarness, path: str = "/hang"
) -> tuple[tuple[str, wire.Report], asyncio.Task[httpx.Response]]:
    for rollout in (HUNG, OTHER):
        await call(tools, rollout, 0, "1.0")
    saved = await tools.save(fence(1))
    hung = asyncio.create_task(call(tools, HUNG, 1, "1.0", path))
    await asyncio.to_thread(tools.tool.hangs.wait, 60)
    return saved, hung


@pytest.mark.parametrize(("path", "restores"), [("/hang", 1), ("/hang/in/pool", 2)])
async def test_a_hung_call_blocks_only_its_own_rollout(
    tools: ResourceHarness, path: str, restores: int
) -> None:
    saved, hung = await saved_and_hung(tools, path)
    for incarnation in range(2, 2 + restores):
        await tools.restore(fence(1, incarnation), *saved)
    assert (
        tools.tool.put_in_place == [OTHER] * restores
    )  # The codec skips a session that is in a call.
    run = f"{incarnation}.1"
    assert (await call(tools, OTHER, 1, run)).json() == {"count": 2}
    again = asyncio.create_task(call(tools, HUNG, 1, run))
    await settle()
    assert not again.done()

    _, meanwhile = await tools.save(fence(2, incarnation))
    assert meanwhile.restarts == ()
    assert meanwhile.revisions == {HUNG: 1, OTHER: 2}
    restored = tools.tool.export_session(HUNG)
    tools.tool.counts[HUNG] = 50  # The old call is halfway through its change.
    assert tools.server._part.record(HUNG)["state"] == restored

    tools.tool.let_go.set()
    assert (await again).json() == {"count": 2}  # The old call's effect has been undone.
    assert code(await hung) == (409, wire.STALE_ATTEMPT)
    assert (await tools.save(fence(3, incarnation)))[1].revisions == {HUNG: 2, OTHER: 2}


async def test_a_rollout_that_starts_over_sees_no_effect_of_its_hung_call(
    tools: ResourceHarness,
) -> None:
    _, hung = await saved_and_hung(tools)
    by = fence(1, 2)
    await tools.fence(by)
    await tools.control("restore", stage(by, "", ()))
    await tools.control("resume", release(by))
    again = asyncio.create_task(call(tools, HUNG, 0, "2.0"))
    await settle()
    assert not again.done()
    tools.tool.let_go.set()
    assert (await again).json() == {"count": 1}
    await hung


async def test_a_hung_call_completes_normally_after_a_rollback(tools: ResourceHarness) -> None:
    _, hung = await saved_and_hung(tools)
    by = fence(1, 2)
    assert (await tools.fence(by)).quiet
    await tools.control("rollback", release(by))
    tools.tool.let_go.set()
    assert (await hung).status_code == 200
    assert (await call(tools, HUNG, 2, "1.0")).json() == {"count": 100}


async def test_a_restore_cancels_a_call_that_can_be_cancelled(tools: ResourceHarness) -> None:
    saved, in_a_thread = await saved_and_hung(tools)
    tools.tool.open.clear()  # The next call blocks until it is cancelled.
    hung = asyncio.create_task(call(tools, OTHER, 1, "1.0"))
    await until(lambda: len(tools.server._calls.in_flight) == 2)
    await tools.restore(fence(1, 2), *saved)
    assert code(await hung) == (409, wire.STALE_ATTEMPT)
    assert not in_a_thread.done()
    tools.tool.open.set()
    assert (await call(tools, OTHER, 1, "2.1")).json() == {"count": 2}
    assert tools.tool.applied == [HUNG, OTHER, OTHER]
    tools.tool.let_go.set()
    await in_a_thread


def test_a_restore_waits_for_a_call_on_shared_state_and_reports_its_rollout(tmp_path: Any) -> None:
    async def main() -> None:
        tools = ResourceHarness(tmp_path, isolation="shared")
        tools.tool.open.clear()
        hung = asyncio.create_task(call(tools, HUNG, 0, "1.0"))
        await until(lambda: tools.server._calls.in_flight)
        assert (await tools.fence(fence(1, 2))).blockers == (HUNG,)
        tools.tool.open.set()
        assert (await tools.control("drain", drain(fence(1, 2)))).quiet
        assert (await hung).status_code == 200

    virtual_time.run(main())
