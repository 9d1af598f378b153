"""Any HTTP client's calls are recorded, and the client sees what it would without quiesce."""

import asyncio
import contextlib
import http.client
import select
import socket
import ssl
import urllib.error

import httpx
import pytest
import trustme
import urllib3

from tests.unit.quiesce.replay.calling import CHAT, echo_server, play, post

AUTHORITY = trustme.CA()
HEAD = f"POST {CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: 2\r\n\r\n".encode()


def trusting():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    AUTHORITY.configure_trust(context)
    return context


@pytest.fixture(params=["http", "https"])
def server(request):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    AUTHORITY.issue_cert("127.0.0.1").configure_cert(context)
    with echo_server(context if request.param == "https" else None) as server:
        yield server


def large_body(url):
    return post(url, "é" * 200_000, context=trusting())


def error_status(url):
    with pytest.raises(urllib.error.HTTPError) as raised:
        post(url, "bad", context=trusting())
    with raised.value as error:
        return [error.code, error.reason, error.read().decode()]


def chunks_and_stream(url):
    with urllib3.PoolManager(ssl_context=trusting()) as pool:
        body = iter([b"data: 1\n\n", b"data: [DONE]\n\n"])
        response = pool.request("POST", url + CHAT, body=body, preload_content=False)
        return [response.headers["content-type"], *map(bytes.decode, response)]


def one_connection(url):
    scheme, address = url.split("://")
    secure = http.client.HTTPSConnection(address, context=trusting())
    replies = []
    with contextlib.closing(
        secure if scheme == "https" else http.client.HTTPConnection(address)
    ) as link:
        for text in "ab":
            link.request("POST", CHAT, text, {"expect": "100-continue"})
            replies.append(link.getresponse().read().decode())
    return replies


def polling_socket(url):
    link = socket.create_connection(("127.0.0.1", httpx.URL(url).port))
    if url.startswith("https"):
        link = trusting().wrap_socket(link, server_hostname="127.0.0.1")
        assert link.getpeercert()
    with link:
        link.sendall(HEAD)
        link.send(memoryview(b"hi"))
        select.select([link], [], [])
        return b"".join(iter(lambda: link.recv(7), b""))[-6:].decode()


async def streams(url):
    tls = trusting() if url.startswith("https") else None
    reader, writer = await asyncio.open_connection("127.0.0.1", httpx.URL(url).port, ssl=tls)
    writer.write(HEAD)
    await writer.drain()
    writer.write(b"hi")
    reply = await reader.read()
    writer.close()
    await writer.wait_closed()
    return reply[-6:].decode()


def streams_in_a_thread(url):
    return asyncio.run(streams(url))


CLIENTS = [
    large_body,
    error_status,
    chunks_and_stream,
    one_connection,
    polling_socket,
    streams,
    streams_in_a_thread,
]


@pytest.mark.parametrize("client", CLIENTS)
async def test_a_client_gets_the_same_as_without_quiesce(tmp_path, server, client):
    plain = await (
        streams(server.url) if client is streams else asyncio.to_thread(client, server.url)
    )
    expected = [("a", body) for _, body in server.calls]
    server.calls.clear()
    (reply,) = await play(lambda _: client(server.url), server.url, tmp_path)
    assert (reply.result, reply.error) == (plain, None)
    assert server.calls == expected
    assert not reply.has_effects


@pytest.mark.parametrize("client", [polling_socket, streams])
async def test_a_path_outside_the_servers_base_reaches_its_host(tmp_path, server, client):
    (reply,) = await play(lambda _: client(server.url), f"{server.url}/base", tmp_path)
    assert reply.result == "\r\n\r\nhi"


async def test_a_read_timeout_raises_the_clients_own_error(tmp_path, server):
    def agent(_):
        with urllib3.PoolManager(ssl_context=trusting(), retries=False) as pool:
            pool.request("POST", server.url + CHAT, body="hang", timeout=urllib3.Timeout(read=0.05))

    with pytest.raises(urllib3.exceptions.ReadTimeoutError) as plain:
        await asyncio.to_thread(agent, None)
    (reply,) = await play(agent, server.url, tmp_path)
    assert reply.error.endswith(f"ReadTimeoutError: {plain.value}")


async def test_a_pooled_connection_serves_whichever_rollout_writes_to_it(tmp_path, server):
    def agent(task):
        return pool.request("POST", server.url + CHAT, body=task["name"]).data.decode()

    with urllib3.PoolManager(ssl_context=trusting(), block=True, retries=False) as pool:
        agent({"name": "before"})
        replies = await play(agent, server.url, tmp_path, "abc")
        agent({"name": "after"})
    assert [reply.result for reply in replies] == list("abc")
    assert set(server.calls) == {
        (None, "before"),
        ("a", "a"),
        ("b", "b"),
        ("c", "c"),
        (None, "after"),
    }


async def test_a_model_on_another_host_is_called_over_the_clients_connection(tmp_path, server):
    (reply,) = await play(lambda _: one_connection(server.url), "http://policy", tmp_path)
    assert reply.result == ["a", "b"]
    assert server.calls == [(None, "a"), (None, "b")]
    assert not reply.has_effects


async def test_a_connection_without_a_request_is_noticed(tmp_path, server):
    address = server.server_address
    agent = lambda _: socket.create_connection(address).close()  # noqa: E731
    (reply,) = await play(agent, "http://policy", tmp_path)
    assert reply.has_effects
