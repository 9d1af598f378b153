"""An environment with room for a limited number of sessions."""

from __future__ import annotations

import random
import uuid

from starlette.responses import Response
from starlette.websockets import WebSocket


class Room:
    """An environment with few places. Its replies show the random numbers of its session."""

    def __init__(self, refusal, places):
        self.refusal = refusal
        self.places = places

    async def __call__(self, scope, receive, send):
        socket = WebSocket(scope, receive, send)
        name = uuid.uuid4().hex
        random.seed(random.random())
        if self.places <= 0:
            await self.refuse(socket)
            return
        self.places -= 1
        await socket.accept()
        async for text in socket.iter_text():
            name += text
            await socket.send_text(f"{name} {random.random()}")
        self.places += 1

    async def refuse(self, socket):
        if self.refusal == "handshake":
            await socket.send_denial_response(Response(status_code=429))
            return
        await socket.accept()
        if self.refusal == "late":
            await socket.receive()
            await socket.close(1013)
        else:
            await socket.send_json({"type": "error", "data": {"code": self.refusal}})
