"""Runs the rebuilds of restored sessions in the background, side by side (W23)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator

from anyio.to_thread import current_default_thread_limiter

from quiesce.fsm.ports.outcome import Refused
from quiesce.servers.resource.request_log import NotAdmitted

MAX_REBUILDS = 512  # at a time, because each may need a thread
DEFAULT_THREADS = 40  # anyio's limit for blocking handlers


class Rebuilds:
    """The rebuilds of one server.

    Attributes:
        tasks: Those that have not ended, by rollout.
        not_admitted: Why a rebuild has to wait for room, until its rollout has been told.
    """

    def __init__(self) -> None:
        self.tasks: dict[str, asyncio.Task[None]] = {}
        self.not_admitted: dict[str, NotAdmitted] = {}
        self._slots = asyncio.Semaphore(MAX_REBUILDS)

    def start(self, rollout_id: str, rebuild: Callable[[], Awaitable[None]]) -> None:
        """Start `rebuild`, unless this rollout's session is already being rebuilt."""
        if rollout_id not in self.tasks:
            self.tasks[rollout_id] = asyncio.create_task(self._run(rollout_id, rebuild))

    async def _run(self, rollout_id: str, rebuild: Callable[[], Awaitable[None]]) -> None:
        try:
            async with self._slots:
                with _extra_thread():
                    await rebuild()
        except NotAdmitted as refusal:
            self.not_admitted[rollout_id] = refusal
        except Refused:
            pass  # The rollout's next call finds out if the session is gone or its run is over.
        finally:
            del self.tasks[rollout_id]


@contextlib.contextmanager
def _extra_thread() -> Iterator[None]:
    """Allow one more blocking handler, so that live calls do not queue behind a rebuild."""
    limiter = current_default_thread_limiter()
    extra = int(limiter.total_tokens >= DEFAULT_THREADS)  # An app may depend on a lower limit.
    limiter.total_tokens += extra
    try:
        yield
    finally:
        limiter.total_tokens -= extra
