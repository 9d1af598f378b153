"""Sends token-capture rows over HTTP to a data plane in the trainer's memory.

A policy server sends rows through `HttpSink`, and the trainer serves `receiver(plane)`.
TransferQueue needs neither, because its sink joins the cluster itself. The binary form of a row is
a line of JSON, and then the bytes of its arrays.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import sys
from array import array
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any, Literal, cast

import httpx
from attrs import asdict, frozen
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.packed import (
    GENERATED,
    PROMPT,
    PackedPlane,
    PackedRow,
    SharedPrefix,
    put_capture,
    supports_packed,
    unpack,
    unpack_row,
)
from quiesce.participants.data_plane.plane import CAPTURE, CaptureSink, Row
from quiesce.participants.data_plane.tokens import TOKEN_BYTES, TOKEN_TYPE, TokenSpans
from quiesce.participants.gym.client.connections import ConnectionPool, MinimalClient, with_login
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import wire
from quiesce.servers.http import limits
from quiesce.servers.http.admission import Admission
from quiesce.servers.http.asgi import (
    LOOPBACK,
    handle_errors,
    json_response,
    parse_message,
    read_body,
    read_message,
)
from quiesce.servers.http.listening import serving
from quiesce.util.json_values import json_of, mapping
from quiesce.util.secrets import bearer

# A receiver with another byte order rejects this type, and is then sent JSON instead.
CONTENT_TYPE = f"application/x-quiesce-row-{sys.byteorder}-endian"
_TYPECODES = ("i", "q", "d")

PATH = "/capture"
COMPLETES_PROMPTS = "completes_prompts"  # in a response: whether the plane can read base rows

# -- the binary form of a row ----------------------------------------------------------------------


@frozen
class _OmittedPrefix:
    """The ids that were left out of a prompt, because the capture row `key` begins with them."""

    key: str
    length: int
    sha256: str


@frozen
class _Array:
    column: str
    typecode: Literal["i", "q", "d"]
    size_bytes: int


@frozen
class _Head:
    """The line of JSON. `row` has null in place of each array, to preserve the column order."""

    key: str
    row: dict[str, Any]
    arrays: tuple[_Array, ...]
    prefix: _OmittedPrefix | None


def encode(key: str, row: PackedRow, base: SharedPrefix | None) -> bytes:
    """Encode a token row for the trainer, as a JSON line followed by its arrays' raw bytes.

    The prompt ids that it shares with the earlier row `base` are omitted.
    """
    arrays, prefix = dict(_arrays_in(row)), None
    if base is not None and PROMPT in arrays and arrays[PROMPT].typecode == TOKEN_TYPE:
        digest = hashlib.sha256(memoryview(arrays[PROMPT])[: base.length]).hexdigest()
        prefix, arrays[PROMPT] = _OmittedPrefix(*base, digest), arrays[PROMPT][base.length :]
    head = _Head(
        key,
        {name: None if name in arrays else unpack(value) for name, value in row.items()},
        tuple(
            _Array(name, values.typecode, len(values) * values.itemsize)
            for name, values in arrays.items()
        ),
        prefix,
    )
    line = json.dumps(head, default=lambda part: asdict(part, recurse=False), allow_nan=False)
    return b"".join([line.encode(), b"\n", *arrays.values()])


def _arrays_in(row: PackedRow) -> Iterator[tuple[str, Any]]:
    """Yield the name and array of each column that can be sent as raw bytes."""
    for name, value in row.items():
        if isinstance(value, TokenSpans):
            yield name, value.toarray()
        elif isinstance(value, array) and value.typecode in _TYPECODES:
            yield name, value


def _decode(body: bytes) -> tuple[str, dict[str, Any], _OmittedPrefix | None]:
    """Parse a binary token row, and return its key, its columns and its omitted prefix.

    The prefix refers to prompt ids in an earlier row, or is None. Raises Refused or ValueError.
    """
    line, _, data = body.partition(b"\n")
    head, start = parse_message(_Head, line, "not a capture row"), 0
    sizes = [part.size_bytes for part in head.arrays]
    if sum(sizes) != len(data) or min(sizes, default=0) < 0:
        raise ValueError(
            f"the array sizes in a token row's header do not add up to the {len(data)} bytes that "
            "follow it"
        )
    for part in head.arrays:
        numbers = array(part.typecode, data[start : start + part.size_bytes])
        if part.typecode == "d" and not all(map(math.isfinite, numbers)):
            raise ValueError(
                f"column {part.column!r} of a token row has a number that is not finite"
            )
        head.row[part.column], start = numbers, start + part.size_bytes
    return head.key, head.row, head.prefix


def _with_full_prompt(row: PackedRow, prefix: _OmittedPrefix, base: PackedRow) -> PackedRow | None:
    """Return the row with its whole prompt, or None if `base` does not begin with the prefix."""
    try:
        known = _token_bytes(base[PROMPT]) + _token_bytes(base.get(GENERATED, ()))
        shared, rest = known[: prefix.length * TOKEN_BYTES], _token_bytes(row[PROMPT])
    except (KeyError, TypeError, OverflowError):  # These rows have no token ids.
        return None
    if len(shared) != prefix.length * TOKEN_BYTES:
        return None
    if hashlib.sha256(shared).hexdigest() != prefix.sha256:
        return None
    return {**row, PROMPT: array(TOKEN_TYPE, shared + rest)}


def _token_bytes(ids: Any) -> bytes:
    return (ids if isinstance(ids, TokenSpans) else array(TOKEN_TYPE, ids)).tobytes()


# -- sending and receiving -------------------------------------------------------------------------


@frozen
class _Captured:
    """The body of a request."""

    key: str
    row: dict[str, Any]


class HttpSink:
    """A `CaptureSink` that sends a policy server's rows to the trainer over HTTP.

    Args:
        url: The URL that `receiving` yields in the trainer.
        token: The token that was passed to `receiving`.
        timeout_s: The time limit of each `put`.
        inner: An httpx transport to use instead of the network.
    """

    def __init__(
        self,
        url: str,
        token: str,
        *,
        timeout_s: float = 60.0,
        inner: httpx.AsyncBaseTransport | None = None,
    ) -> None:
        authorization = bearer(token)
        self._url = str(base_url(url, "HttpSink")).rstrip("/") + PATH
        if login := with_login(httpx.Request("POST", self._url)).headers.get("authorization"):
            authorization = login.encode()
        self._http = MinimalClient(inner or ConnectionPool(keep_idle=True), authorization)
        self._timeout_s = timeout_s
        self._takes_binary = self._completes_prompts = True  # until the receiver says otherwise

    async def put(self, key: str, row: Row) -> None:
        """Send a row, and return once it is in the trainer's data plane.

        Raises:
            TimeoutError: The trainer did not respond in time.
            OSError: The trainer is unreachable, or refused the row.
        """
        body = json.dumps({"key": key, "row": dict(row)}, separators=(",", ":"), allow_nan=False)
        _check(key, await self._post(key, body.encode(), "application/json"))

    async def put_capture(self, key: str, row: PackedRow, base: SharedPrefix | None) -> None:
        """Send a row like `put`, but with its arrays in binary form.

        Args:
            key: The row's key.
            row: The row, with token ids and logprobs as arrays.
            base: The prefix that its prompt shares with an earlier row. Those ids are not sent
                again.
        """
        if not self._takes_binary:
            await self.put(key, unpack_row(row))
            return
        base = base if base and base.length and self._completes_prompts else None
        reply = await self._post(key, encode(key, row, base), CONTENT_TYPE)
        if reply.status_code == httpx.codes.UNSUPPORTED_MEDIA_TYPE:
            self._takes_binary = False
            await self.put_capture(key, row, None)
        elif reply.status_code == httpx.codes.CONFLICT and base is not None:
            await self.put_capture(key, row, None)
        else:
            _check(key, reply)
            self._completes_prompts = bool(mapping(json_of(reply.content)).get(COMPLETES_PROMPTS))

    async def _post(self, key: str, body: bytes, content_type: str) -> httpx.Response:
        """Post an encoded row to the trainer. Raises TimeoutError or ConnectionError."""
        headers = {"content-type": content_type}
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._http.request("POST", self._url, body, **headers)
        except (TimeoutError, httpx.TimeoutException) as error:
            raise TimeoutError(f"capture row {key}: the job did not answer") from error
        except httpx.TransportError as error:
            raise ConnectionError(
                f"Could not reach the job to store capture row {key}: {error}"
            ) from error

    async def close(self) -> None:
        """Close the connections to the trainer."""
        await self._http.transport.aclose()


def _check(key: str, reply: httpx.Response) -> None:
    """Raise OSError unless the trainer accepted the row with this key."""
    if reply.status_code != httpx.codes.OK:
        raise OSError(f"capture row {key} was refused: {reply.status_code} {reply.text}")


def receiver(plane: CaptureSink, token: str) -> Starlette:
    """Return the trainer's app, whose POST /capture puts a JSON or binary row into `plane`."""
    admission = Admission(token)

    async def put(request: Request) -> Response:
        """Authenticate a request, and store the row in its body."""
        admission.check(request, remote_error="")
        limit_bytes = limits.ROW_BYTES
        try:
            if request.headers.get("content-type") == CONTENT_TYPE:
                await _put_binary(plane, await read_body(request, limit_bytes))
                return json_response({COMPLETES_PROMPTS: supports_packed(plane, "get_packed")})
            captured = await read_message(request, _Captured, "not a capture row", limit_bytes)
            await plane.put(captured.key, captured.row)
        except ValueError as error:
            why = f"not a capture row: {error}"
            raise Refused(wire.BAD_REQUEST, why[: limits.DETAIL]) from error
        return json_response({})

    async def handle(request: Request) -> Response:
        """Store the request's row, and turn refusals and I/O errors into responses."""
        return await handle_errors(put(request))

    return Starlette(routes=[Route(PATH, handle, methods=["POST"])])


