"""A bad response for one rollout does not end the others.

The tests use real connections, and responses that an ingress, a restart or another version of the
server could produce.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.plane import TRAIN
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from tests.waiting import hung_up, settle

Answer = Callable[[dict[str, Any]], bytes]  # This maps a request body to a raw HTTP response.
PAGE = b"<html><h1>404: no such service</h1></html>"


def http(body: bytes, status: str = "200 OK", *headers: str) -> bytes:
    lines = (f"HTTP/1.1 {status}", f"content-length: {len(body)}", *headers)
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def result(request: dict[str, Any], **other: Any) -> bytes:
    reply = {
        "rollout_id": request["rollout_id"],
        "attempt_index": request["attempt_index"],
        "result": {"reward": 1.0},
        "result_digest": "d",
        "rows": [],
        "turns": 0,
        "replayed": 0,
        "error": None,
    }
    return json.dumps(reply | other).encode()


def finished(request: dict[str, Any]) -> bytes:
    return http(result(request))


ODD: dict[str, Answer] = {
    "a page of an ingress": lambda _: http(PAGE, "404 Not Found"),
    "a page with status 200": lambda _: http(PAGE),
    "nothing": lambda _: http(b"", "204 No Content"),
    "a login page": lambda _: http(b"", "302 Found", "location: /login"),
    "half a JSON": lambda request: http(result(request)[:40]),
    "an error with status 200": lambda _: http(b'{"error": {"code": "busy", "detail": ""}}'),
    "an unknown code": lambda _: http(b'{"error": {"code": "new", "detail": ""}}', "409 Conflict"),
    "a wrong token": lambda _: http(b'{"error": {"code": "unauthorized"}}', "401 Unauthorized"),
    "too large": lambda _: http(PAGE, "413 Payload Too Large"),
    "no text": lambda _: http(b"\xff\xfe\x00"),
    "no zip": lambda _: http(b"plain", "200 OK", "content-encoding: gzip"),
    "a zip that ends": lambda request: http(
        gzip.compress(result(request))[:40], "200 OK", "content-encoding: gzip"
    ),
    "no HTTP": lambda _: b"SSH-2.0-OpenSSH_9.6\r\n\r\n",
    "a number without end": lambda request: http(b'{"turns": ' + b"9" * 5_000 + b"}"),
    "a list without end": lambda _: http(b"[" * 100_000),
    "another version's": lambda request: http(result(request, more=1)),
    "another rollout's": lambda request: http(result(request, rollout_id="p9_g9")),
}

# Results that cannot be turned into a training row.
UNFIT: dict[str, dict[str, Any]] = {
    "no reward": {"result": {}},
    "a text": {"result": "done"},
    "no number": {"result": {"reward": float("nan")}},
    "a number that no float holds": {"result": {"reward": 10**400}},
}


class Server:
    """Serves POST /run. The first `times` requests for p1_g0 get the response from `odd`."""

    def __init__(self, odd: Answer, times: int) -> None:
        self.odd, self.times = odd, times
        self.asked = list[str]()
        self.writers = list[asyncio.StreamWriter]()

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = int(head.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
                self._answer(head, json.loads(await reader.readexactly(length)), writer)
        except (asyncio.IncompleteReadError, ConnectionError):
            pass
        writer.close()

    def _answer(self, head: bytes, request: dict[str, Any], writer: asyncio.StreamWriter) -> None:
        if not head.startswith(b"POST /run "):
            writer.write(http(b'{"phase": "open"}'))
            return
        self.asked.append(request["rollout_id"])
        if request["rollout_id"] == "p1_g0" and self.times:
            self.times -= 1
            writer.write(self.odd(request))
        else:
            writer.write(finished(request))


@asynccontextmanager
async def job(server: Server, **options: Any) -> AsyncIterator[RlController]:
    """Yield a controller that runs three prompts, with one rollout each, over HTTP."""
    listener = await asyncio.start_server(server.handle, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    gym, tasks = GymCoordinator([GymServer("agent", "a0", url)], None), [{"n": n} for n in range(3)]
    plane, barrier = MemoryDataPlane(), AsyncBarrier()
    rl = RlController(plane, barrier, gym, ListLoader(tasks), group_size=1, **options)
    rl.open_dispatch(frozenset())
    try:
        yield rl
    finally:
        await gym.close()
        await hung_up(listener, server.writers)


async def play(rl: RlController, **options: Any) -> None:
    """Run the pump until it finishes, skipping its sleeps."""

    async def at_once(_: float) -> None:
        await settle(1)

    await RolloutPump(rl, concurrency=3, max_open_groups=3, sleep=at_once, **options).run()


@pytest.mark.parametrize("odd", ODD)
async def test_a_request_is_retried_after_a_malformed_response(
    odd: str, caplog: pytest.LogCaptureFixture
) -> None:
    server = Server(ODD[odd], times=3)
    async with job(server) as rl:
        await play(rl)
        assert rl.conservation()["buffered"] == 3
        assert set(await rl.plane.keys(TRAIN)) == {"p0_g0", "p1_g0", "p2_g0"}
    assert server.asked.count("p1_g0") == 4
    (said,) = (line.message for line in caplog.records if line.levelno == logging.WARNING)
    assert "a0" in said


@pytest.mark.parametrize("odd", ODD)
async def test_a_rollout_that_never_gets_a_result_drops_only_its_own_group(odd: str) -> None:
    server = Server(ODD[odd], times=1_000)
    async with job(server, max_start_overs=1) as rl:
        await play(rl, send_attempts=2)
        assert rl.ledger.totals.dropped == {GAVE_UP: 1}
        assert rl.conservation()["buffered"] == 2
    # An apparent connection failure gets an extra round, because the server may have just returned.
    is_broken = odd in ("nothing", "a login page", "too large", "no zip", "no HTTP")
    assert server.asked.count("p1_g0") == (8 if is_broken else 4)


@pytest.mark.parametrize("unfit", UNFIT)
async def test_a_result_that_cannot_become_a_row_drops_only_its_own_group(unfit: str) -> None:
    server = Server(lambda request: http(result(request, **UNFIT[unfit])), times=1_000)
    async with job(server, max_start_overs=1) as rl:
        await play(rl)
        assert rl.ledger.totals.dropped == {GAVE_UP: 1}
        assert rl.conservation()["buffered"] == 2
        assert set(await rl.plane.keys(TRAIN)) == {"p0_g0", "p2_g0"}
