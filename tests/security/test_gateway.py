"""What a program can do through its gateway."""

import asyncio
import json

import httpx
import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.sandboxes.program import gateway
from tests.program_world import TOKEN, DictSandbox, ProgramServerHarness, until

ASKED = {"messages": [{"role": "user", "content": "beside"}]}
CLOSED = (
    ("POST", "/run"),
    ("GET", wire.CAPABILITIES),
    ("POST", f"{wire.CHECKPOINT}/prepare"),
    ("POST", f"{wire.PREFIX}/chat/completions"),
    ("POST", "/update_weights_from_disk"),
    ("POST", "/sleep"),
    ("POST", "/sleep%3F/chat/completions"),
    ("POST", "/sleep%23/chat/completions"),
    ("POST", "/sleep;/chat/completions"),
    ("GET", "/v1/models/%2e%2e/%2e%2e/metrics"),
    ("GET", "/v1/models/%252e%252e/metrics"),
    ("GET", "/v1/responses/resp_of_another_rollout"),
    ("DELETE", "/v1/models/policy"),
    ("POST", "/commands/xyz/00"),
)


@pytest.fixture
async def world(tmp_path):
    """Yield a harness with one program, which is waiting in its first model call."""
    async with ProgramServerHarness(tmp_path / "root", DictSandbox()) as world:
        await world.stop_at(1)
        yield world


async def test_only_model_calls_pass(world):
    http, token = world.sandbox.boxes[0].http, {"authorization": f"Bearer {TOKEN}"}
    for method, path in CLOSED:
        answer = await http.request(method, path, json=ASKED, headers=token)
        assert (path, answer.status_code) == (path, 404)
    assert len(world.model.asked) == 1
    world.model.instead = {1: {"input_tokens": 7}}
    assert (await http.get("/v1/models")).json()["object"] == "list"
    counted = await http.post("/v1/messages/count_tokens?beta=true", json=ASKED)
    assert counted.json() == {"input_tokens": 7}
    assert len(world.live().journal.record().entries) == 1


async def test_a_program_cannot_impersonate_another_rollout(world):
    forged = {wire.ROLLOUT: "p9_g9", wire.RUN: "9.0", wire.LINEAGE: "0", wire.CALL: "call-7"}
    http = world.sandbox.boxes[0].http
    for path in ("/v1/chat/completions", "/v1/messages/count_tokens"):
        answer = await http.post(path, json=ASKED, headers=forged | {wire.AFTER: "call-6"})
        assert wire.ROW not in answer.headers
    assert list(world.policy._ledgers.entries) == ["p0_g0"]
    assert world.live().journal.rows() == ("p0_g0/call-2",)


async def test_only_the_key_of_a_running_program_opens_the_gateway(world):
    url = world.sandbox.boxes[0].launch.door
    base, _, key = url.rpartition("/")

    async def status(to):
        async with httpx.AsyncClient(verify=False) as http:
            return (await http.post(f"{to}/v1/chat/completions", json=ASKED)).status_code

    others = (base, f"{base}/p0_g0", f"{base}/{key[:-1]}", f"{base}/{key.upper()}x")
    assert [await status(other) for other in (*others, url)] == [401, 401, 401, 401, 200]
    world.model.hold(1).set()
    await world.runs[0]
    assert await status(url) == 401


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"\xff",
        b"[" * 100_000,
        b'{"messages": [' + b"[" * 600 + b"]" * 600 + b"]}",
        b'{"messages": [{"role": "user", "content": "\\ud800", "n": NaN}], "system": NaN}',
        json.dumps({"messages": [{"content": "x"}, {"role": "assistant", "tool_calls": 7}]}),
        json.dumps({"messages": [{"content": "x"}], "tools": [3, {"function": []}]}),
        json.dumps({"messages": [{"content": [{"id": {}}], "role": "assistant"}]}),
        json.dumps({"messages": [{"content": "x"}], "previous_response_id": [[]]}),
        b'{"messages": [{"content": ' + b'[{"content":' * 240 + b"1" + b"}]" * 240 + b"}]}",
    ],
    ids=range(11),
)
async def test_a_malformed_request_prevents_neither_a_save_nor_a_restore(world, tmp_path, body):
    answer = await world.sandbox.boxes[0].http.post("/v1/chat/completions", content=body)
    assert answer.status_code in (200, 400)
    await world.save()
    await world.engine.restore()


async def test_a_programs_concurrent_requests_are_limited(world, monkeypatch):
    monkeypatch.setattr(gateway, "MAX_REQUESTS", 2)
    box = world.sandbox.boxes[0]
    second = asyncio.create_task(box.ask([{"role": "user", "content": "fix it"}]))
    await until(lambda: len(world.model.asked) == 2)
    assert (await box.http.get("/v1/models")).json()["error"]["code"] == wire.BUSY
    world.model.hold(1).set()
    await asyncio.gather(second, return_exceptions=True)
