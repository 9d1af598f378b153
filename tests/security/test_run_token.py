"""POST /run needs the run token. If none is set, only this host may start rollouts (W13)."""

from __future__ import annotations

import asyncio
from typing import Any

import httpx
import pytest

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from quiesce.servers.agent.server import AgentServer
from quiesce.servers.http.asgi import is_loopback
from quiesce.servers.http.listening import allowed_host
from quiesce.servers.policy.server import PolicyServer
from quiesce.util import strict
from tests.gym_world import TOKEN, Rows, code, run_request

KEY = "the key of /run"
FROM_AFAR = ("10.0.0.7", 1)


async def idle(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    return "done"


def agent(root: Any, run_token: str | None = KEY) -> AgentServer:
    return AgentServer("a0", idle, {"policy": "http://p"}, root, TOKEN, run_token=run_token)


def post(server: AgentServer, client: tuple[str, int] = FROM_AFAR, **headers: str) -> Any:
    async def ask() -> httpx.Response:
        transport = httpx.ASGITransport(server.app, client=client)
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
            return await http.post("/run", json=strict.write(run_request()), headers=headers)

    return asyncio.run(ask())


def test_a_rollout_starts_with_the_run_token(tmp_path):
    answer = post(agent(tmp_path), authorization=f"Bearer {KEY}")
    assert answer.json()["result"] == "done"


@pytest.mark.parametrize(
    "given",
    ["", KEY, f"Bearer {TOKEN}", f"bearer {KEY}", f"Bearer {KEY} ", "Bearer schlüssel".encode()],
)
@pytest.mark.parametrize("client", [FROM_AFAR, ("127.0.0.1", 1)])
def test_no_rollout_starts_without_the_run_token(tmp_path, given, client):
    server = agent(tmp_path)
    answer = post(server, client, **({"authorization": given} if given else {}))
    assert code(answer) == (401, "unauthorized")
    assert server.live_runs() == 0
    assert server._rollouts.entries == {}


def test_a_duplicate_authorization_header_is_refused(tmp_path):
    async def ask() -> httpx.Response:
        transport = httpx.ASGITransport(agent(tmp_path).app)
        headers = [("authorization", f"Bearer {KEY}")] * 2
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
            return await http.post("/run", json=strict.write(run_request()), headers=headers)

    assert code(asyncio.run(ask())) == (401, "unauthorized")


def test_the_body_of_an_unauthorized_request_is_not_read(tmp_path):
    async def ask() -> list[Any]:
        sent: list[Any] = []

        async def receive() -> Any:
            raise AssertionError("the body was asked for")

        async def send(message: Any) -> None:
            sent.append(message)

        scope = {
            "type": "http", "method": "POST", "path": "/run", "query_string": b"", "headers": [],
            "client": FROM_AFAR,
        }  # fmt: skip
        await agent(tmp_path).app(scope, receive, send)
        return sent

    assert asyncio.run(ask())[0]["status"] == 401


@pytest.mark.parametrize(("host", "status"), [("127.0.0.1", 200), ("::1", 200), ("10.0.0.7", 401)])
def test_without_a_token_only_this_host_starts_rollouts(tmp_path, host, status):
    """The app checks this itself, because a third-party server may listen on any address."""
    assert post(agent(tmp_path, None), (host, 1)).status_code == status


def test_an_empty_run_token_is_refused(tmp_path):
    with pytest.raises(ValueError, match="the token is empty: make one with"):
        agent(tmp_path, "")


# -- where it listens -------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.0.0.5", "agent-0.cluster", ""])
def test_without_a_run_token_the_server_falls_back_to_loopback_and_warns(tmp_path, capsys, host):
    assert allowed_host(agent(tmp_path, None).app, host) == "127.0.0.1"
    said = capsys.readouterr().err
    assert f"listening on 127.0.0.1 and not on {host}: " in said
    assert "run_token" in said


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2", "::1", "localhost"])
def test_a_loopback_host_is_used_without_a_warning(tmp_path, capsys, host):
    assert allowed_host(agent(tmp_path, None).app, host) == host
    assert capsys.readouterr().err == ""


def test_apps_that_are_not_loopback_only_listen_on_the_requested_host(tmp_path, capsys):
    policy = PolicyServer("p0", "http://up", Rows(), tmp_path, TOKEN)
    for app in (agent(tmp_path).app, policy.app, idle):
        assert allowed_host(app, "10.0.0.5") == "10.0.0.5"
    assert capsys.readouterr().err == ""


def test_is_loopback_accepts_only_loopback_names_and_addresses():
    here = ("127.0.0.1", "127.9.9.9", "::1", "::ffff:127.0.0.1", "localhost")
    assert all(map(is_loopback, here))
    away = ("", "0.0.0.0", "::", "::ffff:10.0.0.1", "10.0.0.1", "localhost.evil.example")
    assert not any(map(is_loopback, away))


# -- the trainer's side -----------------------------------------------------------------------


@pytest.mark.parametrize("run_token", [KEY, None, "another"])
def test_the_coordinator_sends_the_run_token_only_to_the_run_endpoint(tmp_path, run_token):
    seen: list[tuple[str, str | None]] = []
    app = httpx.ASGITransport(agent(tmp_path).app)

    async def look(request: httpx.Request) -> httpx.Response:
        seen.append((request.url.path, request.headers.get("authorization")))
        return await app.handle_async_request(request)

    async def main() -> Any:
        actor = GymCoordinator(
            [GymServer("agent", "a0", "http://a0")],
            TOKEN,
            run_token=run_token,
            transport=httpx.MockTransport(look),
        )
        try:
            return (await actor.run_rollout("a0", run_request())).result
        except Refused as refusal:
            return refusal.code
        finally:
            await actor.acknowledge([], timeout_s=5.0, incarnation=1)
            await actor.close()

    assert asyncio.run(main()) == ("done" if run_token == KEY else "unauthorized")
    sent = None if run_token is None else f"Bearer {run_token}"
    assert seen == [("/run", sent), ("/ng-control/v1/acknowledge", f"Bearer {TOKEN}")]