async def _put_binary(plane: CaptureSink, body: bytes) -> None:
    """Store a binary row. Raises Refused(conflict) if it must be resent with its full prompt."""
    key, row, prefix = _decode(body)
    if prefix is None:
        await put_capture(plane, key, row)
    elif complete := _with_full_prompt(row, prefix, await _capture_row(plane, prefix.key)):
        await put_capture(plane, key, complete, SharedPrefix(prefix.key, prefix.length))
    else:
        raise Refused(
            wire.CONFLICT,
            "This token row omits a prompt prefix that it shares with an earlier row, but that row "
            "is missing or differs. Send the whole prompt.",
        )


async def _capture_row(plane: CaptureSink, key: str) -> PackedRow:
    """Read a token row from the store `plane`. Return {} if the row is missing.

    A store without `get_packed` also gives {}, because reading from it would be too slow.
    """
    if not supports_packed(plane, "get_packed"):
        return {}
    try:
        return (await cast("PackedPlane", plane).get_packed(CAPTURE, [key]))[key]
    except KeyError:
        return {}


def receiving(
    plane: CaptureSink, token: str, port: int, *, host: str = LOOPBACK
) -> AbstractAsyncContextManager[str]:
    """Return a context manager that receives rows from `HttpSink`s, and yields the URL for them.

    It listens in the current event loop.

    Args:
        plane: Where to put the rows.
        token: The bearer token that senders must present.
        port: The port to listen on. 0 picks a free one.
        host: The address to listen on. Give another one for policy servers on other hosts.

    Raises:
        OSError: The port is in use.
    """
    return serving(receiver(plane, token), port, host)
