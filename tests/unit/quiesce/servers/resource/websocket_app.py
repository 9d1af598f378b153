"""A stateful WebSocket environment."""

from __future__ import annotations

import asyncio
import random

from starlette.applications import Starlette
from starlette.routing import WebSocketRoute


async def concatenate(websocket):
    await websocket.accept(*websocket.scope["subprotocols"])
    await websocket.send_text(f"hello {websocket.query_params.get('name', '')}")
    texts, background = "", []
    while (event := await websocket.receive())["type"] == "websocket.receive":
        match event.get("text"):
            case None:
                await websocket.send_bytes(event["bytes"])
            case "bye":
                await websocket.close(reason="done")
                return
            case "raise":
                raise RuntimeError
            case "later":
                background.append(asyncio.create_task(websocket.send_text("now")))
            case "draw":
                texts += str(await asyncio.get_running_loop().run_in_executor(None, random.random))
            case text:
                texts += text
                await websocket.send_text(texts)


app = Starlette(routes=[WebSocketRoute("/ws", concatenate)])


async def turn(http):
    await http.post("http://policy/v1/completions", json={"prompt": "Go on."})
