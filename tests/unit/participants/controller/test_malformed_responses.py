"""A bad response for one rollout does not end the others.

The tests use real connections, and responses that an ingress, a restart or another version of the
server could produce.
"""

from __future__ import annotations

import gzip
import logging
from typing import Any

import pytest

from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.data_plane.plane import TRAIN
from tests.unit.participants.controller.scripted_server import (
    Answer,
    Server,
    http,
    job,
    play,
    result,
)

PAGE = b"<html><h1>404: no such service</h1></html>"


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
