"""TLS in all clients and in `serve`: which certificates they trust and which they present.

The tests create all certificates, and all servers listen on loopback.
"""

from __future__ import annotations

import asyncio
import datetime
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest
import trustme
import uvicorn
from cryptography.hazmat.primitives import serialization as pem
from starlette.responses import PlainTextResponse

from quiesce.fsm.ports.outcome import Refused
from quiesce.gym import GymCoordinator, GymServer, HttpSink, PolicyServer, ResourceServer
from quiesce.participants.gym.client import tls
from quiesce.participants.gym.client.connections import ConnectionPool
from quiesce.participants.gym.protocol import blame
from quiesce.servers.policy.sink import receiver
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.servers.serve import serve
from tests.docs.snippets import snippets
from tests.fresh import REPOSITORY
from tests.gym_world import TOKEN, Rows
from tests.security import process
from tests.waiting import until

LONG_AGO = datetime.datetime(2020, 1, 1), datetime.datetime(2021, 1, 1)
OURS, OTHERS = trustme.CA(), trustme.CA()
KEY = pem.load_pem_private_key(OTHERS.issue_cert("x").private_key_pem.bytes(), None)
LOCKED = KEY.private_bytes(
    pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.BestAvailableEncryption(b"secret")
)


def certificate(folder: Path, *names: str, by: trustme.CA = OURS, old: bool = False) -> str:
    """Write a new certificate with its private key, and return the path."""
    before, after = LONG_AGO if old else (None, None)
    made = by.issue_cert(*names, not_before=before, not_after=after)
    path = folder / f"{len(list(folder.iterdir()))}.pem"
    made.private_key_and_cert_chain_pem.write_to_path(str(path))
    return str(path)


@pytest.fixture
def ca(tmp_path) -> str:
    OURS.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    return str(tmp_path / "ca.pem")


@pytest.fixture
def environment(monkeypatch) -> Any:
    def change(cert: str | None, ca: str | None) -> None:
        for name, path in ((tls.CERT, cert), (tls.CA, ca)):
            monkeypatch.setenv(name, path) if path else monkeypatch.delenv(name, raising=False)

    return change


@asynccontextmanager
async def served(app: Any) -> AsyncIterator[str]:
    """Serve the app as `serve` does, but in this event loop, and yield its `host:port`."""
    config = uvicorn.Config(app, port=0, lifespan="off", log_level="error", interface="asgi3")
    config.load()
    config.ssl = tls.server_context()
    server = uvicorn.Server(config)
    task = asyncio.create_task(server.serve())
    await until(lambda: server.started)
    try:
        yield f"127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    finally:
        server.should_exit = True
        await task


async def ask(url: str) -> str:
    async with httpx.AsyncClient(transport=ConnectionPool()) as http:
        return (await http.get(url)).text


DONE = PlainTextResponse("done")


# -- who calls, and what it shows ------------------------------------------------------------------


async def actor(url: str, root: Path) -> None:
    tools = GymServer("resource", "tools", url)
    made = GymCoordinator([tools], TOKEN)
    assert (await made._client.capabilities(tools, 60.0)).name == "tools"
    await made.close()


async def agent(url: str, root: Path) -> None:
    neighbours = ServiceRouter({"policy": url}, None, "policy")
    request = httpx.Request("GET", f"{url}/look")
    reply = await neighbours.transports["policy"].handle_async_request(request)
    assert await reply.aread() == b"done"
    await neighbours.transports["policy"].aclose()


async def policy(url: str, root: Path) -> None:
    server = PolicyServer("p0", url, Rows(), root, TOKEN)
    transport = httpx.ASGITransport(server.app)
    async with httpx.AsyncClient(transport=transport, base_url="http://p0") as http:
        assert (await http.get("/v1/models")).text == "done"
    await server.aclose()


