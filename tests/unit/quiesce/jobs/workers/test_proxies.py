"""The way to a hosted API through a proxy."""

import asyncio
import ssl

import httpx
import pytest
import trustme

from quiesce.jobs.workers.proxies import USES_PROXY, OutboundTransport
from quiesce.participants.gym.client import tls
from quiesce.participants.gym.client.connections import Http1Connection


@pytest.mark.parametrize(("exempt", "way"), [("", "tunnel"), (".invalid", "direct")])
async def test_a_hosted_api_is_reached_as_the_variables_say(tmp_path, monkeypatch, exempt, way):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("api.invalid").configure_cert(context)

    async def tunnel(reader, writer):
        assert b"the-key" not in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await writer.start_tls(context)
        for _ in range(2):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\ntunnel")
        writer.transport.abort()

    async def direct(*_):
        return httpx.Response(200, stream=httpx.ByteStream(b"direct"))

    monkeypatch.setattr(Http1Connection, "handle_async_request", direct)
    monkeypatch.setattr(tls, "_files", tls._ReloadingContext)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
    monkeypatch.setenv("no_proxy", exempt)
    async with await asyncio.start_server(tunnel, "127.0.0.1") as proxy:
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        async with httpx.AsyncClient(transport=OutboundTransport(), timeout=None) as client:
            for _ in range(2):
                response = await client.get("https://api.invalid/", headers={"api-key": "the-key"})
                assert response.text == way


@pytest.mark.parametrize(
    ("by_proxy", "directly", "received"),
    [
        ([503, 503], [200, 201], [200, 201]),
        ([None], [200, 201], [200, 201]),
        ([503, 503, 200], [None], [503, 200]),
        ([503, 503, 200], [403], [503, 200]),
        ([503, 405, 200], [], [503, 200]),
        ([200, 503], [], [200, 503]),
    ],
)
async def test_a_server_that_the_proxy_never_reached_is_called_directly(
    monkeypatch, caplog, by_proxy, directly, received
):
    def answering(statuses):
        async def handle(_, request):
            assert await request.aread() == (b"" if request.method == "OPTIONS" else b"prompt")
            if (status := next(statuses)) is None:
                raise httpx.ConnectError("refused")
            return httpx.Response(status, stream=httpx.ByteStream(b""))

        return handle

    monkeypatch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", answering(iter(by_proxy)))
    monkeypatch.setattr(Http1Connection, "handle_async_request", answering(iter(directly)))
    monkeypatch.setenv("http_proxy", "proxy.invalid")
    headers = {USES_PROXY: "yes"}
    async with httpx.AsyncClient(transport=OutboundTransport(), headers=headers) as client:
        for status in received:
            assert (await client.post("http://gpu.invalid", content="prompt")).status_code == status
    assert ("NO_PROXY" in caplog.text) == (received == directly)
