"""Limits on request bodies: a bad body harms only its sender."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any

import httpx
import pytest
from starlette.requests import Request

from quiesce.checks import virtual_time
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import CAPTURE, MAX_DIMENSIONS
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import asgi, limits
from quiesce.servers.http.asgi import read_body
from quiesce.servers.policy.capture import POLICY_VERSION
from quiesce.servers.policy.sink import PATH, _Captured, receiver
from quiesce.util import strict
from quiesce.util.json_values import json_of
from tests.gym_world import TIMED, TOKEN, GymHarness, code, fence, run_request

ODD, OTHER = "p0_g0", "p1_g0"
MODEL = "http://policy/v1/chat/completions"
DEPTHS = pytest.mark.parametrize("depth", [limits.NESTING + 1, 900, 100_000])


def nested(depth: int, inside: str = "1") -> str:
    return "[" * depth + inside + "]" * depth


# -- nesting ---------------------------------------------------------------------------------------


@pytest.mark.tries("JSON that is nested too deeply")
@DEPTHS
async def test_a_task_that_no_snapshot_could_hold_is_refused(
    tmp_path: Any, depth: int, tried: Any
) -> None:
    world = GymHarness(tmp_path)
    request = json.dumps(strict.write(run_request(task={"say": "deep"})))
    refused = await world.clients["agent"].post(
        "/run", content=request.replace('"deep"', nested(depth))
    )
    assert code(refused) == (400, wire.BAD_REQUEST)
    assert "nested" in refused.text
    assert (await world.run(OTHER)).error is None
    _, reports = await world.save(fence(1))
    assert [one.rollout_id for one in reports["agent"].finished] == [OTHER]
    tried()


@pytest.mark.tries("a number that JSON reads and cannot say")
@pytest.mark.parametrize("number", ["1e999", "-1.5e400"])
async def test_a_number_that_overflows_to_infinity_is_refused(
    tmp_path: Any, number: str, tried: Any
) -> None:
    world = GymHarness(tmp_path)
    request = json.dumps(strict.write(run_request(task={"say": 1}))).replace(
        '"say": 1', '"say": %s'
    )
    assert "%s" in request
    refused = await world.clients["agent"].post("/run", content=request % number)
    assert code(refused) == (400, wire.BAD_REQUEST)
    tried()


@pytest.mark.parametrize("value", [nested(limits.NESTING + 1), "1e999"], ids=["deep", "endless"])
def test_message_parsing_refuses_values_that_no_snapshot_could_hold(value: str) -> None:
    """This also covers messages that, unlike a task, have no check of their own."""
    body = '{"key": "k", "row": {"a": %s}}'
    assert asgi.parse_message(_Captured, (body % 1).encode(), "a row").row == {"a": 1}
    with pytest.raises(Refused, match=wire.BAD_REQUEST):
        asgi.parse_message(_Captured, (body % value).encode(), "a row")


def test_json_that_is_nested_too_deeply_is_treated_as_unreadable() -> None:
    """Some Python versions parse deeper nesting than a recursive function can traverse."""
    kept, lost = (nested(depth).encode() for depth in (limits.NESTING, limits.NESTING + 1))
    assert json_of(kept) == json.loads(kept)
    assert json_of(lost) is None


async def asks_the_model(http: httpx.AsyncClient, deep: str) -> None:
    """Send a deeply nested request. Whether to accept it is left to the model server."""
    reply = await http.post(MODEL, content=f'{{"messages": [{{"content": {deep}}}]}}')
    reply.raise_for_status()


async def calls_the_tool(http: httpx.AsyncClient, deep: str) -> None:
    for body in (f'{{"n": {deep}}}', f'{{"method": "initialize", "n": {deep}}}'):
        (await http.post("http://tools/echo/", content=body)).raise_for_status()


@pytest.mark.tries("JSON that is nested too deeply")
@pytest.mark.parametrize("call", [asks_the_model, calls_the_tool])
@DEPTHS
async def test_a_deeply_nested_call_or_reply_keeps_no_rollout_out_of_a_snapshot(
    tmp_path: Any, caplog: Any, call: Callable[..., Any], depth: int, tried: Any
) -> None:
    """The model and the tool both echo their requests."""
    deep, asked = nested(depth), list[bytes]()

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        if task["say"] == "deep":
            await call(http, deep)
        await http.post("http://tools/add", json={"n": 1})
        return (await http.post(MODEL, json={"messages": [{"content": "go on"}]})).status_code

    async def echo(scope: Any, receive: Any, send: Any) -> None:
        body = bytearray()
        while (message := await receive())["more_body"]:
            body += message["body"]
        asked.append(bytes(body + message["body"]))
        headers = [(b"content-type", b"application/json")]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": asked[-1]})

    world = GymHarness(tmp_path, loop, upstream=type("Model", (), {"app": staticmethod(echo)}))
    world.counter.app.mount("/echo", echo)
    replies = await asyncio.gather(world.run(ODD, task={"say": "deep"}), world.run(OTHER))
    assert [(reply.result, reply.error) for reply in replies] == [(200, None)] * 2
    assert any(deep.encode() in body for body in asked)
    await world.ask("resource", "precopy", wire.Precopy(fence=fence(0), **TIMED))
    _, reports = await world.save(fence(1))
    assert {one.rollout_id for one in reports["agent"].finished} == {ODD, OTHER}
    assert set(reports["resource"].revisions) == {ODD, OTHER}
    assert [record for record in caplog.records if record.exc_info] == []
    tried()


@pytest.mark.tries("a header that no number or ASCII text is")
@pytest.mark.parametrize(
    "header",
    [
        (b"x-note", "caf\xe9 \u4f60\u597d".encode()),
        (b"x-note", b"\xff\xfe"),
        (wire.REVISION.encode(), b"9" * 5000),
        (POLICY_VERSION.encode(), b"9" * 5000),
    ],
)
async def test_unusual_response_headers_reach_the_loop_unchanged(
    tmp_path: Any, header: tuple[bytes, bytes], tried: Any
) -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": [header]})
        await send({"type": "http.response.body", "body": b"{}"})

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        replies = [
            await http.post(url, json={}, headers=[header]) for url in (MODEL, "http://tools")
        ]
        return [(*reply.headers.raw[0],) == header for reply in replies]

    world = GymHarness(tmp_path, loop, upstream=type("Model", (), {"app": staticmethod(app)}))
    world.agent._router.transports["tools"] = httpx.ASGITransport(app)
    reply = await world.run(OTHER)
    assert (reply.result, reply.error) == ([True, True], None)
    tried()


# -- size and time ---------------------------------------------------------------------------------


@pytest.mark.parametrize(("letters", "aside"), [(10, False), (100_000, True)])
async def test_only_a_long_task_is_parsed_off_the_event_loop(
    tmp_path: Any, monkeypatch: pytest.MonkeyPatch, letters: int, aside: bool
) -> None:
    threads, real = list[bool](), asgi.parse_message

    def message_of(*of: Any) -> Any:
        threads.append(threading.current_thread() is not threading.main_thread())
        return real(*of)

    monkeypatch.setattr(asgi, "parse_message", message_of)
    assert (await GymHarness(tmp_path).run(task={"turns": 0, "say": "x" * letters})).result == []
    assert threads == [aside]


def test_a_long_body_may_arrive_slowly_but_must_not_stall() -> None:
    """A body sent between two sites, for example, must keep arriving but need not be fast."""
    second = b"x" * (2 * limits.BODY_BYTES_PER_S)

    async def pieces(count: int, then_s: float) -> AsyncIterator[bytes]:
        for _ in range(count):
            await asyncio.sleep(1.5)
            yield second
        await asyncio.sleep(then_s)

    async def main() -> None:
        for then_s, arrives in ((0.0, True), (400.0, False)):
            request = _streamed(pieces(200, then_s))  # The pieces take five minutes.
            if arrives:
                assert len(await read_body(request, limits.CALL_BYTES)) == 200 * len(second)
            else:
                with pytest.raises(Refused, match="did not arrive in time"):
                    await read_body(request, limits.CALL_BYTES)

    virtual_time.run(main())


def _streamed(pieces: AsyncIterator[bytes]) -> Request:
    async def receive() -> dict[str, Any]:
        piece = await anext(pieces, b"")
        return {"type": "http.request", "body": piece, "more_body": bool(piece)}

    return Request({"type": "http"}, receive)


# -- token-capture rows ----------------------------------------------------------------------------


async def put(plane: MemoryDataPlane, content: Any, kind: str = "application/json") -> Any:
    headers = {"authorization": f"Bearer {TOKEN}", "content-type": kind}
    transport = httpx.ASGITransport(receiver(plane, TOKEN))
    async with httpx.AsyncClient(transport=transport, base_url="http://trainer") as http:
        return await http.post(PATH, content=content, headers=headers)


@pytest.mark.tries("a token-capture row that is none")
@pytest.mark.parametrize(
    "row",
    [
        "null", "[]", "{}", '{"x": null}', '{"x": NaN}', '{"x": [1e999]}', '{"x": 1, "x": 2}',
        '{"x": {"y": 1}}',
        '{"x": "\xff"}', f'{{"x": {nested(MAX_DIMENSIONS + 1)}}}', f'{{"x": {nested(100_000)}}}',
    ],
)  # fmt: skip
async def test_a_malformed_token_capture_row_is_refused_as_a_bad_request(
    row: str, tried: Any
) -> None:
    plane = MemoryDataPlane()
    for body in (f'{{"key": "p0_g0/call-1", "row": {row}}}', f'{{"row": {row}}}', row):
        answer = await put(plane, body.encode("latin-1"))
        assert code(answer) == (400, wire.BAD_REQUEST)
        tried()
    assert await plane.keys(CAPTURE) == {}


@pytest.mark.tries("a token-capture row that is none")
async def test_a_row_must_be_json_and_within_the_size_limit(
    monkeypatch: pytest.MonkeyPatch, tried: Any
) -> None:
    monkeypatch.setattr(limits, "ROW_BYTES", 1000)
    plane, good = MemoryDataPlane(), '{"key": "p0_g0/call-1", "row": {"x": [1]}}'
    assert code(await put(plane, good, "text/plain")) == (415, wire.NOT_JSON)
    assert code(await put(plane, good.replace("1]", "1" + " " * 1000 + "]"))) == (
        413,
        wire.TOO_LARGE,
    )
    assert await plane.keys(CAPTURE) == {}
    assert (await put(plane, good)).status_code == 200
    assert list(await plane.keys(CAPTURE)) == ["p0_g0/call-1"]
    tried()


def test_the_row_of_a_million_tokens_fits() -> None:
    """The estimate includes the prompt, and uses the longest realistic numbers."""
    tokens = 10_000
    row = {name: [199_999] * tokens for name in ("prompt_token_ids", "token_ids")}
    text = json.dumps(row | {"logprobs": [-0.12345678901234567] * tokens})
    assert len(text) * 1_000_000 // tokens < limits.ROW_BYTES / 2
