"""Token-capture rows over HTTP, for a data plane that lives in the trainer's memory.

A policy server puts rows through `HttpSink`; the trainer serves `receiver(plane)`. With
TransferQueue neither is needed: its sink joins the cluster itself.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Any

import httpx
from attrs import frozen
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.data_plane.plane import CaptureSink, Row
from quiesce.participants.gym.client.connections import Connections
from quiesce.participants.gym.client.urls import base_url
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.credentials import bearer
from quiesce.participants.gym.servers.http import limits
from quiesce.participants.gym.servers.http.admission import Admission
from quiesce.participants.gym.servers.http.asgi import answered, json_answer, message_from
from quiesce.participants.gym.servers.http.listening import serving

PATH = "/capture"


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
        inner: A transport in place of the network.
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
        self._http = httpx.AsyncClient(
            base_url=base_url(url, "HttpSink"),
            headers={} if authorization is None else {b"authorization": authorization},
            timeout=timeout_s,
            transport=inner or Connections(),
        )

    async def put(self, key: str, row: Row) -> None:
        """Send a row, and return once it is in the trainer's data plane.

        Raises:
            TimeoutError: The trainer did not respond in time.
            OSError: The trainer is unreachable, or refused the row.
        """
        try:
            reply = await self._http.post(PATH, json={"key": key, "row": dict(row)})
        except httpx.TimeoutException as error:
            raise TimeoutError(f"capture row {key}: the trainer did not answer") from error
        except httpx.TransportError as error:
            raise ConnectionError(f"capture row {key}: no trainer there: {error}") from error
        if reply.status_code != 200:
            raise OSError(f"capture row {key} was refused: {reply.status_code} {reply.text}")

    async def close(self) -> None:
        """Close the connections to the trainer."""
        await self._http.aclose()


def receiver(plane: CaptureSink, token: str) -> Starlette:
    """The trainer's side: POST /capture {"key", "row"} puts one row into `plane`."""
    admission = Admission(token)

    async def put(request: Request) -> Response:
        admission.check(request, without="")
        captured = await message_from(request, _Captured, "not a capture row", limits.ROW_BYTES)
        try:
            await plane.put(captured.key, captured.row)
        except ValueError as error:
            why = f"not a capture row: {error}"
            raise Refused(wire.BAD_REQUEST, why[: limits.DETAIL]) from error
        return json_answer({})

    async def answer(request: Request) -> Response:
        return await answered(put(request))

    return Starlette(routes=[Route(PATH, answer, methods=["POST"])])


def receiving(plane: CaptureSink, token: str, port: int) -> AbstractAsyncContextManager[str]:
    """Return a context manager that receives rows from `HttpSink`s, and yields the URL for them.

    It listens on 127.0.0.1, in the current event loop.

    Args:
        plane: Where to put the rows.
        token: The bearer token that senders must present.
        port: The port to listen on. 0 picks a free one.

    Raises:
        OSError: The port is in use.
    """
    return serving(receiver(plane, token), port)
