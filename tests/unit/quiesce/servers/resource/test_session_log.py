"""What a tool has written to its job's log by the time that it responds (F14)."""

import asyncio
import json

import httpx
import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

from quiesce.participants.data_plane.log_lines import parse_line
from quiesce.participants.data_plane.log_sink import LogSink
from quiesce.participants.gym.protocol import recovery, wire
from quiesce.servers.resource import session_log, sessions
from quiesce.servers.resource.server import ResourceServerCore, ResourceSettings


class Draws:
    """A logged tool whose responses do not show what it has drawn."""

    def __init__(self, root, next_draw=0, reads=(), **options):
        self.drawn = {}
        self.next_draw = next_draw
        self.lines = []
        routes = [Route("/draw", self._draw, methods=["POST"]), Route("/stream", self._stream)]
        settings = ResourceSettings(
            name="tool",
            app=Starlette(routes=routes),
            root=root,
            token=None,
            reads=reads,
            log=LogSink(self._write),
            **(options or {"codec": self}),
        )
        self.server = ResourceServerCore(settings)
        transport = httpx.ASGITransport(self.server.app)
        self.http = httpx.AsyncClient(transport=transport, base_url="http://localhost")

    async def _write(self, lines):
        await asyncio.sleep(0.001)
        self.lines += [json.loads(parse_line(line.partition(b" ")[2]).row) for line in lines]

    async def _draw(self, _):
        self.drawn.setdefault("r", []).append(self.next_draw)
        self.next_draw += 1
        return JSONResponse("ok")

    async def _stream(self, request):
        async def pieces():
            yield (await self._draw(request)).body

        return StreamingResponse(pieces())

    def export_session(self, rollout_id):
        return self.drawn[rollout_id]

    def import_session(self, rollout_id, state):
        self.drawn[rollout_id] = state

    def drop_session(self, rollout_id):
        self.drawn.pop(rollout_id, None)

    async def call(self, run, revision):
        headers = {
            wire.ROLLOUT: "r",
            wire.RUN: f"1.{run}",
            wire.LINEAGE: "0",
            wire.REQUEST: f"call-{revision}",
            wire.EXPECT_REVISION: str(revision),
            **({recovery.RECOVERING: "yes"} if run else {}),
        }
        return await self.http.post("/draw", headers=headers)

    async def recall(self, line):
        await self.server._cache_logged(recovery.Logged(json.dumps(line)))
        await self.server._recovery_cache._recall(recovery.Recall(incarnation=1))

    async def logged(self, calls):
        for revision in range(calls):
            assert (await self.call(0, revision)).is_success
        await self.server._log.write_all()
        return self.lines[-1]


async def test_a_later_run_voids_an_abandoned_copy_although_its_codec_lags(tmp_path, monkeypatch):
    abandoned = await Draws(tmp_path).logged(calls=2)
    monkeypatch.setattr(sessions, "EXPORT_BURST_S", 0)
    monkeypatch.setattr(sessions, "EXPORT_SHARE", 1e-12)
    tool = Draws(tmp_path, next_draw=10)
    await tool.recall(abandoned)
    assert (await tool.call(1, 0)).is_success
    assert tool.lines[-1]["attempt_index"] == 1
    assert (await tool.call(1, 1)).is_success  # The cached copy has a response to this call too.
    assert tool.drawn == {"r": [10, 11]}


async def test_a_copy_that_answers_a_call_becomes_the_session(tmp_path):
    line = await Draws(tmp_path).logged(calls=2)
    tool = Draws(tmp_path)
    await tool.recall(line)
    assert (await tool.call(1, 1)).is_success
    assert tool.server._part.record("r")["state"] == [0, 1]


async def test_a_call_without_a_rollout_returns_once_its_change_is_logged(tmp_path):
    tool = Draws(tmp_path)
    await tool.logged(calls=1)
    await tool.http.post("/draw")
    assert tool.lines[-1]["state"] == [0, 1]
    assert None not in tool.lines
    await tool.http.get("/stream")
    assert None in tool.lines  # This line says that the session may lack a change.


@pytest.mark.parametrize("advice", ["Pass that header on", "list the path in `reads`"])
async def test_the_advice_on_such_a_call_works(tmp_path, monkeypatch, caplog, advice):
    tool = Draws(tmp_path, reads=["/draw"] if "reads" in advice else [])
    monkeypatch.setattr(tool.server._part, "export_all", asyncio.Event().wait)
    assert (await (tool.http.post("/draw") if "reads" in advice else tool.call(0, 0))).is_success
    assert None not in tool.lines
    assert caplog.messages == []


async def test_such_a_call_does_not_wait_for_a_codec_that_hangs(tmp_path, monkeypatch, caplog):
    tool = Draws(tmp_path)
    await tool.logged(calls=1)
    monkeypatch.setattr(session_log, "EXPORT_ALL_S", 0.01)
    monkeypatch.setattr(tool.server._part, "export_all", asyncio.Event().wait)
    monkeypatch.setattr(tool.server._part, "until_next_export_s", lambda: 600)
    assert (await tool.http.post("/draw")).is_success
    assert tool.lines[-1] is None
    assert wire.ROLLOUT in caplog.text
