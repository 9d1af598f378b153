"""The model and the capture sink of `benchmarks.program_fleet`, whose servers share one process.

A rollout takes one more turn each time `Model.allow` names it.
"""

from __future__ import annotations

import asyncio
import json
import random
import secrets
import sys
from collections.abc import Iterable
from typing import Any

import httpx

from quiesce.engine.planning import lognormal_factor

TOKEN = secrets.token_hex(16)


class Model(httpx.AsyncBaseTransport):
    """A model that answers a rollout's nth call once n turns are allowed, after `delay_s`."""

    def __init__(
        self, turns: int, reply_bytes: int, delay_s: float = 0.0, *, scattered: bool = False
    ) -> None:
        self._turns, self._text, self._delay_s = turns, "x" * reply_bytes, delay_s
        self._scattered = scattered  # delays vary by call, but are the same in every run
        self._allowed: dict[str, int] = {}
        self._waiting: dict[str, asyncio.Event] = {}
        self._came = asyncio.Event()

    async def asked(self, rollout: str) -> None:
        """Wait until the rollout has sent a call for a turn that is not allowed yet."""
        while rollout not in self._waiting:
            self._came.clear()
            await self._came.wait()

    def allow(self, rollouts: Iterable[str]) -> None:
        """Allow each of these rollouts one more turn."""
        for name in rollouts:
            self._allowed[name] = self._allowed.get(name, self._turns) + 1
            if name in self._waiting:
                self._waiting.pop(name).set()

    def go_on(self, delay_s: float) -> None:
        """Answer every call from now on, each after `delay_s`."""
        self._turns, self._delay_s = sys.maxsize, delay_s
        for event in self._waiting.values():
            event.set()
        self._waiting.clear()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if not request.url.path.startswith("/v1/"):
            return httpx.Response(200)  # the response to /pause and /resume
        payload = json.loads(await request.aread())
        name, turn = payload["user"], payload["turn"]
        while turn > self._allowed.get(name, self._turns):
            self._came.set()
            await self._waiting.setdefault(name, asyncio.Event()).wait()
        if self._delay_s:
            factor = lognormal_factor(random.Random(f"{name} {turn}")) if self._scattered else 1.0
            await asyncio.sleep(self._delay_s * factor)
        tokens = [{"token": "token_id:7", "logprob": -0.5}]
        choice = {"message": {"content": self._text}, "logprobs": {"content": tokens}}
        return httpx.Response(200, json={"choices": [choice]})


class Rows:
    """A capture sink that discards its rows."""

    async def put(self, key: str, row: Any) -> None:
        pass