async def sink(url: str, root: Path) -> None:
    made = HttpSink(url, TOKEN)
    await made.put("p0_g0/call-1", {"token_ids": [7]})
    await made.close()


@pytest.mark.tries("a caller without a certificate that we believe")
@pytest.mark.parametrize("call", [actor, agent, policy, sink])
async def test_every_client_presents_its_certificate(tmp_path, ca, environment, call, tried):
    tools = ResourceServer("tools", DONE, root=tmp_path, token=TOKEN, mode="stateless").app
    ours, theirs = (certificate(tmp_path, "127.0.0.1", by=by) for by in (OURS, OTHERS))
    environment(ours, ca)
    async with served(receiver(Rows(), TOKEN) if call is sink else tools) as address:
        await call(f"https://{address}", tmp_path)
        for other in (None, theirs):
            environment(other, ca)
            with pytest.raises((AssertionError, OSError, httpx.TransportError, Refused)):
                await call(f"https://{address}", tmp_path)
            tried()


def test_serve_uses_https_and_requires_client_certificates(tmp_path, ca, environment):
    cert = certificate(tmp_path, "127.0.0.1")
    with process.served(tmp_path, **{tls.CERT: cert, tls.CA: ca}) as port:
        environment(cert, ca)
        assert asyncio.run(ask(f"https://127.0.0.1:{port}")) == "done"
        environment(None, ca)
        with pytest.raises(httpx.TransportError, match=f"client certificate.* {tls.CERT}"):
            asyncio.run(ask(f"https://127.0.0.1:{port}"))


async def test_authorities_in_ssl_cert_file_are_trusted(tmp_path, ca, environment, monkeypatch):
    environment(certificate(tmp_path, "127.0.0.1"), None)
    async with served(DONE) as address:
        environment(None, None)
        monkeypatch.setenv("SSL_CERT_FILE", ca)
        tls._files.cache_clear()  # Simulate a process that was started with the variable set.
        try:
            assert await ask(f"https://{address}") == "done"
        finally:
            tls._files.cache_clear()


@pytest.mark.parametrize("place", ["OpenSSL", "distribution"])
async def test_the_systems_authorities_are_trusted_unless_a_variable_replaces_them(
    tmp_path, ca, environment, monkeypatch, place
):
    if place == "OpenSSL":
        paths = ssl.get_default_verify_paths()._replace(openssl_cafile=ca)
        monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    else:
        monkeypatch.setattr(tls, "SYSTEM_BUNDLES", [tmp_path / "missing", ca])
    monkeypatch.setattr(tls, "_files", tls._ReloadingContext)
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    environment(certificate(tmp_path, "127.0.0.1"), None)
    async with served(DONE) as address:
        environment(None, None)
        assert await ask(f"https://{address}") == "done"
        monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
        with pytest.raises(httpx.ConnectError) as raised:
            await ask(f"https://{address}")
    assert blame.blame_for(502, str(raised.value)) == blame.SETUP


async def test_the_documented_commands_create_valid_certificates(tmp_path, environment):
    """They also pass the stricter verification that Python 3.13 uses."""
    blocks = snippets(REPOSITORY / "docs" / "parts" / "operations.md")
    [script] = [block.text for block in blocks if block.file == "certificates.sh"]
    shell = await asyncio.create_subprocess_exec("bash", "-c", script, cwd=tmp_path)
    assert await shell.wait() == 0
    tools, trainer, ca = (str(tmp_path / name) for name in ("tools.pem", "trainer.pem", "ca.pem"))
    environment(tools, ca)
    async with served(DONE) as address:
        tls.server_context().verify_flags |= ssl.VERIFY_X509_STRICT
        environment(trainer, ca)
        tls.client_context().verify_flags |= ssl.VERIFY_X509_STRICT
        port = address.rpartition(":")[2]
        assert await ask(f"https://localhost:{port}") == "done"


# -- what is wrong, and what to do -----------------------------------------------------------------


