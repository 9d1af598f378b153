"""Which web page origins and host names the servers accept (W27).

The headers are those that real clients and browsers send. `HERE` is the server's address.
"""

from __future__ import annotations

import asyncio
import json
import re
import socket
import types
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from quiesce.gym import checkpointed_nemo_server, receiving
from quiesce.participants.gym.protocol import wire
from quiesce.servers import serve as serving
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.http.admission import SameOrigin
from quiesce.servers.http.listening import listening
from quiesce.servers.policy.server import PolicyServer
from quiesce.servers.resource.server import ResourceServer
from tests.gym_world import TOKEN, Rows, code
from tests.security import process

HERE = "127.0.0.1:8000"
METHODS = ["GET", "POST", "PUT", "OPTIONS"]
KINDS = ["policy", "agent", "resource", "stock model", "stock resources", "any app"]
BROWSER = {"user-agent": "Mozilla/5.0", "accept-language": "en"}
PREFLIGHT = {"access-control-request-method": "POST"}

HONEST = {
    "httpx, requests, curl": {"user-agent": "python-httpx/0.28", "accept": "*/*"},
    "node's fetch": {"user-agent": "node", "sec-fetch-mode": "cors", "accept-language": "*"},
    "the address bar": {**BROWSER, "sec-fetch-site": "none", "sec-fetch-mode": "navigate"},
    "its own page": {**BROWSER, "sec-fetch-site": "same-origin"},
    "its own page posts": {**BROWSER, "sec-fetch-site": "same-origin", "origin": f"http://{HERE}"},
    # Browsers send no sec-fetch-* headers over plain HTTP.
    "its own page, http": {**BROWSER, "origin": f"http://{HERE}"},
    "websocket-client": {"origin": f"http://{HERE}"},
    "websocket-client, a proxy ends TLS": {"origin": f"https://{HERE}"},
    "its own page, a proxy renames it": {
        "sec-fetch-site": "same-origin", "origin": "https://tools.example",
    },
    "its own form, without referrer": {"sec-fetch-site": "same-origin", "origin": "null"},
}  # fmt: skip
FOREIGN = {
    "a page": {"sec-fetch-site": "cross-site", "origin": "https://evil.example"},
    "its image, its link": {"sec-fetch-site": "cross-site"},
    "a page of another port": {"sec-fetch-site": "same-site", "origin": "http://127.0.0.1:3000"},
    "its image": {"sec-fetch-site": "same-site"},
    "a page, http": {"origin": "http://evil.example"},
    "another port, http": {"origin": "http://127.0.0.1:3000"},
    "a sandbox, a file": {"origin": "null"},
    "asks whether it may": {"origin": "http://evil.example", **PREFLIGHT},
    "a name that begins like ours": {"origin": f"http://{HERE}.evil.example"},
    "a name that ends like ours": {"origin": f"http://evil.example/{HERE}"},
}


class App:
    """An app that allows every origin, as many apps do. `seen` counts the requests."""

    def __init__(self) -> None:
        self.seen = 0
        inner = Starlette(routes=[Route("/{path:path}", self.answer, methods=METHODS)])
        self.app = CORSMiddleware(inner, allow_origins=["*"], allow_methods=["*"])

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        self.seen += scope["type"] != "lifespan"
        await self.app(scope, receive, send)

    async def answer(self, request: Request) -> PlainTextResponse:
        return PlainTextResponse("done")


class Stock:
    """The minimum of a NeMo Gym server that `checkpointed_nemo_server` needs."""

    def __init__(self, inner: App, host: str) -> None:
        self.inner = inner
        self.config = types.SimpleNamespace(name="stock", host=host, num_workers=1)

    def setup_webserver(self) -> Any:
        app = Starlette()
        app.mount("/", self.inner)
        app.add_middleware(CORSMiddleware, allow_origins=["*"])
        return app


