"""Malicious requests: malformed ids, paths and URLs, and abuse of HTTP over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from typing import Any

import httpx
import pytest

from quiesce.checks import virtual_time
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import limits
from quiesce.servers.policy.server import PolicyServer
from quiesce.util import strict
from tests.gym_world import (
    KINDS,
    TOKEN,
    GymHarness,
    Rows,
    code,
    commit,
    fence,
    folder_of,
    prepare,
    run_request,
    send,
    stage,
)
from tests.integration.http_support import serving
from tests.security.support import PARSERS, raw

NO_IDS = ["", ".", "..", "../p1", "/etc/passwd", "p1/../p2", "p1\n", "p\x00", "\ud800", "~root",
          "é", "p1 ", "%2e%2e%2f", "file:///etc", "..\\x", "p" * 201]  # fmt: skip
PROMPT = "a secret prompt of somebody, and as long as prompts are"


@pytest.mark.tries("an id that would be a path")
@pytest.mark.parametrize("bad", NO_IDS)
def test_malformed_rollout_ids_are_refused_in_bodies_and_headers(tmp_path, bad, tried):
    async def main() -> None:
        world = GymHarness(tmp_path / "root")
        run = json.dumps(strict.write(run_request()) | {"rollout_id": bad})
        retire = json.dumps({"incarnation": 1, "rollouts": ["p1_g0", bad]})
        answers = [await world.clients["agent"].post("/run", content=run)]
        answers += [await world.clients[kind].post(wire.RETIRE, content=retire) for kind in KINDS]
        # Some of the ids cannot be sent in a header at all.
        with contextlib.suppress(UnicodeEncodeError, httpx.LocalProtocolError):
            marks = {wire.ROLLOUT: bad.encode("latin-1", "strict"), wire.RUN: "1.0"}
            answers += [
                await world.clients[kind].post("/add", content="{}", headers=marks)
                for kind in ("policy", "resource")
            ]
        for answer in answers:
            assert code(answer) == (400, wire.BAD_REQUEST)
            tried()
        assert list(tmp_path.rglob("*")) == []

    asyncio.run(main())


@pytest.mark.tries("a file outside of the snapshot")
@pytest.mark.parametrize(
    "path", ["../../secret", "/etc/passwd", "gym/agent/agent0/../../../../secret", "gym", ""]
)
def test_no_file_outside_of_a_snapshot_is_read(tmp_path, path, tried):
    (tmp_path / "secret").write_text(PROMPT)

    async def main() -> None:
        world = GymHarness(tmp_path / "root")
        world.root.mkdir()
        snapshot, saved = await world.save(fence(1))
        await world.release(fence(1))
        for kind in KINDS:
            await world.ask(kind, "fence", wire.FenceOff(fence=fence(2), lease_s=60, **LIMIT))
            await world.ask(kind, "drain", wire.Drain(fence=fence(2), **LIMIT))
            entry = strict.write(saved[kind].files[0]) | {"path": path}
            body = strict.write(stage(fence(2), snapshot, ())) | {"files": [entry]}
            answer = await world.clients[kind].post(f"{wire.CHECKPOINT}/restore", json=body)
            assert answer.status_code in (400, 409)
            assert PROMPT not in answer.text
            tried()

    asyncio.run(main())


LIMIT: dict[str, Any] = {"label": "test", "timeout_s": 9.0}


@pytest.mark.tries("a content type that is not JSON")
@pytest.mark.parametrize(
    "given", ["", "text/plain", "application/x-www-form-urlencoded", "multipart/form-data"]
)
def test_other_content_types_are_refused(tmp_path, given, tried):
    """A form on any web page can send these content types."""

    async def main() -> None:
        world = GymHarness(tmp_path)
        body = json.dumps(strict.write(prepare(fence(1))))
        for kind in KINDS:
            for route in world.servers[kind].app.routes:
                answer = await world.clients[kind].post(
                    route, content=body, headers={"content-type": given}
                )
                assert code(answer) == (415, wire.NOT_JSON)
                tried()

    asyncio.run(main())


@pytest.mark.tries("a body that never ends arriving")
@pytest.mark.parametrize("kind", KINDS)
def test_a_slow_request_body_times_out(tmp_path, kind, tried):
    async def slow() -> Any:
        while True:
            yield b" "
            await asyncio.sleep(1.0)

    async def main() -> None:
        client = GymHarness(tmp_path).clients[kind]
        begun_s = asyncio.get_running_loop().time()
        answer = await client.post(f"{wire.CHECKPOINT}/prepare", content=slow())
        assert code(answer) == (400, wire.BAD_REQUEST)
        assert asyncio.get_running_loop().time() - begun_s <= limits.BODY_TIMEOUT_S + 1
        tried()

    virtual_time.run(main())


@pytest.mark.parametrize("parser", PARSERS)
@pytest.mark.tries("a request that names whom to call")
@pytest.mark.parametrize(
    "target", ["http://evil.example/v1/models", "//evil.example/v1/models", "evil.example/v1",
               "/v1/../../x", "/@evil.example/", "/v1/models?url=http://evil.example"]
)  # fmt: skip
def test_a_policy_server_only_calls_its_upstream(tmp_path, parser, target, tried):
    called: list[httpx.URL] = []

    def answer(request: httpx.Request) -> httpx.Response:
        called.append(request.url)
        return httpx.Response(200, json={})

    network = httpx.MockTransport(answer)
    server = PolicyServer("p", "http://up:1/base", Rows(), tmp_path, TOKEN, inner=network)
    with serving({"policy": server.app}, parser) as urls:
        for method in ("GET", "POST"):
            assert b"HTTP/1.1 " in raw(urls["policy"], f"{method} {target} HTTP/1.1", b"")
            tried()
        raw(urls["policy"], "GET /v1/models HTTP/1.1", b"")
    assert {(url.host, url.port) for url in called} == {("up", 1)}


@pytest.mark.parametrize("parser", PARSERS)
@pytest.mark.tries("two lengths of one body")
def test_a_request_with_conflicting_lengths_gets_a_single_400(tmp_path, parser, tried):
    """Otherwise a proxy and the server could disagree about where the next request begins."""
    token, kind = f"Authorization: Bearer {TOKEN}", "Content-Type: application/json"
    smuggled = f"GET {wire.CAPABILITIES} HTTP/1.1\r\nHost: x\r\n{token}\r\n\r\n".encode()
    with serving({"agent": GymHarness(tmp_path).agent.app}, parser) as urls:
        line = f"POST {wire.CHECKPOINT}/status HTTP/1.1"
        two = ("Content-Length: 4", "Transfer-Encoding: chunked")
        for lengths in (two, ("Content-Length: 4", "Content-Length: 5")):
            answer = raw(urls["agent"], line, b"0\r\n\r\n" + smuggled, token, kind, *lengths)
            assert answer.count(b"HTTP/1.1 ") == 1
            assert b"HTTP/1.1 400" in answer
            tried()


@pytest.mark.tries("a connection that is left half open")
def test_half_open_connections_do_not_block_other_clients(tmp_path, tried):
    async def main(url: str) -> None:
        host, port = url.removeprefix("http://").split(":")
        head = f"POST {wire.CHECKPOINT}/prepare HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n"
        token = f"Authorization: Bearer {TOKEN}\r\n"
        writers = []
        for begun in range(200):
            _, writer = await asyncio.open_connection(host, int(port))
            writer.write((head + (token if begun % 2 else "")).encode())
            writers.append(writer)
            tried()
        async with httpx.AsyncClient(headers={"authorization": f"Bearer {TOKEN}"}) as http:
            assert (await http.get(url + wire.CAPABILITIES, timeout=20)).status_code == 200
        for writer in writers:
            writer.close()

    with serving({"agent": GymHarness(tmp_path).agent.app}) as urls:
        asyncio.run(main(urls["agent"]))


# -- what is told ----------------------------------------------------------------------------------


@pytest.mark.tries("an error that could tell a secret")
def test_errors_and_logs_do_not_leak_tokens_prompts_or_paths(tmp_path, caplog, tried):
    """The code that fails here has access to the token, the prompt and the path."""
    caplog.set_level(logging.INFO)

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
        raise RuntimeError(f"it cannot play {task['say']}")

    async def main() -> list[httpx.Response]:
        world = GymHarness(tmp_path / "root", loop)
        world.root.mkdir()
        agent = world.clients["agent"]
        request = strict.write(run_request(task={"say": PROMPT, "turns": 1}))
        answers = [
            await agent.post("/run", json=request | {"extra": PROMPT}),
            await agent.post("/run", json=request | {"task": PROMPT}),
            await agent.post("/run", json=request | {"expect": PROMPT}),
            await agent.post("/run", json=request | {"attempt_index": PROMPT}),
            await agent.post("/run", content=json.dumps(request) + PROMPT),
            await agent.post("/run", json=request | {"expect": "finished"}),
        ]
        await agent.post("/run", json=request)  # The loop fails. Only the caller gets the reason.
        marks = {wire.ROLLOUT: "p1_g0", wire.RUN: "1.0", wire.LINEAGE: "0", wire.REQUEST: "1"}
        answers.append(await world.clients["resource"].post("/break", json=PROMPT, headers=marks))
        await world.close(fence(1))
        clients, late = world.clients.values(), commit(fence(1))
        # The folder of the commit does not exist.
        answers += [await send(client, "commit", late) for client in clients]
        (world.root / folder_of(fence(1))).write_text("")
        # Now a regular file has the folder's name.
        answers += [await send(client, "commit", late) for client in clients]
        return answers

    for answer in asyncio.run(main()):
        assert answer.status_code >= 400
        for secret in (PROMPT, str(tmp_path), f"Bearer {TOKEN}"):
            assert secret not in answer.text, answer.text
        tried()
    said = "\n".join(map(logging.Formatter().format, caplog.records))
    for secret in (PROMPT, str(tmp_path), f"Bearer {TOKEN}"):
        assert secret not in said, said