@pytest.mark.tries("a server that is not the one that was meant")
async def test_a_tls_error_explains_what_is_wrong_with_the_server(tmp_path, ca, environment, tried):
    for cert, scheme, said in [
        (certificate(tmp_path, "127.0.0.1"), "http", "write https:// in its URL"),
        (None, "https", "speaks http: write http:// in its URL"),
        (certificate(tmp_path, "127.0.0.1", old=True), "https", "certificate has expired"),
        (certificate(tmp_path, "tools.example"), "https", "not valid for '127.0.0.1'"),
        (certificate(tmp_path, "127.0.0.1", by=OTHERS), "https", f"signed it in {tls.CA}"),
    ]:
        environment(cert, None)
        async with served(DONE) as address:
            environment(None, ca)
            with pytest.raises(httpx.TransportError, match=said):
                await ask(f"{scheme}://{address}")
            tried()


@pytest.mark.parametrize(
    ("kind", "advised"),
    [
        (httpx.NetworkError, True),
        (httpx.ReadError, True),
        (httpx.RemoteProtocolError, True),
        (httpx.ConnectError, False),
        (httpx.ReadTimeout, False),
    ],
)
def test_errors_that_may_mean_a_refused_client_certificate_get_a_hint(kind, advised):
    """Timing decides which of these errors a client gets when its certificate is refused."""
    error = kind("Connection reset by peer")
    tls.explain(error, "https", has_responded=False)
    assert ("client certificate" in str(error)) is advised


def test_invalid_certificate_files_are_refused_at_startup(tmp_path, ca, environment):
    other = OURS.issue_cert("b").private_key_pem.bytes()
    lone = OURS.issue_cert("c").cert_chain_pems[0].bytes()
    wrong = {"empty": b"", "lone": lone, "key": other, "two": other + lone, "locked": LOCKED + lone}
    paths = [tmp_path / name for name in ("none", *wrong)]
    for name, content in wrong.items():
        (tmp_path / name).write_bytes(content)
    cases = [(str(path), ca, f"{tls.CERT}={path}: .* a PEM file") for path in paths]
    cases += [(None, str(path), f"{tls.CA}={path}: .* a PEM file") for path in paths[:2]]
    for cert, authorities, said in cases:
        environment(cert, authorities)
        with pytest.raises(ValueError, match=said):
            GymCoordinator([GymServer("resource", "tools", "https://tools")], TOKEN)
        if cert is not None:
            with pytest.raises(SystemExit, match=said):
                serve(DONE, "127.0.0.1")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_windows_pem_files_in_the_home_folder_work_unless_they_are_utf16(
    encoding, tmp_path, ca, environment, monkeypatch
):
    monkeypatch.setenv("HOME", str(tmp_path))
    files = [Path(certificate(tmp_path, "127.0.0.1")), Path(ca)]
    for file in files:
        file.write_text(file.read_text() + "\n\n", encoding=encoding, newline="\r\n")
    environment(*(f"~/{file.name}" for file in files))
    if encoding == "utf-16":
        with pytest.raises(ValueError, match="UTF-8"):
            tls.check()
        return
    async with served(DONE) as address:
        assert await ask(f"https://{address}") == "done"


async def test_a_renewed_certificate_is_used_without_a_restart(tmp_path, ca, environment, caplog):
    cert, newer = (certificate(tmp_path, "127.0.0.1", old=old) for old in (True, False))
    environment(cert, ca)
    async with served(DONE) as address:
        with pytest.raises(httpx.TransportError, match="expired"):
            await ask(f"https://{address}")
        os.replace(newer, cert)
        assert await ask(f"https://{address}") == "done"
        assert caplog.messages == []
        os.truncate(cert, 100)  # The next certificate is only partly written.
        assert await ask(f"https://{address}") == "done"
        assert all(cert in message and "stay in use" in message for message in caplog.messages)
        assert len(caplog.messages) == 2  # The server and the client each log one.
