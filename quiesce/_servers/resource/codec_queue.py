"""Runs the methods of an async codec in the background, side by side across sessions (H44)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable
from contextvars import Context
from functools import partial
from typing import Any

from quiesce._servers.http.asgi import log_raised
from quiesce.fsm.ports.logs import logger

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

    def __init__(self, codec: Any) -> None:
        self.pending: dict[str, asyncio.Task[None]] = {}
        self.errors: dict[str, Exception] = {}
        self._codec = codec
        self._exports: dict[str, Any] = {}

    def start_export(self, rollout_id: str, on_ready: Callable[[], None]) -> None:
        """Export a session, and then call `on_ready`, which gets it from `export_session`."""

        async def export() -> None:
            if rollout_id not in self.errors:
                self._exports[rollout_id] = await _call(self._codec.export_session, rollout_id)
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

    async def until_idle(self, rollout_ids: Iterable[str]) -> None:
        for rollout_id in rollout_ids:
            while task := self.pending.get(rollout_id):
                await asyncio.wait([task])

    async def _replace(self, method: Callable[..., Any], rollout_id: str, *state: Any) -> None:
        try:
            await _call(method, rollout_id, *state)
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


async def _call(method: Callable[..., Any], *arguments: Any) -> Any:
    async with asyncio.timeout(TIMEOUT_S):
        result = method(*arguments)
        return await result if inspect.isawaitable(result) else result
