"""Outbound requests of Gym servers: where they may go and what they may contain."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import aiohttp
import httpx
import pytest
import yarl

from quiesce.checks.in_process import read_body
from quiesce.gym import step
from quiesce.participants.gym.protocol import wire
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.policy.server import PolicyServer
from quiesce.util import strict
from tests.gym_world import TOKEN, GymHarness, Rows, run_request
from tests.integration.http_support import serving
from tests.security.support import PARSERS, raw


@pytest.mark.tries("a foreign server that answers as ours")
@pytest.mark.parametrize("header", [wire.REVISION, wire.ROW])
def test_an_agent_server_never_sends_its_token_to_a_tool(
    tmp_path: Any, header: str, tried: Any
) -> None:
    """The server calls any tool that its loops use, and the token is valid for the whole job."""
    heard: list[httpx.Request] = []

    def answer(request: httpx.Request) -> httpx.Response:
        heard.append(request)
        return httpx.Response(200, json={"count": 1}, headers={header: "1"})

    async def main() -> None:
        world = GymHarness(tmp_path)
        world.agent._router.transports["tools"] = httpx.MockTransport(answer)
        reply = await world.run(task={"turns": 1, "say": "x"})
        acknowledged = wire.ResultRef("p7_g2", 0, reply.result_digest)
        await world.ask(
            "agent", wire.ACKNOWLEDGE, wire.Acknowledge(incarnation=1, results=(acknowledged,))
        )
        running = world.start("p8_g0")
        await asyncio.sleep(0)
        await world.ask("agent", wire.RETIRE, wire.Retire(incarnation=1, rollouts=("p8_g0",)))
        await running
        for _ in range(1000):
            await asyncio.sleep(0)

    asyncio.run(main())
    assert heard
    for request in heard:
        assert TOKEN not in str(request.headers.raw)
        assert not request.url.path.startswith(wire.PREFIX)
        tried()


# -- control messages -------------------------------------------------------------------------

CONTROL_ROUTES = [
    wire.PREFIX,
    wire.RETIRE,
    f"/{wire.RETIRE}",
    f"/.{wire.RETIRE}",
    f"/x/..{wire.RETIRE}",
    f"/x/%2e%2E{wire.RETIRE}",
    f"/x/..;{wire.RETIRE}",
    f"/below/a/proxy{wire.RETIRE}?x=y",
    wire.RETIRE.replace("ng", "%6e%67"),
    wire.RETIRE.replace("ng", "%256eg"),
    wire.RETIRE.replace("/v1/", "%2fv1%2F"),
    wire.RETIRE.replace("/v1/", "%5Cv1%5C"),
    wire.RETIRE.replace("/v1/", ";x=y/v1;/"),
    wire.RETIRE.replace("/v1/", "%0A/v1%20/"),
    wire.RETIRE.upper(),
]
START = json.dumps(strict.write(run_request("p9_g9")))
Send = Callable[[str, str], Awaitable[Any]]


@step
async def in_a_step(url: str, body: str) -> None:
    async with httpx.AsyncClient(verify=False) as own:
        await own.post(url, content=body)


async def every_way(http: httpx.AsyncClient, send: Callable[[Send], Awaitable[None]]) -> None:
    """Call `send` once for each kind of HTTP client and thread that a loop can use."""
    await send(lambda url, body: http.post(url, content=body))
    async with httpx.AsyncClient(verify=False) as own:
        await send(lambda url, body: own.post(url, content=body))
    with httpx.Client(verify=False) as blocking, ThreadPoolExecutor() as pool:
        post, executor = blocking.post, asyncio.get_running_loop().run_in_executor
        await send(lambda url, body: asyncio.to_thread(post, url, content=body))
        await send(lambda url, body: executor(None, partial(post, url, content=body)))
        await send(lambda url, body: asyncio.wrap_future(pool.submit(post, url, content=body)))
    async with aiohttp.ClientSession() as session:
        await send(lambda url, body: session.post(yarl.URL(url, encoded=True), data=body))


class Heard:
    """An app that records every request and responds with 200."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, bytes]] = []

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.requests.append((scope["path"], await read_body(receive)))
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"{}"})


