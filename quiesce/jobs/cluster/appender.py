"""Runs the `Appender` on the trainer's node, and tells it which relays are current."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable
from typing import Any

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from quiesce.fsm.ports.outcome import Unavailable
from quiesce.jobs.cluster.rows import Appender, view_of
from quiesce.participants.gym.client.client import cancel_all
from quiesce.participants.gym.client.ray_handle import RemoteActor
from quiesce.storage.parts.shared_log import LogWriter
from quiesce.util.daemons import to_daemon
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

ADMIT_EVERY_S = 1.0


class AppenderActor:
    """The trainer's handle on the appender, which Ray restarts whenever it dies."""

    def __init__(self, writer: LogWriter, node: str, runtime_env: object) -> None:
        actor_class: Any = ray.remote(Appender)
        self.handle = actor_class.options(
            num_cpus=0,  # A head often has none.
            max_restarts=-1,
            scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False),
            runtime_env=runtime_env,
        ).remote(writer, ray.util.get_node_ip_address())
        self._remote = RemoteActor(self.handle, "the appender")
        self._writer = writer
        self._relays: list[str] = []
        self._changed = asyncio.Event()
        self._admitting = asyncio.create_task(self._keep_admitting())

    async def sees_log(self) -> bool:
        """Wait until the appender runs, and return whether it has the trainer's user and files."""
        # The job's folder is created later, when it is locked.
        folder = await to_daemon(next, filter(os.path.exists, self._writer.folder.parents))
        with contextlib.suppress(Unavailable, OSError):
            return bool(await self._remote.sees(folder, await to_daemon(view_of, folder)))
        return False

    def admit(self, relays: Iterable[str]) -> None:
        self._relays = list(relays)
        self._changed.set()

    async def _keep_admitting(self) -> None:
        """Send the relays when they change, and also regularly, because a restart forgets them."""
        errors = ThrottledLog(logger("quiesce.job"))
        while True:
            self._changed.clear()
            try:
                await self._remote.admit(self._relays)
            except Unavailable as error:
                then = "Rollouts wait until Ray has restarted it."
                errors.record("The actor that writes the job's log is down", error, then)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ADMIT_EVERY_S):
                    await self._changed.wait()

    async def stop(self) -> None:
        try:
            await cancel_all([self._admitting])
        finally:
            ray.kill(self.handle)
