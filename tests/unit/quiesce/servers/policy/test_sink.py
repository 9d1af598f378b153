"""HttpSink.put returns only once the row is in the trainer's data plane, or raises the reason."""

from __future__ import annotations

import asyncio
import signal
from array import array
from collections.abc import Awaitable, Callable
from typing import Any

import httpx
import pytest
from starlette.responses import Response

from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.data_plane.packed import SharedPrefix, unpack_row
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.servers.policy import sink
from quiesce.servers.policy.sink import PATH, HttpSink, receiver, receiving
from tests.gym_world import Rows

TOKEN = "secret"


def through(
    transport: httpx.AsyncBaseTransport,
    act: Callable[[HttpSink], Awaitable[None]],
    token: str = TOKEN,
) -> None:
    async def main() -> None:
        sink = HttpSink("http://trainer", token, inner=transport)
        try:
            await act(sink)
        finally:
            await sink.close()

    asyncio.run(main())


def served(plane: MemoryDataPlane) -> httpx.ASGITransport:
    return httpx.ASGITransport(receiver(plane, TOKEN))


def test_a_row_arrives_intact() -> None:
    plane = MemoryDataPlane()
    row = {"token_ids": [1, 2], "logprobs": [-0.5, -1.25], "version": 3}
    through(served(plane), lambda sink: sink.put("p0_g0/call-1", row))
    assert asyncio.run(plane.get_rows(CAPTURE, ["p0_g0/call-1"])) == {"p0_g0/call-1": row}


def test_the_receiver_leaves_the_trainers_sigterm_handler_in_place() -> None:
    """A trainer that is told to stop saves first, and rows must keep arriving for that save."""

    async def main() -> None:
        before = signal.getsignal(signal.SIGTERM)
        async with receiving(MemoryDataPlane(), TOKEN, 0) as url:
            sink = HttpSink(url, TOKEN)
            await sink.put("p0_g0/call-1", {"x": 1})
            assert signal.getsignal(signal.SIGTERM) is before
            await sink.close()

    asyncio.run(main())


def test_a_wrong_token_changes_nothing() -> None:
    plane = MemoryDataPlane()
    with pytest.raises(OSError, match=r"p0_g0/call-1 was refused: 401 .*bearer token"):
        through(served(plane), lambda sink: sink.put("p0_g0/call-1", {"x": 1}), token="wrong")
    assert plane.calls == 0


@pytest.mark.parametrize("row", [{}, {"x": None}, {"x": [[1], [1, 2]]}])
def test_an_invalid_row_is_refused_with_its_key(row: Any) -> None:
    plane = MemoryDataPlane()
    with pytest.raises(OSError, match=r"refused: 400 .*not a capture row.*p0_g0/call-1"):
        through(served(plane), lambda sink: sink.put("p0_g0/call-1", row))


@pytest.mark.parametrize(
    ("token", "body", "status"),
    [
        (TOKEN, b"{", 400),
        (TOKEN, b"[]", 400),
        (TOKEN, b'{"key": "k"}', 400),
        ("schlüssel", b'{"key": "k", "row": {"x": 1}}', 401),
    ],
)
async def test_a_malformed_body_or_token_gets_an_error_status(
    token: str, body: bytes, status: int
) -> None:
    transport = served(MemoryDataPlane())
    headers = [
        (b"authorization", f"Bearer {token}".encode()),
        (b"content-type", b"application/json"),
    ]
    async with httpx.AsyncClient(transport=transport, base_url="http://t") as http:
        assert (await http.post(PATH, content=body, headers=headers)).status_code == status


@pytest.mark.parametrize(
    ("failure", "raised"),
    [(httpx.ReadTimeout("late"), TimeoutError), (httpx.ConnectError("nobody"), ConnectionError)],
)
def test_an_unreachable_trainer_raises_an_os_error(
    failure: Exception, raised: type[OSError]
) -> None:
    def away(_: httpx.Request) -> httpx.Response:
        raise failure

    with pytest.raises(raised, match="capture row k"):
        through(httpx.MockTransport(away), lambda sink: sink.put("k", {"x": 1}))


# -- packed rows -----------------------------------------------------------------------------------

PROMPT = list(range(1000))
BASE = {"prompt_token_ids": PROMPT[:900], "token_ids": PROMPT[900:950]}
SHARED = SharedPrefix("call-1", 950)
ROW = {
    "prompt_token_ids": array("i", PROMPT),
    "finish_reason": "stop\n\ud800",
    "logprobs": array("d", [-0.1, -0.0]),
    "token_ids": array("i"),
    "span_lengths": [2],
}


class Measured(httpx.ASGITransport):
    def __init__(self, app: Any) -> None:
        super().__init__(app)
        self.sizes: list[int] = []

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        self.sizes.append(len(request.content))
        return await super().handle_async_request(request)


@pytest.mark.parametrize(
    ("base", "whole"),
    [
        (BASE, [False]),
        (None, [False, True]),
        (BASE | {"token_ids": [*PROMPT[900:949], 7]}, [False, True]),
        (BASE | {"token_ids": []}, [False, True]),
        ({"prompt_token_ids": [0.5]}, [False, True]),
        ({"x": 1}, [False, True]),
    ],
    ids=["equal", "missing", "different", "shorter", "no ids", "no prompt"],
)
async def test_a_prompt_is_sent_in_full_only_if_its_base_does_not_match(base, whole) -> None:
    plane = MemoryDataPlane()
    if base is not None:
        await plane.put("call-1", base)
    network = Measured(receiver(plane, TOKEN))
    await HttpSink("http://trainer", TOKEN, inner=network).put_capture("call-2", ROW, SHARED)
    assert repr(await plane.get_rows(CAPTURE, ["call-2"])) == repr({"call-2": unpack_row(ROW)})
    assert [size > 4 * len(PROMPT) for size in network.sizes] == whole


@pytest.mark.parametrize("only_json", [False, True])
async def test_a_receiver_that_needs_complete_rows_costs_one_extra_request(only_json) -> None:
    rows = Rows()
    current = receiver(rows, TOKEN)

    async def app(scope: Any, receive: Any, send: Any) -> None:
        refused = only_json and (b"content-type", b"application/json") not in scope["headers"]
        await (Response(status_code=415) if refused else current)(scope, receive, send)

    network = Measured(app)
    sink = HttpSink("http://trainer", TOKEN, inner=network)
    for key in ("call-2", "call-3"):
        await sink.put_capture(key, ROW, SHARED)
    assert repr(rows.rows) == repr(dict.fromkeys(("call-2", "call-3"), unpack_row(ROW)))
    assert len(network.sizes) == 3


ENCODED = sink.encode("k", ROW, None)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        ENCODED[:-1],
        ENCODED + b"\0",
        ENCODED.replace(b'"d"', b'"u"', 1),
        ENCODED.replace(b"[2]", b"{}", 1),
        sink.encode("k", {"logprobs": array("d", [float("nan")])}, None),
    ],
    ids=["empty", "cut", "longer", "unknown type", "no column", "not finite"],
)
async def test_a_damaged_binary_row_is_refused(body: bytes) -> None:
    plane = MemoryDataPlane()
    headers = {"authorization": f"Bearer {TOKEN}", "content-type": sink.CONTENT_TYPE}
    async with httpx.AsyncClient(transport=served(plane), base_url="http://t") as http:
        assert (await http.post(PATH, content=body, headers=headers)).status_code == 400
    assert await plane.keys(CAPTURE) == {}