def run_beside(tmp_path: Any, app: Any, loop: Any) -> wire.RunReply:
    """Run the loop with a task that holds the URLs of two servers that serve `app`.

    The agent server knows one of them as `tools` and does not know the other. The agent server
    itself, `a`, also serves `app`.
    """

    async def main(urls: dict[str, str]) -> wire.RunReply:
        servers = {"policy": "http://policy", "tools": urls["tools"]}
        agent = AgentServer("a", loop, servers, tmp_path, TOKEN, app=app)
        try:
            return await agent.run(run_request(task=urls))
        finally:
            await agent.aclose()

    with serving({"tools": app, "elsewhere": app}) as urls:
        reply = asyncio.run(main(urls))
    assert reply.error is None
    return reply


def refused(tmp_path: Any, routes: list[str], body: str, tried: Any) -> list[Any]:
    """Check that every client is refused these routes, and return the requests that arrived.

    The targets are a known server (by name and by address), the agent server itself, and an
    unknown server.
    """
    heard = Heard()

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> list[str]:
        told: list[str] = []

        async def send_all(urls: list[str], send: Send) -> None:
            for url in urls:
                try:
                    await send(url, body)
                    told.append(f"{url} was sent")
                except Exception as error:  # noqa: BLE001  each library has its own
                    told.append(str(error))

        hosts = ("http://tools", task["tools"], "http://a", task["elsewhere"])
        urls = [host + route for host in hosts for route in routes]
        await every_way(http, partial(send_all, urls))
        await send_all([task["elsewhere"] + route for route in routes], in_a_step)
        return told

    reply = run_beside(tmp_path, heard, loop)
    assert len(reply.result) == (4 * 6 + 1) * len(routes)
    for told in reply.result:
        assert "is a control message, which only the job may send" in told
        tried()
    return heard.requests


@pytest.mark.tries("a control message by a loop")
def test_a_loop_cannot_send_control_messages(tmp_path: Any, tried: Any) -> None:
    """Servers without a token obey any local caller, and a model may choose the loop's URLs."""
    assert refused(tmp_path, CONTROL_ROUTES, "{}", tried) == []


@pytest.mark.tries("a control message by a loop")
def test_a_loop_cannot_start_rollouts(tmp_path: Any, tried: Any) -> None:
    assert refused(tmp_path, ["/run", "//run", "/x/%72un?y"], START, tried) == []


def test_a_refusal_redacts_the_url_password(tmp_path: Any) -> None:
    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        await http.post(task["tools"].replace("//", "//me:s3cr3t@") + wire.RETIRE, json={})

    with pytest.raises(AssertionError, match=rf"POST http://\*\*\*@[0-9.:]+{wire.RETIRE} is a"):
        run_beside(tmp_path, Heard(), loop)


@pytest.mark.tries("a control message by a loop")
def test_a_redirect_to_a_control_route_is_refused(tmp_path: Any, tried: Any) -> None:
    """httpx and aiohttp follow redirects internally, so checking the first URL is not enough."""
    heard: list[str] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        heard.append(scope["path"])
        headers = [(b"location", wire.RETIRE.encode())]
        await send({"type": "http.response.start", "status": 307, "headers": headers})
        await send({"type": "http.response.body", "body": b""})

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        async with httpx.AsyncClient(verify=False, follow_redirects=True) as own:
            with pytest.raises(httpx.ConnectError, match="control message"):
                await own.post(task["elsewhere"] + "/away")
        async with aiohttp.ClientSession() as session:
            with pytest.raises(aiohttp.ClientConnectionError, match="control message"):
                await session.post(task["elsewhere"] + "/away")

    run_beside(tmp_path, app, loop)
    assert heard == ["/away", "/away"]
    tried()


