"""Sends a call to a model on another host through an aiohttp session's own connector."""

from __future__ import annotations

import asyncio
import json
import ssl
from typing import Any

import aiohttp
from aiohttp.connector import Connection
from attrs import evolve, frozen

from quiesce.replay.other_hosts import ArrivingBody, OnPiece, on_loop
from quiesce.storage.journal.journal import Failure
from quiesce.util.reply import Reply


class _UnpooledResponse(aiohttp.ClientResponse):
    """Closes its connection. A session that closes would wait for it, but not in a replay."""

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        assert connection.protocol is not None
        connection.protocol.force_close()
        return await super().start(connection)


@frozen
class AiohttpSender:
    """The `Sender` of an aiohttp request. A failure's message is the error's arguments as JSON."""

    connector: aiohttp.BaseConnector
    request: aiohttp.ClientRequest
    body: bytes
    timeout: aiohttp.ClientTimeout
    loop: asyncio.AbstractEventLoop

    async def send(self, on_piece: OnPiece | None = None) -> Reply | Failure:
        try:
            return await on_loop(self.loop, lambda: self._send(on_piece))
        except Exception as error:  # noqa: BLE001  The connector may be user code.
            return Failure(type(error).__name__, json.dumps(_arguments(error), default=str))

    def with_body(self, body: bytes) -> AiohttpSender:
        return evolve(self, body=body)

    def is_lasting(self) -> bool:
        is_plain = type(self.connector) is aiohttp.TCPConnector
        return is_plain and self.loop is asyncio.get_running_loop()

    def error_of(self, failure: Failure) -> Exception:
        kind: type[Exception] = getattr(aiohttp, failure.kind, aiohttp.ClientError)
        arguments = json.loads(failure.message)
        if issubclass(kind, aiohttp.ClientConnectorCertificateError):
            return kind(self.request.connection_key, ssl.SSLCertVerificationError(*arguments))
        if issubclass(kind, aiohttp.ClientConnectorError):
            return kind(self.request.connection_key, OSError(*arguments))
        if issubclass(kind, aiohttp.ClientResponseError):
            status, message = arguments
            return kind(self.request.request_info, (), status=status, message=message)
        return kind(*arguments)

    async def _send(self, on_piece: OnPiece | None) -> Reply:
        request = self.request
        headers = request.headers.copy()
        headers.popall("transfer-encoding", None)  # Here the body is complete.
        headers.popall("content-length", None)
        connector = self.connector
        if connector.closed and type(connector) is aiohttp.TCPConnector:  # A probe outlives it.
            connector = aiohttp.TCPConnector(ssl=connector._ssl, family=connector._family)
        session = aiohttp.ClientSession(
            connector=connector,
            connector_owner=connector is not self.connector,
            response_class=_UnpooledResponse,
            skip_auto_headers=("accept", "accept-encoding", "content-type", "user-agent"),
            # The agent's session applies the total limit itself.
            timeout=evolve(self.timeout, total=None),
        )
        async with session:
            response = await session.request(
                request.method,
                request.url,
                headers=headers,
                data=self.body or None,
                allow_redirects=False,
                ssl=request.ssl,
                server_hostname=request.server_hostname,
                proxy=request.proxy,
                proxy_auth=request.proxy_auth,
                proxy_headers=request.proxy_headers,
            )
            body = ArrivingBody(response.status, response.raw_headers, on_piece)
            async with response:
                async for piece in response.content.iter_any():
                    body.add(piece)  # To stop it, its task is cancelled.
        return body.reply()


def _arguments(error: Exception) -> tuple[Any, ...]:
    """Return what `error_of` needs besides the request."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return error.certificate_error.args
    if isinstance(error, aiohttp.ClientConnectorError):
        return error.os_error.args
    if isinstance(error, aiohttp.ClientResponseError):
        return error.status, error.message
    return error.args
