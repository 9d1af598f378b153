"""Endless event streams, which MCP clients open alongside their calls."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import Response

from quiesce.models.apis.sse import split_events, text_of
from quiesce.participants.gym.protocol import wire
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import (
    TOKEN,
    GymHarness,
    control,
    drain,
    fence,
    prepare,
    release,
    report,
    send,
    until,
)

LISTENS = {"accept": "application/json, text/event-stream"}


async def listens_and_works(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    """Subscribe to the server's events in a background task, as an MCP client does."""
    heard = asyncio.create_task(http.get("http://tools/events", headers=LISTENS))
    counts = []
    for turn in range(task["turns"]):
        message = {"role": "user", "content": f"turn {turn}"}
        await http.post("http://policy/v1/chat/completions", json={"messages": [message]})
        counts.append((await http.post("http://tools/add", json={"n": 1})).json()["count"])
    return [(await heard).status_code, counts]


async def test_a_loop_that_subscribes_gets_405_continues_and_is_replayed(tmp_path: Path) -> None:
    old = GymHarness(tmp_path, listens_and_works)
    old.upstream.open.clear()
    running = old.start()
    await until(lambda: old.upstream.asked)
    old.upstream.open.set()
    await until(lambda: old.counter.applied)
    snapshot, saved = await old.save(fence(1))
    new = GymHarness(tmp_path, listens_and_works)
    await new.stage(fence(1, 2), snapshot, saved)
    await new.release(fence(1, 2))
    [continuation] = saved["agent"].continuations
    again = await new.run(
        attempt_index=1,
        incarnation=2,
        expect="continuation",
        expect_call=continuation.last_committed_model_call_id,
    )
    assert again.result == [405, [1, 2, 3]]
    assert len(old.counter.applied) + len(new.counter.applied) == 3
    await old.release(fence(1))
    assert (await running).json()["result"] == again.result


async def test_a_drain_does_not_wait_for_a_subscription(tmp_path: Path) -> None:
    asked, never = asyncio.Event(), asyncio.Event()

    async def endless(scope: Any, receive: Any, send: Any) -> None:
        asked.set()
        await never.wait()

    server = ResourceServer("tools", endless, mode="stateless", root=tmp_path, token=TOKEN)
    client, by = control(server), fence(1)
    listener = asyncio.create_task(client.get("/events", headers=LISTENS))
    await asked.wait()
    await send(client, "prepare", prepare(by))
    assert report(await send(client, "drain", drain(by, timeout_s=0.0))).quiet
    await send(client, "resume", release(by))
    never.set()
    await asyncio.gather(listener, return_exceptions=True)


class Asks:
    """An MCP server whose tool sends a request to its client.

    The request goes into the tool's response or, with `beside`, onto the separate event stream.
    """

    def __init__(self, *, beside: bool) -> None:
        self.beside, self.told = beside, asyncio.Queue[Any]()
        self.listener: Any = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        request = Request(scope, receive)
        question = event({"jsonrpc": "2.0", "id": 7, "method": "sampling/createMessage"})
        if request.method == "GET":
            await begin(send)
            self.listener = send
            while (await receive())["type"] != "http.disconnect":
                pass
        elif "error" in (message := await request.json()):
            self.told.put_nowait(message)
            await Response(status_code=202)(scope, receive, send)
        else:
            await begin(send)
            asked = self.listener if self.beside else send
            await asked({"type": "http.response.body", "body": question, "more_body": True})
            result = event({"jsonrpc": "2.0", "id": 1, "result": (await self.told.get())["error"]})
            await send({"type": "http.response.body", "body": result, "more_body": False})


def event(message: Any) -> bytes:
    return f"event: message\r\ndata: {json.dumps(message)}\r\n\r\n".encode()


async def begin(send: Any) -> None:
    headers = [(b"content-type", b"text/event-stream")]
    await send({"type": "http.response.start", "status": 200, "headers": headers})


@pytest.mark.parametrize("beside", [False, True])
async def test_a_request_from_a_tool_to_its_client_gets_method_not_found(
    tmp_path: Path, beside: bool
) -> None:
    """The agent loop never receives the tool's request."""

    server = ResourceServer("tools", Asks(beside=beside), mode="replay", root=tmp_path, token=TOKEN)
    marks = {wire.ROLLOUT: "p7", wire.RUN: "1.0", wire.LINEAGE: "0", wire.REQUEST: "r1"}
    headers = marks | {"mcp-session-id": "s"}
    answer = await control(server).post("/mcp", json={"method": "tools/call"}, headers=headers)
    [said] = [json.loads(text_of(event)) for event in split_events(answer.content)]
    assert (said["id"], said["result"]["code"]) == (1, -32601)
