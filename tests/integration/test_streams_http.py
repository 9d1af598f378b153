"""Streams over real sockets: chunks arrive one by one, and a broken stream is not complete."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
from starlette.requests import Request
from starlette.responses import Response

from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.util import strict
from tests.gym_world import TOKEN, Rows, run_request, until
from tests.integration.http_support import Ports, served
from tests.streaming import BODY, DONE, MARKS, Model, chunk, stripped, words_of

NAMES = ("agent", "policy", "upstream")
KEY = "the key of /run"
BOUND_S = 60.0  # The timeout for a test that hangs.


async def listen(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    said: list[str] = []
    for _ in range(task["turns"]):
        body = BODY | {"said": said}
        url = "http://policy/v1/chat/completions"
        async with http.stream("POST", url, json=body) as answer:
            said += [word async for word in words_of(answer)]
    return said


def play(root: Path, main: Any) -> None:
    async def all_of_it() -> None:
        model, rows, ports = Model(), Rows(), Ports(dict.fromkeys(NAMES))
        urls, network = ports.urls, httpx.AsyncHTTPTransport()
        policy = PolicyServer("p0", urls["upstream"], rows, root, TOKEN, inner=network)
        agent = AgentServer(
            "a0", listen, {"policy": urls["policy"]}, root, TOKEN, run_token=KEY, inner=network
        )
        apps = {"agent": agent.app, "policy": policy.app, "upstream": model.app}
        http = httpx.AsyncClient(timeout=None)
        async with asyncio.timeout(BOUND_S), served(apps, ports), network, http:
            await main(http, urls, model, rows)

    asyncio.run(all_of_it())


def test_a_broken_model_stream_is_retried_and_its_output_is_discarded(tmp_path):
    async def main(http: Any, urls: Any, model: Any, rows: Any) -> None:
        model.will_say("a", "b")
        model.will_say("c", end=["break"])
        model.will_say("d")
        answer = await http.post(
            f"{urls['agent']}/run",
            json=strict.write(run_request(task={"turns": 2})),
            headers={"authorization": f"Bearer {KEY}"},
        )
        reply = strict.read(wire.RunReply, answer.json(), "/run")
        assert (reply.result, reply.error) == (["a", "b", "d"], None)
        assert sorted(rows.rows) == sorted(reply.rows) == ["p7_g2/call-1", "p7_g2/call-2"]
        assert len(model.asked) == 3

    play(tmp_path, main)


def test_chunks_arrive_before_the_stream_ends(tmp_path):
    async def main(http: Any, urls: Any, model: Any, rows: Any) -> None:
        asking = http.stream(
            "POST", f"{urls['policy']}/v1/chat/completions", json=BODY, headers=MARKS
        )
        model.script.append([chunk("a", 1)])
        pieces = (await asking.__aenter__()).aiter_bytes()
        assert await anext(pieces) == stripped("a")
        assert rows.rows == {}
        model.say(DONE, None)
        assert b"".join([piece async for piece in pieces]) == DONE
        await until(lambda: set(rows.rows) == {"p7_g2/call-1"})
        await asking.__aexit__(None, None, None)

    play(tmp_path, main)


def test_chunked_requests_are_forwarded_intact(tmp_path):
    """Clients use chunked encoding for a body that they are still producing.

    Servers reject a request that has both Content-Length and Transfer-Encoding.
    """

    async def upload() -> AsyncIterator[bytes]:
        yield b'{"messages"'
        yield b": []}"

    async def echo(scope: Any, receive: Any, send: Any) -> None:
        await Response(await Request(scope, receive).body())(scope, receive, send)

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> list[str]:
        addresses = ["http://policy/v1/chat/completions", "http://tools/files"]
        return [(await http.post(address, content=upload())).text for address in addresses]

    async def main() -> None:
        ports, network = Ports(dict.fromkeys(("policy", "tools"))), httpx.AsyncHTTPTransport()
        policy = PolicyServer(
            "p0", ports.urls["tools"], Rows(), tmp_path, TOKEN, tokens="given", inner=network
        )
        agent = AgentServer("a0", loop, ports.urls, tmp_path, TOKEN, inner=network)
        apps, http = {"policy": policy.app, "tools": echo}, httpx.AsyncClient()
        async with asyncio.timeout(BOUND_S), served(apps, ports), network, http:
            sent = await http.post(f"{ports.urls['policy']}/files", content=upload())
            assert sent.text == '{"messages": []}'
            reply = await agent.run(run_request())
        assert (reply.result, reply.error) == (['{"messages": []}'] * 2, None)

    asyncio.run(main())
