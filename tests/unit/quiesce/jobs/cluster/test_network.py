"""Servers are called by name, and admit only the current processes of their job."""

import asyncio
import contextlib

import httpx
import pytest
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse

from quiesce.jobs.cluster.network import HEADER, NodeNetwork, ServerAddress
from quiesce.servers.http.listening import serving

TOKEN = "secret"


class TwoNodes:
    """The relay `a` has a client, and `b` has the server tool/0, which echoes request headers."""

    def __init__(self, folder):
        for name in "ab":
            (folder / name).mkdir()
        self.a, self.b = (NodeNetwork(folder / name, name, TOKEN) for name in "ab")
        self.table = {"agent/0": ServerAddress("a", ""), "tool/0": ServerAddress("b", "")}
        self.bodies, self.called, self.may_reply = [], asyncio.Event(), asyncio.Event()
        self.may_reply.set()
        self.client = httpx.AsyncClient(transport=self.a.transport_to("tool/0"), timeout=None)

    def publish(self, *networks, without=None):
        for network in networks:
            network.write_addresses({k: v for k, v in self.table.items() if k != without})

    async def app(self, scope, receive, send):
        request = Request(scope, receive)
        self.called.set()
        with contextlib.suppress(ClientDisconnect):
            self.bodies.append(await request.body())
        await self.may_reply.wait()
        await JSONResponse(dict(request.headers))(scope, receive, send)

    def call(self, content=b"body"):
        return self.client.post("https://tool.example/add", content=content)


@pytest.fixture
async def nodes(tmp_path):
    nodes = TwoNodes(tmp_path)
    nodes.publish(nodes.b)
    async with serving(nodes.b.listener_of("tool/0", nodes.app)[0], 0) as url, nodes.client:
        nodes.table["tool/0"] = ServerAddress("b", url)
        nodes.publish(nodes.a, nodes.b)
        yield nodes
        nodes.may_reply.set()


async def test_an_app_sees_the_callers_host_and_neither_side_sees_the_token(nodes):
    response = await nodes.call()
    assert response.json()["host"] == "tool.example"
    assert TOKEN not in response.text
    assert HEADER not in response.request.headers


@pytest.mark.parametrize("header", [None, "", "wrong a tool/0 host", b"\xff \xff"])
async def test_a_request_without_the_token_is_refused(nodes, header):
    headers = {} if header is None else {HEADER: header}
    async with httpx.AsyncClient(timeout=None, trust_env=False) as stranger:
        response = await stranger.get(nodes.table["tool/0"].url, headers=headers)
    assert (response.status_code, nodes.bodies) == (401, [])


async def test_a_replaced_relay_gets_a_connection_error(nodes):
    await nodes.call()
    nodes.called.clear()
    nodes.publish(nodes.b, without="agent/0")
    with pytest.raises(httpx.ConnectError):
        await nodes.call(b"")
    assert not nodes.called.is_set()


async def test_a_body_that_arrives_after_its_relay_was_replaced_is_dropped(nodes):
    async def slow_body():
        yield b"first"
        await nodes.called.wait()
        nodes.publish(nodes.b, without="agent/0")
        with pytest.raises(httpx.ConnectError):
            await nodes.call(b"")
        yield b"last"

    with contextlib.suppress(httpx.TransportError):
        await nodes.call(slow_body())
    assert nodes.bodies == []


async def test_a_server_that_has_taken_anothers_port_refuses_its_calls(nodes):
    nodes.table["tool/1"] = nodes.table["tool/0"]
    nodes.publish(nodes.a)
    with pytest.raises(httpx.ConnectError):
        await nodes.a.transport_to("tool/1").handle_async_request(httpx.Request("GET", "http://t"))
    assert nodes.bodies == []


async def test_a_call_in_flight_fails_when_its_server_leaves_the_table(nodes):
    nodes.may_reply.clear()
    hanging = asyncio.create_task(nodes.call())
    await nodes.called.wait()
    nodes.publish(nodes.a, without="tool/0")
    with pytest.raises(httpx.ConnectError):
        await nodes.call()
    nodes.may_reply.set()
    with pytest.raises(httpx.RemoteProtocolError):
        await hanging
    nodes.publish(nodes.a)
    assert (await nodes.call()).status_code == 200
