"""Tokens, methods and bodies on the control routes. Bad input is reported and changes nothing."""

from __future__ import annotations

import asyncio
import json
import socket
from typing import Any

import pytest

from quiesce.participants.gym.protocol import wire
from quiesce.servers.http.listening import listening
from quiesce.servers.serve import PORT_IN_USE, serve
from quiesce.util import strict
from tests.gym_world import KINDS, GymHarness, code, fence, prepare, send

ELSEWHERE = (f"{wire.PREFIX}/unknown", wire.PREFIX, f"{wire.PREFIX}/", f"{wire.CHECKPOINT}/run")
METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS", "TRACE", "BREW")


def run(root: Any, main: Any) -> None:
    asyncio.run(main(GymHarness(root)))


def everything(server: Any) -> list[tuple[str, str]]:
    """Return every method paired with each of the server's paths and some unknown paths."""
    routes = [*server.app.routes, wire.CAPABILITIES, *ELSEWHERE]
    assert len(routes) >= 15
    return [(method, route) for route in routes for method in METHODS]


@pytest.mark.tries("a route and method without its token")
@pytest.mark.parametrize("kind", KINDS)
def test_every_route_and_method_needs_the_token(tmp_path, kind, tried):
    async def main(world):
        wrong = [
            [],
            [("authorization", "Bearer wrong")],
            [("authorization", "Bearer ")],
            [("authorization", "secret")],
            [("authorization", "bearer secret")],
            [("authorization", "Bearer secret ")],
            [("authorization", "Basic c2VjcmV0")],
            [("authorization", "Bearer gehörtmir".encode())],
            [("authorization", "Bearer secret"), ("authorization", "Bearer secret")],
        ]
        client = world.clients[kind]
        del client.headers["authorization"]
        for method, route in everything(world.servers[kind]):
            for headers in wrong:
                answer = await client.request(method, route, headers=headers)
                assert answer.status_code == 401, (method, route, headers)
                tried()
        assert world.servers[kind].gate.phase == "open"

    run(tmp_path, main)


@pytest.mark.tries("a method that a route does not have")
@pytest.mark.parametrize("kind", KINDS)
def test_an_unknown_route_or_method_is_404(tmp_path, kind, tried):
    async def main(world):
        server = world.servers[kind]
        there = {("POST", route) for route in server.app.routes} | {("GET", wire.CAPABILITIES)}
        for method, route in everything(server):
            if (method, route) not in there:
                answer = await world.clients[kind].request(method, route)
                assert answer.status_code == 404, (method, route)
                tried()

    run(tmp_path, main)


GOOD = strict.write(prepare(fence(1)))
TEXT = json.dumps(GOOD)


@pytest.mark.tries("a body that is no such message")
@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b"null",
        b"\xff\xfe",
        b"[" * 100_000,
        TEXT.replace("60.0", "NaN").encode(),
        TEXT.replace("60.0", "Infinity").encode(),
        TEXT.replace("60.0", "1e999").encode(),
        TEXT.replace("60.0", "-1").encode(),
        TEXT.replace("60.0", "1e9").encode(),
        TEXT.replace("60.0", '"60"').encode(),
        TEXT.replace("60.0", "true").encode(),
        TEXT.replace("60.0", "9" * 5000).encode(),
        TEXT.replace('"label"', '"lease_s": 1, "label"').encode(),
        TEXT.replace('"calls"', '"some"').encode(),
        TEXT.replace('"sequence": 1', '"sequence": -1').encode(),
        TEXT.replace('"root": "root"', '"root": ""').encode(),
        TEXT.replace('"schema_version": 1', '"schema_version": 2').encode(),
        json.dumps(GOOD | {"extra": 1}).encode(),
        json.dumps({k: v for k, v in GOOD.items() if k != "fence"}).encode(),
    ],
)
def test_bad_bodies_are_400_and_change_nothing(tmp_path, body, tried):
    async def main(world):
        for kind in KINDS:
            answer = await world.clients[kind].post(f"{wire.CHECKPOINT}/prepare", content=body)
            assert code(answer) == (400, wire.BAD_REQUEST)
            assert answer.json()["error"]["detail"]
            gate = world.servers[kind].gate
            assert (gate.phase, gate.fence) == ("open", None)
            tried()

    run(tmp_path, main)


