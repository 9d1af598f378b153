"""Sessions are saved while their calls run (H24), and rebuilt in the background (W23)."""

from __future__ import annotations

import asyncio
import itertools
import json
import threading
import time
import uuid
from collections import Counter

import pytest
from anyio import to_thread
from starlette.requests import Request
from starlette.responses import JSONResponse

from quiesce.participants.gym.protocol import recovery, wire
from quiesce.participants.gym.protocol.recovery import REBUILD_HEADERS
from quiesce.participants.gym.protocol.weights import WeightsState
from quiesce.servers.resource import server, sessions, shared_calls
from quiesce.servers.resource.rebuilds import DEFAULT_THREADS
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import (
    TIMED,
    TOKEN,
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

NAME = "p0_g0"
PARKED = (409, wire.PARKED)
YES = {recovery.MAY_DEFER: "yes"}
WAIT = {recovery.MAY_DEFER: "wait"}
RECOVERING = {recovery.RECOVERING: "yes"}
both_modes = pytest.mark.parametrize("mode", ["replay", "export"])


class Tool:
    """A counter that can be stopped in the middle of a call, after its effect."""

    def __init__(self, root, mode="replay", incarnation=1, **options):
        self.root = root
        self.options = options
        self.incarnation = incarnation
        self.counts = Counter()
        self.calls = 0
        self.exports = 0
        self.open = asyncio.Event()
        self.open.set()
        self.work = self.open.wait
        self._fences = (fence(number, incarnation) for number in itertools.count(1))
        codec = self if mode == "export" else None
        self.server = ResourceServer(
            "tools", self.app, codec, root=root, token=TOKEN, mode=mode, reads="/look", **options
        )
        self.client = control(self.server)

    async def app(self, scope, receive, send):
        headers = Request(scope).headers
        if headers.get("x-api-key") == "expired":
            await JSONResponse({}, 401)(scope, receive, send)
            return
        name = headers[wire.ROLLOUT]
        self.counts[name] += scope["path"] != "/look"
        self.calls += 1
        body = {"count": self.counts[name], "at": time.time(), "key": headers.get("x-api-key")}
        await self.work()
        if scope["path"] == "/raise":
            raise ValueError
        await JSONResponse(body)(scope, receive, send)

    def export_session(self, name):
        self.exports += 1
        return self.counts[name]

    def import_session(self, name, state):
        self.counts[name] = state

    def drop_session(self, name):
        del self.counts[name]

    async def call(self, revision, headers=None, path="/add", name=NAME):
        marks = {
            wire.ROLLOUT: name,
            wire.RUN: f"{self.incarnation}.{self.incarnation - 1}",
            wire.LINEAGE: "0",
            wire.REQUEST: f"0.{revision}",
            wire.EXPECT_REVISION: str(revision),
        }
        return await self.client.post(path, headers=marks | (headers or {}))

    async def stuck_call(self, revision, **options):
        self.open.clear()
        before = self.calls
        call = asyncio.create_task(self.call(revision, **options))
        await until(lambda: self.calls > before)
        return call

    async def control(self, operation, message):
        return report(await send(self.client, operation, message))

    async def hold(self):
        self.fence = next(self._fences)
        await self.control("prepare", prepare(self.fence, drain="none"))
        return (await self.control("drain", drain(self.fence, 0.0))).quiet

    async def save(self):
        assert await self.hold()
        draft = self.root / folder_of(self.fence)
        draft.mkdir()
        self.saved = await self.control("commit", commit(self.fence))
        await self.control("resume", release(self.fence))
        self.snapshot = f"snapshot_{self.incarnation:06}-{self.fence.sequence:06}"
        draft.rename(self.root / self.snapshot)
        return self.saved

    async def restored(self, leftovers=()):
        """Save, and return a new server that has restored the snapshot."""
        await self.save()
        new = Tool(self.root, self.server.mode, self.incarnation + 1, **self.options)
        new.counts.update(leftovers)
        by = next(new._fences)
        await new.control("fence", wire.FenceOff(fence=by, lease_s=60, **TIMED))
        await new.control("drain", drain(by))
        await new.control("restore", stage(by, self.snapshot, self.saved.files))
        await new.control("resume", release(by))
        return new


@both_modes
@pytest.mark.parametrize(("done", "path"), [(0, "/add"), (2, "/add"), (2, "/look")])
async def test_a_session_is_saved_as_before_its_running_call(
    tmp_path, monkeypatch, mode, done, path
):
    monkeypatch.setattr(sessions, "now_s", lambda: 0.0)
    tool = Tool(tmp_path, mode)
    chain = ""
    for revision in range(done):
        chain = (await tool.call(revision)).headers[recovery.CHAIN]
    call = await tool.stuck_call(done, path=path)
    new = await tool.restored()
    assert tool.saved.revisions == {NAME: done}
    tool.open.set()
    again = await new.call(done, {recovery.EXPECT_CHAIN: chain}, path)
    assert again.json()["count"] == (await call).json()["count"]


async def test_a_restore_deletes_what_a_sessions_first_call_left_on_disk(tmp_path):
    tool = Tool(tmp_path, "export")
    call = await tool.stuck_call(0)
    new = await tool.restored(leftovers=tool.counts)
    tool.open.set()
    assert (await new.call(0)).json()["count"] == (await call).json()["count"] == 1


@both_modes
async def test_a_call_that_ends_during_a_commit_changes_nothing_in_it(tmp_path, mode):
    tool = Tool(tmp_path, mode)
    await tool.call(0)
    call = await tool.stuck_call(1)
    assert await tool.hold()
    records = tool.server.export(None).records["sessions"]
    before = records.line(NAME)
    tool.open.set()
    await call
    assert records.line(NAME) == before
    assert json.loads(before[1])["revision"] == 1
    assert not (await tool.control("resume", release(tool.fence))).moved
    assert (await tool.save()).revisions == {NAME: 2}


@both_modes
@pytest.mark.parametrize("way", ["restored", "recovered", "recalled"])
async def test_a_session_that_is_a_call_ahead_repeats_its_response(tmp_path, mode, way):
    tool = Tool(tmp_path, mode)
    headers = {recovery.EXPECT_CHAIN: (await tool.call(0)).headers[recovery.CHAIN]}
    first = await tool.call(1)
    new = await tool.restored()
    if way == "recalled":
        new = Tool(tmp_path, mode, 2)
        recall = recovery.Recall(incarnation=2, snapshot=tool.snapshot, files=tool.saved.files)
        await new.control(recovery.RECALL, recall)
    again = await new.call(1, headers if way == "restored" else headers | RECOVERING)
    assert (again.json(), again.headers[wire.REVISION]) == (first.json(), "2")
    other_history = await new.call(1, RECOVERING | {recovery.EXPECT_CHAIN: "other"})
    assert code(other_history) == (409, wire.REVISION_MISMATCH)


async def test_a_slow_codec_exports_a_busy_session_once_for_each_save(tmp_path, monkeypatch):
    tool = Tool(tmp_path, "export")
    monkeypatch.setattr(sessions, "now_s", lambda: tool.exports)  # Each one takes a second.
    for revision in range(5):
        await tool.call(revision)
    for revision, saved_revision in [(5, 1), (6, 6)]:
        call = await tool.stuck_call(revision)
        new = await tool.restored()
        assert tool.saved.revisions == new.counts == {NAME: saved_revision}
        tool.open.set()
        await call
    assert tool.exports == 2


@both_modes
async def test_a_session_continues_from_a_call_that_raised(tmp_path, mode):
    tool = Tool(tmp_path, mode)
    assert (await tool.call(0, path="/raise")).status_code == 500
    new = await tool.restored()
    assert (await new.call(1)).json()["count"] == 2


async def test_shared_state_delays_a_save_but_not_a_pause(tmp_path):
    tool = Tool(tmp_path, "export", isolation="shared")
    call = await tool.stuck_call(0)
    assert not await tool.hold()
    tool.server.gate.weights = WeightsState(fence=tool.fence, version=0, paused=True)
    assert (await tool.control("drain", drain(tool.fence, 0.0))).quiet
    tool.open.set()
    await call


async def test_a_hold_defers_a_call_without_applying_it(tmp_path):
    tool = Tool(tmp_path)
    await tool.hold()
    assert code(await tool.call(0, YES)) == PARKED
    waiting = asyncio.create_task(tool.call(0, WAIT))
    await settle()
    assert not waiting.done()
    await tool.control("resume", release(tool.fence))
    assert code(await waiting) == PARKED
    assert code(await tool.call(0, {recovery.MAY_DEFER: "no"})) == (400, wire.BAD_REQUEST)
    assert tool.calls == 0
    assert (await tool.call(0, YES)).json()["count"] == 1


async def test_a_rebuild_defers_calls_but_not_saves(tmp_path):
    tool = Tool(tmp_path)
    await tool.call(0)
    await tool.call(1)
    new = await tool.restored()
    new.open.clear()
    assert code(await new.call(2, YES)) == PARKED
    waiting = asyncio.create_task(new.call(2, WAIT))
    await until(lambda: new.calls)
    third = await new.restored()
    assert (await third.call(2)).json()["count"] == 3
    assert not waiting.done()
    new.open.set()
    assert code(await waiting) == PARKED
    assert (await new.call(2, YES)).json()["count"] == new.calls == 3


async def test_blocking_handlers_are_rebuilt_side_by_side(tmp_path):
    tool = Tool(tmp_path)
    names = [f"p{number}_g0" for number in range(DEFAULT_THREADS + 2)]
    for name in names:
        await tool.call(0, name=name)
    new = await tool.restored()
    barrier = threading.Barrier(len(names))
    new.work = lambda: to_thread.run_sync(barrier.wait, 20)
    for name in names:
        await new.call(1, REBUILD_HEADERS, name=name)
    for name in names:
        await new.call(1, WAIT, name=name)
    assert (new.calls, barrier.broken) == (len(names), False)
    assert to_thread.current_default_thread_limiter().total_tokens == DEFAULT_THREADS


@pytest.mark.parametrize(("key", "status"), [("right", 200), ("wrong", 409)])
async def test_an_early_rebuild_that_fails_is_retried_with_live_credentials(tmp_path, key, status):
    tool = Tool(tmp_path, forkable=True)
    await tool.call(0, {"x-api-key": "right"})
    new = await tool.restored()
    await new.call(1, REBUILD_HEADERS | {"x-api-key": "other"})
    await until(lambda: new.calls)
    assert code(await new.call(1, WAIT | {"x-api-key": key})) == PARKED
    assert (await new.call(1, YES | {"x-api-key": key})).status_code == status


@pytest.mark.parametrize(("key", "status", "calls"), [("expired", 200, 3), ("other", 409, 2)])
async def test_a_second_try_of_a_rebuild_applies_no_call_twice(tmp_path, key, status, calls):
    tool = Tool(tmp_path)
    await tool.call(0)
    await tool.call(1, {"x-api-key": "right"})
    new = await tool.restored()
    await new.call(2, REBUILD_HEADERS | {"x-api-key": key})
    await until(lambda: new.calls)
    reply = await new.call(2, {"x-api-key": "right"})
    assert (reply.status_code, new.calls) == (status, calls)


@pytest.mark.parametrize("status", [401, 429, 503])
async def test_a_rebuild_that_was_refused_draws_the_same_ids(tmp_path, monkeypatch, status):
    statuses = iter([200, status, 200, 200])

    async def app(self, scope, receive, send):
        self.calls += 1
        await JSONResponse(uuid.uuid4().hex, next(statuses))(scope, receive, send)

    monkeypatch.setattr(Tool, "app", app)
    tool = Tool(tmp_path)
    await tool.call(0)
    new = await tool.restored()
    await new.call(1, REBUILD_HEADERS)
    await until(lambda: new.calls)
    assert ((await new.call(1)).status_code, new.calls) == (200, 3)


@both_modes
async def test_a_rollout_that_starts_over_does_not_wait_for_its_hung_call(tmp_path, mode):
    tool = Tool(tmp_path, mode)
    hung = await tool.stuck_call(0)
    tool.work = settle
    again = await tool.call(0, YES | {wire.RUN: "1.1", wire.LINEAGE: "1"})
    assert again.json()["count"] == 1
    assert code(await hung) == (409, wire.STALE_ATTEMPT)
    assert (await tool.save()).revisions == {NAME: 1}


async def retire(tool):
    await tool.server._retire(wire.Retire(incarnation=1, rollouts=(NAME,)))
    await settle()


@both_modes
async def test_the_hung_call_of_an_ended_rollout_frees_its_session(tmp_path, monkeypatch, mode):
    monkeypatch.setattr(server, "ORPHAN_TIMEOUT_S", 0)
    tool = Tool(tmp_path, mode)
    hung = await tool.stuck_call(0)
    await retire(tool)
    await until(lambda: not tool.server.live_runs())
    assert code(await hung) == (409, wire.STALE_ATTEMPT)


async def test_shared_state_is_saved_once_the_rollout_of_a_hung_call_ends(tmp_path, monkeypatch):
    tool = Tool(tmp_path, "export", isolation="shared")
    await tool.call(0, name="p1_g0")
    hung = await tool.stuck_call(0)
    monkeypatch.setattr(shared_calls, "now_s", lambda: float("inf"))
    await retire(tool)
    assert (await tool.restored()).counts == tool.counts
    tool.open.set()
    assert (await hung).status_code == 200
