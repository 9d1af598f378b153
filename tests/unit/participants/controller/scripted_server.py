"""A controller whose agent server sends scripted HTTP responses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.loader import ListLoader
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import GymServer
from tests.waiting import hung_up, settle

Answer = Callable[[dict[str, Any]], bytes]  # This maps a request body to a raw HTTP response.


def http(body: bytes, status: str = "200 OK", *headers: str) -> bytes:
    lines = (f"HTTP/1.1 {status}", f"content-length: {len(body)}", *headers)
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def result(request: dict[str, Any], **other: Any) -> bytes:
    reply = {
        "rollout_id": request["rollout_id"],
        "attempt_index": request["attempt_index"],
        "result": {"reward": 1.0},
        "result_digest": "d",
        "rows": [],
        "turns": 0,
        "replayed": 0,
        "error": None,
    }
    return json.dumps(reply | other).encode()


def finished(request: dict[str, Any]) -> bytes:
    return http(result(request))


class Server:
    """Serves POST /run. The first `times` requests for p1_g0 get the response from `odd`."""

    def __init__(self, odd: Answer, times: int) -> None:
        self.odd, self.times = odd, times
        self.asked = list[str]()
        self.writers = list[asyncio.StreamWriter]()

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        try:
            while head := await reader.readuntil(b"\r\n\r\n"):
                length = int(head.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
                self._answer(head, json.loads(await reader.readexactly(length)), writer)
        except (asyncio.IncompleteReadError, ConnectionError):
            pass
        writer.close()

    def _answer(self, head: bytes, request: dict[str, Any], writer: asyncio.StreamWriter) -> None:
        if not head.startswith(b"POST /run "):
            writer.write(http(b'{"phase": "open"}'))
            return
        self.asked.append(request["rollout_id"])
        if request["rollout_id"] == "p1_g0" and self.times:
            self.times -= 1
            writer.write(self.odd(request))
        else:
            writer.write(finished(request))


@asynccontextmanager
async def job(server: Server, **options: Any) -> AsyncIterator[RlController]:
    """Yield a controller that runs three prompts, with one rollout each, over HTTP."""
    listener = await asyncio.start_server(server.handle, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    gym, tasks = GymCoordinator([GymServer("agent", "a0", url)], None), [{"n": n} for n in range(3)]
    plane, barrier = MemoryDataPlane(), AsyncBarrier()
    rl = RlController(plane, barrier, gym, ListLoader(tasks), group_size=1, **options)
    rl.open_dispatch(frozenset())
    try:
        yield rl
    finally:
        await gym.close()
        await hung_up(listener, server.writers)


async def play(rl: RlController, **options: Any) -> None:
    """Run the pump until it finishes, skipping its sleeps."""

    async def at_once(_: float) -> None:
        await settle(1)

    await RolloutPump(rl, concurrency=3, max_open_groups=3, sleep=at_once, **options).run()