async def idle(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    return None


@pytest.fixture
def inner() -> App:
    return App()


@pytest.fixture
def served(tmp_path, monkeypatch, inner) -> Any:
    """Return a factory that builds a server of a given kind around `inner`."""
    monkeypatch.setenv("QUIESCE_ROOT", str(tmp_path))
    monkeypatch.setenv("QUIESCE_TOKEN", TOKEN)

    def stock(module: str, host: str, names: Any, **how: Any) -> Any:
        kind = type("Stock", (Stock,), {"__module__": module})
        return checkpointed_nemo_server(kind, names=names, **how)(inner, host).setup_webserver()

    def make(kind: str, names: Any = (), *, host: str = "10.0.0.5") -> Any:
        to = httpx.ASGITransport(inner)
        match kind:
            case "policy":
                server = PolicyServer("p", "http://p", Rows(), tmp_path, TOKEN, inner=to)
            case "agent":
                servers = {"policy": "http://p"}
                server = AgentServer("a", idle, servers, tmp_path, TOKEN, inner=to, app=inner)
            case "resource":
                server = ResourceServer("t", inner, root=tmp_path, token=TOKEN, mode="stateless")
            case "stock model":
                return stock("nemo_gym.base_responses_api_model", host, names, sink=Rows())
            case "stock resources":
                return stock("nemo_gym.base_resources_server", host, names, sessions=())
            case _:
                server = types.SimpleNamespace(app=inner)
        if (names, host) == ((), "10.0.0.5") and server.app is not inner:
            return server.app  # This is how a third-party ASGI server would run it.
        return SameOrigin(server.app, names, loopback=host == "127.0.0.1")

    return make


def ask(
    app: Any, headers: dict[str, str], method: str = "GET", kind: str = "http", scheme: str = "http"
) -> Any:
    """Send a request and return (status, response body, whether the request body was read).

    The body of a cross-origin request must stay unread.
    """

    async def main() -> Any:
        sent, body = list[Any](), iter([{"type": "http.request", "body": b"{}"}])

        async def receive() -> Any:
            if message := next(body, None):
                return message
            return await asyncio.Event().wait()

        async def send(message: Any) -> None:
            sent.append(message)

        given = {"host": HERE} | headers
        scope = {
            "type": kind, "method": method, "path": "/docs", "raw_path": b"/docs",
            "query_string": b"", "scheme": scheme, "root_path": "", "http_version": "1.1",
            "headers": [(name.encode(), value.encode()) for name, value in given.items()],
            "client": ("10.0.0.7", 1), "server": ("10.0.0.5", 8000),
        }  # fmt: skip
        await app(scope, receive, send)
        read = next(body, None) is None
        return sent, read

    sent, read = asyncio.run(main())
    if sent[0]["type"] == "websocket.close":
        return 403, None, read
    said = b"".join(message.get("body", b"") for message in sent[1:])
    return sent[0]["status"], said, read


@pytest.mark.parametrize("kind", KINDS)
def test_ordinary_clients_and_same_origin_pages_are_accepted(served, inner, kind):
    app = served(kind)
    for number, (who, headers) in enumerate(HONEST.items(), 1):
        status, said, _ = ask(app, headers)
        assert (status, said, inner.seen) == (200, b"done", number), who


@pytest.mark.tries("a web page that uses a model or a tool")
@pytest.mark.parametrize("kind", KINDS)
def test_cross_origin_requests_are_refused(served, inner, kind, tried):
    """The request never reaches the app, which would allow it, and its body is not read."""
    app = served(kind)
    for who, headers in FOREIGN.items():
        for method in METHODS:
            status, said, read = ask(app, headers, method)
            assert (status, json.loads(said)["error"]["code"]) == (403, wire.FOREIGN), who
            assert not read
            tried()
        assert ask(app, headers, kind="websocket")[0] == 403, who
        tried()
    assert inner.seen == 0


@pytest.mark.parametrize("kind", ["policy", "agent"])
def test_policy_and_agent_servers_refuse_web_sockets(served, inner, kind):
    assert (ask(served(kind), {}, kind="websocket")[0], inner.seen) == (403, 0)


# -- names -----------------------------------------------------------------------------------------

NAMES_OF_HERE = [
    "localhost", "LOCALHOST:8000", "localhost.", "127.0.0.1:8000", "[::1]:8000", "10.0.0.5",
    "tools", "tools-0:8000", "tools.localhost", "macbook.local", "tools.gym.svc",
    "tools.gym.svc.cluster.local", "host.docker.internal:8000", "host.containers.internal",
]  # fmt: skip
NAMES_OF_OTHERS = [
    "evil.example", "evil.example:8000", "evil.example.", "localhost.evil.example", "0.0.0.0:8000",
    "127.0.0.1.evil.example", "[::]:8000", "[::ffff:0:0]", "evil.local.example",
]  # fmt: skip


@pytest.mark.tries("another name that leads to 127.0.0.1")
@pytest.mark.parametrize("kind", KINDS)
def test_on_loopback_only_host_names_that_an_attacker_cannot_own_are_accepted(
    served, inner, kind, tried
):
    """A browser treats a page's own host name as same-origin, whatever address it resolves to."""
    app = served(kind, host="127.0.0.1")
    for name in NAMES_OF_OTHERS:
        for headers in ({}, {"origin": f"http://{name}"}, {"sec-fetch-site": "same-origin"}):
            assert ask(app, {"host": name} | headers)[0] == 403, name
            tried()
    assert inner.seen == 0
    for number, name in enumerate(NAMES_OF_HERE, 1):
        assert (ask(app, {"host": name})[0], inner.seen) == (200, number), name


@pytest.mark.parametrize("kind", KINDS)
def test_on_other_addresses_any_host_name_is_accepted(served, kind):
    app = served(kind)
    for name in (*NAMES_OF_HERE, *NAMES_OF_OTHERS):
        assert ask(app, {"host": name})[0] == 200, name


def test_the_machines_own_host_name_is_accepted(served, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "Node7.cluster.example")
    app = served("resource", host="127.0.0.1")
    assert ask(app, {"host": "node7.cluster.example:8000"})[0] == 200


def test_the_host_name_passed_to_serve_is_accepted(monkeypatch, inner):
    """A machine's fully qualified name often resolves to 127.0.1.1 but is not its hostname."""
    served = []

    class Server:
        def __init__(self, config: Any) -> None:
            served.append(config.app)

        async def serve(self, sockets: Any) -> None:
            pass

    monkeypatch.setattr("uvicorn.Server", Server)
    monkeypatch.setattr(serving, "listening", lambda host, port: listening("127.0.0.1", 0))
    serving.serve(inner, "Node7.cluster.example", 8000, names="tools.example")
    for host, status in [
        ("node7.cluster.example:8000", 200),
        ("tools.example", 200),
        ("node8.cluster.example:8000", 403),
    ]:
        assert ask(served[0], {"host": host})[0] == status, host
    other_port = {
        "host": "node7.cluster.example:8000",
        "origin": "http://node7.cluster.example:3000",
    }
    assert ask(served[0], other_port)[0] == 403


@pytest.mark.parametrize("kind", KINDS)
def test_names_allows_additional_origins_and_host_names(served, kind):
    names = ["Tools.example", "http://localhost:3000/"]
    app = served(kind, names, host="127.0.0.1")
    for host, origin, status in [
        ("tools.example", "https://tools.example", 200),
        ("tools.example:8443", "https://tools.example:8443", 200),
        (HERE, "http://localhost:3000", 200),
        (HERE, "http://localhost:3001", 403),
        (HERE, "https://not-tools.example", 403),
        ("localhost.example", "http://localhost:3000", 403),
    ]:
        headers = {"host": host, "origin": origin, "sec-fetch-site": "cross-site"}
        assert ask(app, headers)[0] == status, (host, origin)


@pytest.mark.parametrize(
    ("headers", "told"),
    [
        ({"origin": "http://localhost:3000"}, "a page of 'http://localhost:3000' .* in `names`"),
        ({"sec-fetch-site": "cross-site"}, "type its address into the browser"),
        ({"host": "tools.example"}, "'tools.example' .* in `names`"),
    ],
)
def test_a_refusal_explains_what_to_do(served, headers, told):
    said = ask(served("resource", host="127.0.0.1"), headers)[1]
    assert re.search(told, json.loads(said)["error"]["detail"])


def test_an_http_origin_is_cross_origin_for_an_https_server(served):
    app, page = served("resource"), {"host": "t.example", "origin": "http://t.example"}
    assert [ask(app, page, scheme=scheme)[0] for scheme in ("http", "https")] == [200, 403]


# -- over real sockets -----------------------------------------------------------------------------


@pytest.mark.tries("a web page that writes capture rows")
def test_a_web_page_cannot_write_capture_rows(tried):
    rows = Rows()
    row = {"key": "p0_g0/call-1", "row": {"token_ids": [7]}}
    bearer = {"authorization": f"Bearer {TOKEN}"}

    async def main() -> None:
        async with receiving(rows, TOKEN, 0) as url, httpx.AsyncClient(base_url=url) as http:
            for headers in FOREIGN.values():
                for method in ("POST", "OPTIONS"):
                    answer = await http.request(
                        method, "/capture", json=row, headers=bearer | headers
                    )
                    assert code(answer) == (403, wire.FOREIGN)
                    tried()
            # A page has no token, so it is refused whichever host name it uses.
            page = await http.post("/capture", json=row, headers={"host": "evil.example"})
            assert (page.status_code, rows.rows) == (401, {})
            proxied = bearer | {"host": "trainer.example"}
            assert (await http.post("/capture", json=row, headers=proxied)).status_code == 200

    asyncio.run(main())


def test_serve_on_loopback_checks_the_host_and_origin_headers(tmp_path):
    with process.served(tmp_path) as port, httpx.Client(trust_env=False) as http:
        for headers, status in [
            ({}, 200),
            ({"host": "tools.example"}, 200),
            ({"host": "evil.example"}, 403),
            ({"origin": "http://evil.example"}, 403),
            ({"origin": f"http://127.0.0.1:{port}"}, 200),
        ]:
            answer = http.get(f"http://127.0.0.1:{port}/docs", headers=headers)
            assert answer.status_code == status, headers
