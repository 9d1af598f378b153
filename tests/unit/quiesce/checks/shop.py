"""A typical tool server with module-level state, and codecs that each have one defect.

The server's own processes import this module. See test_session_check.py.
"""

from __future__ import annotations

import asyncio
import random
import struct
import subprocess
import time
import uuid
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from quiesce.participants.gym.protocol import wire
from quiesce.servers.resource.server import ResourceServer

carts: dict[str, list[str]] = {}
prices: dict[str, int] = {}
handled: list[str] = []  # This state belongs to no particular session.


async def add(request: Request) -> JSONResponse:
    who = request.headers[wire.ROLLOUT]
    carts.setdefault(who, []).append((await request.json())["item"])
    prices[who] = prices.get(who, 0) + random.randrange(1, 1000)
    return JSONResponse({"cart": carts[who], "receipt": uuid.uuid4().hex, "at": time.time()})


async def pay(request: Request) -> JSONResponse:
    return JSONResponse({"sum": prices.get(request.headers[wire.ROLLOUT], 0)})


async def score(request: Request) -> Response:
    """Return 1.0 or 0.5 as a binary float. They differ only in a byte that is not UTF-8."""
    return Response(struct.pack("<d", 1.0 if prices.get(request.headers[wire.ROLLOUT]) else 0.5))


async def count(request: Request) -> JSONResponse:
    handled.append("")
    return JSONResponse(len(handled))


async def broken(request: Request) -> JSONResponse:
    raise RuntimeError("half done")


async def run_code(request: Request) -> JSONResponse:
    ended = subprocess.run(["false"], check=False)  # noqa: ASYNC221  # There is no other caller.
    if ended.returncode != 1:
        raise RuntimeError("nobody told how it ended")
    return JSONResponse("failed")


PATHS = {"/add": add, "/pay": pay, "/count": count, "/break": broken, "/run-code": run_code}
PATHS["/score"] = score
app = Starlette(routes=[Route(path, answer, methods=["POST"]) for path, answer in PATHS.items()])


class Codec:
    def export_session(self, rollout_id: str) -> Any:
        return {"cart": carts.get(rollout_id, []), "price": prices.get(rollout_id, 0)}

    def import_session(self, rollout_id: str, state: Any) -> None:
        carts[rollout_id], prices[rollout_id] = state["cart"], state["price"]

    def drop_session(self, rollout_id: str) -> None:
        carts.pop(rollout_id, None)
        prices.pop(rollout_id, None)


class ForgetsThePrice(Codec):
    def export_session(self, rollout_id: str) -> Any:
        return {"cart": carts.get(rollout_id, []), "price": 0}


class ReadsHalf(Codec):
    def import_session(self, rollout_id: str, state: Any) -> None:
        carts[rollout_id] = state["cart"]


class KeepsThePrice(Codec):
    def drop_session(self, rollout_id: str) -> None:
        carts.pop(rollout_id, None)


class WritesASet(Codec):
    def export_session(self, rollout_id: str) -> Any:
        return {"cart": set(carts.get(rollout_id, []))}


class Awaits(Codec):
    async def export_session(self, rollout_id: str) -> Any:
        await asyncio.sleep(0.1)
        return super().export_session(rollout_id)


def awaits(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, Awaits(), root=root, token=token)


def right(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, Codec(), root=root, token=token)


def forgets_the_price(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, ForgetsThePrice(), root=root, token=token)


def reads_half(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, ReadsHalf(), root=root, token=token)


def keeps_the_price(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, KeepsThePrice(), root=root, token=token)


def writes_a_set(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, WritesASet(), root=root, token=token)


def replayed(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, mode="replay", root=root, token=token)


def no_state(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, mode="stateless", root=root, token=token)


def unsaved(root: Path, token: str) -> ResourceServer:
    return ResourceServer("shop", app, root=root, token=token)


def fails(root: Path, token: str) -> ResourceServer:
    raise KeyError("DATABASE")
