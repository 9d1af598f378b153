"""Tool calls that keep running through a restore, after their trainer has died (R4, H8)."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce._servers.hold import gate
from quiesce._servers.resource.server import ResourceServer
from quiesce._testing import virtual_time
from quiesce.participants.gym.protocol import wire
from tests.gym_world import (
    TIMED,
    TOKEN,
    Counter,
    code,
    commit,
    control,
    drain,
    fence,
    folder_of,
    prepare,
    release,
    report,
    send,
    settle,
    stage,
    until,
)

HUNG, OTHER = "p7_g2", "p8_g0"
FIRST = "snapshot_000001-000001"


@pytest.fixture(autouse=True)
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate, "FENCE_WAIT_S", 0.0)


class Tools:
    """A counter with a codec, plus routes that hang in a thread and so cannot be cancelled."""

    def __init__(self, root: Any, **options: Any) -> None:
        self.root, self.counter = root, Counter()
        self.let_go, self.hangs = threading.Event(), threading.Event()
        routes = [
            *self.counter.app.routes,
            Route("/hang", self.hang, methods=["POST"]),
            Route("/hang/in/pool", self.hang_in_pool, methods=["POST"]),
        ]
        app, put = Starlette(routes=routes), self.counter.import_session
        self.put_in_place: list[str] = []

        def import_session(rollout_id: str, state: Any) -> None:
            self.put_in_place.append(rollout_id)
            put(rollout_id, state)

        self.counter.import_session = import_session  # type: ignore[method-assign]
        self.server = ResourceServer("tools", app, self.counter, root=root, token=TOKEN, **options)
        self.client = control(self.server)

    def hang(self, request: Request) -> JSONResponse:
        self.hangs.set()
        self.let_go.wait(60)
        self.counter.counts[request.headers[wire.ROLLOUT]] = 99
        return JSONResponse({})

    async def hang_in_pool(self, request: Request) -> JSONResponse:
        return await asyncio.to_thread(self.hang, request)

    async def call(self, rollout: str, revision: int, run: str, path: str = "/add") -> Any:
        headers = {
            wire.ROLLOUT: rollout,
            wire.RUN: run,
            wire.LINEAGE: "0",
            wire.REQUEST: f"0.{revision}",
            wire.EXPECT_REVISION: str(revision),
        }
        return await self.client.post(path, json={"n": 1}, headers=headers)

    async def control(self, operation: str, message: Any) -> wire.Report:
        return report(await send(self.client, operation, message))

    async def save(self, by: Any) -> wire.Report:
        await self.control("prepare", prepare(by))
        assert (await self.control("drain", drain(by))).quiet
        (self.root / folder_of(by)).mkdir()
        saved = await self.control("commit", commit(by))
        await self.control("resume", release(by))
        return saved

    async def fence(self, by: Any, timeout_s: float = 30.0) -> wire.Report:
        await self.control("fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        return await self.control("drain", drain(by, timeout_s))

    async def restore(self, by: Any, first: wire.Report) -> None:
        assert (await self.fence(by)).quiet
        await self.control("restore", stage(by, FIRST, first.files))
        await self.control("resume", release(by))


@pytest.fixture
def tools(tmp_path: Any) -> Iterator[Tools]:
    tools = Tools(tmp_path)
    yield tools
    tools.let_go.set()


async def saved_and_hung(
    tools: Tools, path: str = "/hang"
) -> tuple[wire.Report, asyncio.Task[httpx.Response]]:
    for rollout in (HUNG, OTHER):
        await tools.call(rollout, 0, "1.0")
    saved = await tools.save(fence(1))
    (tools.root / folder_of(fence(1))).rename(tools.root / FIRST)
    hung = asyncio.create_task(tools.call(HUNG, 1, "1.0", path))
    await asyncio.to_thread(tools.hangs.wait, 60)
    return saved, hung


@pytest.mark.parametrize(("path", "restores"), [("/hang", 1), ("/hang/in/pool", 2)])
async def test_a_hung_call_blocks_only_its_own_rollout(
    tools: Tools, path: str, restores: int
) -> None:
    saved, hung = await saved_and_hung(tools, path)
    for incarnation in range(2, 2 + restores):
        await tools.restore(fence(1, incarnation), saved)
    assert tools.put_in_place == [OTHER] * restores  # The codec skips a session that is in a call.
    run = f"{incarnation}.1"
    assert (await tools.call(OTHER, 1, run)).json() == {"count": 2}
    again = asyncio.create_task(tools.call(HUNG, 1, run))
    await settle()
    assert not again.done()

    meanwhile = await tools.save(fence(2, incarnation))
    assert meanwhile.restarts == ()
    assert meanwhile.revisions == {HUNG: 1, OTHER: 2}
    restored = tools.counter.export_session(HUNG)
    tools.counter.counts[HUNG] = 50  # The old call is halfway through its change.
    assert tools.server._part.record(HUNG)["state"] == restored

    tools.let_go.set()
    assert (await again).json() == {"count": 2}  # The old call's effect has been undone.
    assert code(await hung) == (409, wire.STALE_ATTEMPT)
    assert (await tools.save(fence(3, incarnation))).revisions == {HUNG: 2, OTHER: 2}


async def test_a_rollout_that_starts_over_sees_no_effect_of_its_hung_call(tools: Tools) -> None:
    _, hung = await saved_and_hung(tools)
    by = fence(1, 2)
    await tools.fence(by)
    await tools.control("restore", stage(by, "", ()))
    await tools.control("resume", release(by))
    again = asyncio.create_task(tools.call(HUNG, 0, "2.0"))
    await settle()
    assert not again.done()
    tools.let_go.set()
    assert (await again).json() == {"count": 1}
    await hung


async def test_a_hung_call_completes_normally_after_a_rollback(tools: Tools) -> None:
    _, hung = await saved_and_hung(tools)
    by = fence(1, 2)
    assert (await tools.fence(by)).quiet
    await tools.control("rollback", release(by))
    tools.let_go.set()
    assert (await hung).status_code == 200
    assert (await tools.call(HUNG, 2, "1.0")).json() == {"count": 100}


async def test_a_restore_cancels_a_call_that_can_be_cancelled(tools: Tools) -> None:
    saved, in_a_thread = await saved_and_hung(tools)
    tools.counter.open.clear()  # The next call blocks until it is cancelled.
    hung = asyncio.create_task(tools.call(OTHER, 1, "1.0"))
    await until(lambda: len(tools.server._calls.in_flight) == 2)
    await tools.restore(fence(1, 2), saved)
    assert code(await hung) == (409, wire.STALE_ATTEMPT)
    assert not in_a_thread.done()
    tools.counter.open.set()
    assert (await tools.call(OTHER, 1, "2.1")).json() == {"count": 2}
    assert tools.counter.applied == [HUNG, OTHER, OTHER]
    tools.let_go.set()
    await in_a_thread


def test_a_restore_waits_for_a_call_on_shared_state_and_reports_its_rollout(tmp_path: Any) -> None:
    async def main() -> None:
        tools = Tools(tmp_path, isolation="shared")
        tools.counter.open.clear()
        hung = asyncio.create_task(tools.call(HUNG, 0, "1.0"))
        await until(lambda: tools.server._calls.in_flight)
        assert (await tools.fence(fence(1, 2))).blockers == (HUNG,)
        tools.counter.open.set()
        assert (await tools.control("drain", drain(fence(1, 2)))).quiet
        assert (await hung).status_code == 200

    virtual_time.run(main())
