"""The interface between a job and whatever runs its servers."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Self

from quiesce.engine.engine import Engine
from quiesce.engine.preemption import Notice
from quiesce.participants.data_plane.plane import CaptureSink
from quiesce.participants.gym.client.job_coordinator import JobCoordinator

START_TIMEOUT_S = 1800.0  # a tool may load a model; a server that fails is reported at once


class Launcher(ABC):
    """Runs the servers of a job. The defaults suit servers that stay on the trainer's machine.

    Attributes:
        root: The job's folder on the trainer's machine.
        gym: The client of all servers. Use it inside `connected`.
    """

    root: Path
    gym: JobCoordinator

    @abstractmethod
    def connected(self, sink: CaptureSink) -> contextlib.AbstractAsyncContextManager[Self]:
        """Prepare the servers, and stop them after the block. `sink` gets the captured tokens."""

    @abstractmethod
    async def start(self) -> None:
        """Start the servers, and return when all respond. One that dies later is restarted.

        Raises:
            JobError: A server cannot start.
        """

    async def notices(self) -> list[Notice]:
        """Return the platform's own notices that the trainer is about to be stopped."""
        return []

    @contextlib.asynccontextmanager
    async def maintaining(self, _engine: Engine, /) -> AsyncIterator[None]:
        """Move servers off hosts that are about to shut down, while the block runs."""
        yield

    async def resize(self, _engine: Engine, _workers: int, /) -> None:
        """Change the number of agent servers. Raises ValueError if this launcher cannot."""
        raise ValueError(
            "Only a job on a cluster can be resized. Restart this job with Job(workers=...)."
        )
