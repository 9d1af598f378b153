"""Runs the methods of an async codec in the background, side by side across sessions."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any

from quiesce.servers.hold.codec_stalls import CodecStalls
from quiesce.servers.http.asgi import App, log_raised, serve_non_http
from quiesce.util.logs import logger

log = logger("quiesce.gym.resource")

METHODS = ("export_session", "import_session", "drop_session")
TIMEOUT_S = 600.0  # A rollout's clock stops while it waits, so nothing else would end a hang.


def is_async(codec: object) -> bool:
    return any(inspect.iscoroutinefunction(getattr(codec, name, None)) for name in METHODS)


class CodecQueue:
    """A codec whose methods return at once. Those of one session then run in their order.

    Attributes:
        pending: The last unfinished task of each session.
        errors: Why a session's last import or drop has failed, which leaves its state unknown.
    """

    def __init__(self, codec: Any, stalls: CodecStalls) -> None:
        self.pending: dict[str, asyncio.Task[None]] = {}
        self.errors: dict[str, Exception] = {}
        self._codec = codec
        self._stalls = stalls
        self._exports: dict[str, Any] = {}

    def start_export(self, rollout_id: str, on_ready: Callable[[], None]) -> None:
        """Export a session, and then call `on_ready`, which gets it from `export_session`."""

        async def export() -> None:
            if rollout_id not in self.errors:
                self._exports[rollout_id] = await self._call(self._codec.export_session, rollout_id)
                on_ready()

        self._enqueue(rollout_id, "export_session", export)

    def export_session(self, rollout_id: str) -> Any:
        return self._exports.pop(rollout_id)

    def import_session(self, rollout_id: str, state: Any) -> None:
        work = partial(self._replace, self._codec.import_session, rollout_id, state)
        self._enqueue(rollout_id, "import_session", work)

    def drop_session(self, rollout_id: str) -> None:
        work = partial(self._replace, self._codec.drop_session, rollout_id)
        self._enqueue(rollout_id, "drop_session", work)

    async def until_idle(self, rollout_id: str) -> None:
        while task := self.pending.get(rollout_id):
            await asyncio.wait([task])

    async def serve_lifespan(self, app: App, scope: Any, receive: Any, send: Any) -> None:
        """Delay the app's shutdown, which would leave sessions behind that are being dropped."""
        received = []
        has_responded = False

        async def finish() -> None:
            while self.pending:
                await asyncio.wait(self.pending.values())

        async def receive_when_finished() -> Any:
            received.append(await receive())
            await finish()
            return received[-1]

        async def respond(message: Any) -> None:
            nonlocal has_responded
            await send(message)
            has_responded = True

        try:
            await app(scope, receive_when_finished, respond)
        except Exception:
            if has_responded:
                raise
        if not has_responded:  # An app without a lifespan returns or raises.
            if received:
                await send({"type": "lifespan.startup.complete"})
            await serve_non_http(scope, receive, send, finish)

    async def _replace(self, method: Callable[..., Any], rollout_id: str, *state: Any) -> None:
        try:
            await self._call(method, rollout_id, *state)
        except Exception as error:
            self.errors[rollout_id] = error
            raise
        self.errors.pop(rollout_id, None)

    def _enqueue(self, rollout_id: str, name: str, work: Callable[[], Any]) -> None:
        earlier = self.pending.get(rollout_id)

        async def run() -> None:
            try:
                if earlier is not None:
                    await asyncio.wait([earlier])
                await work()
            except Exception as error:  # noqa: BLE001  The codec is user code.
                log_raised(log, f"{name}({rollout_id!r})", error)
            finally:
                if self.pending[rollout_id] is task:
                    del self.pending[rollout_id]

        # It is no part of the call that happens to start it.
        task = self.pending[rollout_id] = asyncio.create_task(run(), context=Context())

    async def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        with self._stalls.timing():  # Some of the methods may block.
            result = method(*arguments)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await result if inspect.isawaitable(result) else result
        except asyncio.CancelledError as error:
            if (task := asyncio.current_task()) and task.cancelling():
                raise
            raise RuntimeError("The codec has awaited something that was cancelled.") from error