@pytest.mark.tries("a body without end")
def test_a_body_that_is_too_large_is_413(tmp_path, tried):
    async def main(world):
        sent = 0

        async def endless():
            nonlocal sent
            while True:
                sent += 1
                yield b" " * 65536

        answer = await world.clients["agent"].post(f"{wire.CHECKPOINT}/prepare", content=endless())
        assert code(answer) == (413, wire.TOO_LARGE)
        assert sent < 40
        tried()

    run(tmp_path, main)


@pytest.mark.tries("an id that would be a path")
@pytest.mark.parametrize(
    "folder",
    ["", ".", "..", "../x", "/etc", "snapshot_000001-000001/..", "tmp_000001-000001_abcdef01\n",
     "tmp_000001-000001_abcdef01/x", "a\x00b", "\ud800", "~root"],
)  # fmt: skip
def test_folders_are_ids_and_never_paths(tmp_path, folder, tried):
    async def main(world):
        (tmp_path / "inside").mkdir()
        world.agent.gate._root = tmp_path / "inside"
        await world.close(fence(1))
        body = strict.write(wire.Commit(fence=fence(1), label="", timeout_s=9.0, folder=folder))
        answer = await world.clients["agent"].post(
            f"{wire.CHECKPOINT}/commit", content=json.dumps(body)
        )
        assert code(answer) == (400, wire.BAD_REQUEST)
        assert [path.name for path in tmp_path.rglob("*")] == ["inside"]
        await world.release(fence(1))
        tried()

    run(tmp_path, main)


def test_bad_rollout_ids_are_refused(tmp_path):
    async def main(world):
        message = wire.Retire(incarnation=1, rollouts=("p1", "../p2"))
        for kind in KINDS:
            answer = await send(world.clients[kind], wire.RETIRE, message)
            assert code(answer) == (400, wire.BAD_REQUEST)

    run(tmp_path, main)


@pytest.mark.parametrize("kind", KINDS)
def test_capabilities_describe_the_server(tmp_path, kind):
    async def main(world):
        answer = await world.clients[kind].get(wire.CAPABILITIES)
        said = strict.read(wire.Capabilities, answer.json(), "capabilities")
        name = {"agent": "agent0", "policy": "policy0", "resource": "tools"}[kind]
        assert (said.kind, said.name, said.mode) == (kind, name, "export")
        assert (said.num_workers, said.phase, said.live_runs) == (1, "open", 0)
        assert said.instance != GymHarness(tmp_path).servers[kind].capabilities().instance

    run(tmp_path, main)


def test_other_paths_go_to_the_server_itself(tmp_path):
    async def main(world):
        assert code(await world.clients["agent"].get("/")) == (404, wire.NO_ROUTE)
        assert (await world.clients["resource"].get("/nothing")).status_code == 404
        near = await world.clients["resource"].post(f"{wire.PREFIX}x/capabilities")
        assert near.text == "Not Found"

    run(tmp_path, main)


def test_an_empty_token_is_refused(tmp_path):
    from quiesce.servers.resource.server import ResourceServer

    with pytest.raises(ValueError, match="the token is empty"):
        ResourceServer("tools", None, root=tmp_path, token="")


def test_a_port_in_use_prints_one_line_and_exits_with_its_own_code(capsys):
    import socket

    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(SystemExit) as ended:
            serve(None, "127.0.0.1", port)
    assert ended.value.code == PORT_IN_USE
    assert capsys.readouterr().err.count("\n") == 1


def test_accepted_connections_have_tcp_nodelay() -> None:
    with listening("127.0.0.1", 0) as listener, socket.create_connection(listener.getsockname()):
        accepted, _ = listener.accept()
        with accepted:
            assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.tries("a body that is no such message")
@pytest.mark.parametrize("rollouts", ['"p1"', '{"p1": 1}', "1", "null", '["p1", ["p2"]]'])
def test_a_retire_without_a_list_of_ids_is_refused_and_retires_nothing(tmp_path, rollouts, tried):
    """In particular, a string is not treated as a list of its characters."""

    async def main(world):
        await world.run("p1")
        body = f'{{"incarnation": 1, "rollouts": {rollouts}}}'
        for kind in KINDS:
            answer = await world.clients[kind].post(wire.RETIRE, content=body)
            assert code(answer) == (400, wire.BAD_REQUEST)
            tried()
        assert list(world.agent._rollouts.entries) == ["p1"]

    run(tmp_path, main)
