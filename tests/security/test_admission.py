"""Access rules for servers without a token, and the refusal of calls from web pages (W26, W27)."""

from __future__ import annotations

import asyncio
import os
import socket
import stat
from typing import Any

import httpx
import pytest

from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.listening import configure_tokenless_access, listening
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import KINDS, TOKEN, Counter, GymHarness, code
from tests.integration.http_support import Servers

HERE, AWAY = ("127.0.0.1", 1), ("10.0.0.7", 1)


def tools(root: Any, token: str | None = None) -> ResourceServer:
    counter = Counter()
    return ResourceServer("tools", counter.app, codec=counter, root=root, token=token)


def ask(server: Any, client: Any = HERE, url: str = "http://localhost", **headers: str) -> Any:
    async def main() -> httpx.Response:
        transport = httpx.ASGITransport(server.app, client=client)
        async with httpx.AsyncClient(transport=transport, base_url=url) as http:
            return await http.get(wire.CAPABILITIES, headers=headers)

    return asyncio.run(main())


@pytest.mark.tries("a web page that calls")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "header",
    [
        {"origin": "http://evil.example"},
        {"origin": "null"},
        {"origin": "http://localhost"},
        {"sec-fetch-site": "cross-site"},
        {"sec-fetch-site": "same-origin"},
    ],
)
def test_a_web_page_may_not_call(tmp_path, kind, header, tried):
    """The request is refused even if it carries the token."""

    async def main() -> None:
        client = GymHarness(tmp_path).clients[kind]
        assert code(await client.get(wire.CAPABILITIES, headers=header)) == (403, wire.FOREIGN)
        tried()
        if kind == "agent":
            assert code(await client.post("/run", headers=header)) == (403, wire.FOREIGN)
            tried()

    asyncio.run(main())


@pytest.mark.tries("a server without a token that anybody may reach")
@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.5", "tools-0.cluster", None])
def test_without_a_token_a_non_local_server_has_no_control_routes(tmp_path, host, capsys, tried):
    """With `host=None`, the app runs under a third-party server, which may listen anywhere."""
    server = tools(tmp_path)
    if host is not None:
        configure_tokenless_access(server.app, host)
        assert "the control routes do not exist" in capsys.readouterr().err
    for client in (HERE, AWAY):
        assert code(ask(server, client)) == (404, wire.NO_ROUTE)
        tried()


def test_without_a_token_local_callers_are_admitted_with_a_warning(tmp_path, capsys):
    server = tools(tmp_path)
    configure_tokenless_access(server.app, "127.0.0.1")
    assert "the control routes are open to this host" in capsys.readouterr().err
    assert ask(server).json()["name"] == "tools"
    assert ask(server, url="http://127.0.0.1:8000").status_code == 200
    assert ask(server, url="http://[::1]:8000").status_code == 200
    assert code(ask(server, AWAY)) == (401, wire.UNAUTHORIZED)


@pytest.mark.tries("another name that leads to 127.0.0.1")
@pytest.mark.parametrize("name", ["evil.example", "localhost.evil.example", "10.0.0.5", "0.0.0.0"])
def test_a_foreign_host_name_that_resolves_to_localhost_is_refused(tmp_path, name, tried):
    server = tools(tmp_path)
    configure_tokenless_access(server.app, "127.0.0.1")
    for port in ("", ":8000"):
        assert code(ask(server, url=f"http://{name}{port}")) == (403, wire.FOREIGN)
        tried()


def test_a_token_is_neither_printed_nor_shown_in_a_repr(tmp_path, capsys):
    server = tools(tmp_path, TOKEN)
    configure_tokenless_access(server.app, "0.0.0.0")
    assert capsys.readouterr().err == ""
    assert TOKEN not in repr(server.app._admission)


# -- Unix sockets ----------------------------------------------------------------------------------


def test_a_unix_socket_needs_no_token(tmp_path, capsys):
    """The coordinator reaches the server by the path of its socket."""
    folder = tmp_path / "run"
    folder.mkdir(0o700)
    path, server = folder / "tools.sock", tools(tmp_path)

    async def main() -> None:
        listener = listening(f"unix:{path}", 0)
        configure_tokenless_access(server.app, f"unix:{path}")
        ports: Any = type("", (), {"sockets": {"tools": listener}})
        servers = Servers({"tools": server.app}, ports)
        task = asyncio.create_task(servers.serve())
        listed = [
            GymServer("resource", "tools", "http://tools", str(path)),
            GymServer("policy", "p", "http://p", str(path)),
        ]
        actor = GymCoordinator(listed, token=None)
        try:
            said = await actor._client.capabilities(listed[0], 5.0)
            assert said.name == "tools"
        finally:
            await actor.close()
            servers.stop()
            await task

    asyncio.run(main())
    assert "open to this host" in capsys.readouterr().err


@pytest.mark.tries("a Unix socket that others may reach")
@pytest.mark.parametrize("mode", [0o755, 0o770, 0o711, 0o701])
def test_a_unix_sockets_folder_must_be_private_to_its_owner(tmp_path, mode, tried):
    folder = tmp_path / "run"
    folder.mkdir()
    folder.chmod(mode)
    with pytest.raises(PermissionError, match="chmod 700"):
        listening(f"unix:{folder}/tools.sock", 0)
    tried()


def test_a_stale_socket_is_replaced_but_a_regular_file_is_not(tmp_path):
    tmp_path.chmod(0o700)
    path = tmp_path / "tools.sock"
    listening(f"unix:{path}", 0).close()
    listening(f"unix:{path}", 0).close()
    assert stat.S_ISSOCK(os.stat(path).st_mode)
    path.unlink()
    path.write_text("a file of somebody")
    with pytest.raises(OSError, match="in use"):
        listening(f"unix:{path}", 0)
    assert path.read_text() == "a file of somebody"


def test_a_port_is_open_on_its_address_only():
    with listening("127.0.0.1", 0) as listener:
        port = listener.getsockname()[1]
        with socket.socket() as other:
            other.bind(("127.0.0.2", port))  # This would fail if the listener used all addresses.
