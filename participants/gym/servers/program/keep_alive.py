"""Keeps a program's connection alive while its model call takes long (P19)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from starlette.responses import Response

from quiesce.participants.gym.protocol.reply import whole_number
from quiesce.participants.gym.servers.http import sse
from quiesce.participants.gym.servers.policy.formats import format_of, messages
from quiesce.participants.gym.servers.program.requests import Request

INTERVAL_S = 10.0
LATEST_START_S = 200.0  # Node and Bun wait 300 s for a response, whatever the client's timeout is


class KeepAlive:
    """Sends one response, preceded by keep-alives if it takes long.

    Attributes:
        begun: Whether status 200 has been sent ahead of the reply.
    """

    def __init__(self, send: Any) -> None:
        self._send, self.begun = send, False

    async def run(self, request: Request, headers: Mapping[str, str]) -> None:
        """Send filler bytes that clients ignore, until cancelled.

        It waits first, so that a quick reply keeps its own status and headers.
        """
        content_type, filler = _filler(request, headers)
        await asyncio.sleep(_start_s(headers))
        self.begun = True
        head = [(b"content-type", content_type)]
        await self._send({"type": "http.response.start", "status": 200, "headers": head})
        while True:
            await self._send({"type": "http.response.body", "body": filler, "more_body": True})
            await asyncio.sleep(INTERVAL_S)

    async def finish(self, response: Response, scope: Any, receive: Any) -> None:
        """Send the response, or break the connection if it is an error and 200 was sent.

        The broken connection makes the client retry.
        """
        if not self.begun:
            await response(scope, receive, self._send)
        elif response.status_code < 400:
            await self._send({"type": "http.response.body", "body": response.body})


def _start_s(headers: Mapping[str, str]) -> float:
    """Return the delay before the first keep-alive.

    The later status 200 is sent, the fewer errors lose their own status. The OpenAI and Anthropic
    SDKs announce their timeout in a header.
    """
    timeout = headers.get("x-stainless-read-timeout") or headers.get("x-stainless-timeout", "")
    timeout_s = whole_number(timeout.partition(".")[0])
    return min(timeout_s / 2, LATEST_START_S) if timeout_s else INTERVAL_S


def _filler(request: Request, headers: Mapping[str, str]) -> tuple[bytes, bytes]:
    """Return a content type, and bytes that may come before a reply of that type."""
    api = format_of(request.path, request.body)
    if not api.streams(request.body):
        return b"application/json", b" "
    filler = b": keep-alive\n\n"
    if api is messages.FORMAT:
        filler = sse.event_of({"type": "ping"})
    elif headers.get("originator", "").startswith("codex"):
        # Codex's timer ignores comments. Only Codex gets this event, because the OpenAI SDK
        # rejects any event that precedes the stream's real first one.
        filler = sse.event_of({"type": "keepalive"})
    return b"text/event-stream", filler