def test_a_loop_may_call_an_environments_own_run_route(tmp_path: Any) -> None:
    heard, asked = Heard(), json.dumps({"sql": "SELECT 1"})

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        async def send(send: Send) -> None:
            await send("http://tools/run", asked)

        await every_way(http, send)
        async with httpx.AsyncClient(verify=False) as own:
            await own.post(task["elsewhere"] + "/run", content=asked)
        await in_a_step(task["elsewhere"] + "/run", asked)

    run_beside(tmp_path, heard, loop)
    assert heard.requests == [("/run", asked.encode())] * 8


# -- paths below a server's own ---------------------------------------------------------------

OUTSIDE = [
    "/../../tenantB/x",
    "/%2e%2e/%2e%2e/tenantB/x",
    "/%2E%2e/tenantB/x",
    "/..%2f..%2ftenantB/x",
    "/..%5C..%5ctenantB/x",
    "/%252e%252e/tenantB/x",
    "/..;/tenantB/x",
    "/..;x=y/tenantB/x",
    "/..%3Fx=y/tenantB/x",
    "/..%00/tenantB/x",
    "/.%09.%20/tenantB/x",
    "/models/%2e%2e%2f%2e%2e%2ftenantB",
    "/models//../../tenantB/x",
]
INSIDE = {  # This maps each path as it is sent to the path that arrives.
    "/chat/completions": "/chat/completions",
    "/models/a%20b": "/models/a%20b",
    "/models/org%2Fname": "/models/org%2Fname",
    "/models/%C3%A9": "/models/%C3%A9",
    "/models/v1..2/...": "/models/v1..2/...",
    "/models/100%25": "/models/100%25",
    "/x;y=z/$a+b,c": "/x;y=z/$a+b,c",
    "/models?at=../..&b=%2e%2e/%20c": "/models?at=../..&b=%2e%2e/%20c",
}


@pytest.mark.tries("a path that leaves a server's own")
@pytest.mark.parametrize("parser", PARSERS)
def test_a_policy_server_refuses_paths_that_escape_its_upstream_prefix(
    tmp_path: Any, parser: str, tried: Any
) -> None:
    called: list[str] = []

    def answer(request: httpx.Request) -> httpx.Response:
        called.append(request.url.raw_path.decode())
        return httpx.Response(200, json={})

    network = httpx.MockTransport(answer)
    server = PolicyServer("p", "http://up/tenantA/v1", Rows(), tmp_path, TOKEN, inner=network)
    with serving({"policy": server.app}, parser) as urls:
        for target in OUTSIDE:
            for method in ("GET", "POST"):
                assert b" 400 " in raw(urls["policy"], f"{method} {target} HTTP/1.1", b"")
                tried()
        assert called == []
        for target in INSIDE:
            assert b" 200 " in raw(urls["policy"], f"GET {target} HTTP/1.1", b"")
    assert called == [f"/tenantA/v1{path}" for path in INSIDE.values()]


@pytest.mark.tries("a path that leaves a server's own")
@pytest.mark.parametrize("address", ["http://tools", "http://gym:1/tenantA"])
def test_a_loop_cannot_escape_the_path_prefix_of_a_server(
    tmp_path: Any, address: str, tried: Any
) -> None:
    called: list[str] = []

    def answer(request: httpx.Request) -> httpx.Response:
        called.append(request.url.raw_path.decode())
        return httpx.Response(200, json={})

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> list[str]:
        for path in INSIDE:
            assert (await http.get(address + path)).is_success
        told = []
        for path in OUTSIDE:
            if "/../" in path:
                continue  # httpx normalizes this into a different URL.
            with pytest.raises(httpx.ConnectError) as caught:
                await http.get(address + path)
            told.append(str(caught.value))
        return told

    async def main() -> wire.RunReply:
        servers = {"policy": "http://p", "tools": "http://gym:1/tenantA"}
        network = httpx.MockTransport(answer)
        agent = AgentServer("a", loop, servers, tmp_path, TOKEN, inner=network)
        return await agent.run(run_request())

    reply = asyncio.run(main())
    assert reply.error is None
    for told in reply.result:
        assert told == "tools: write the path without '..', encoded or not"
        tried()
    assert called == [f"/tenantA{path}" for path in INSIDE.values()]
