"""How many rollouts a job can play at once under the hard limit on open files."""

from __future__ import annotations

import math

from quiesce.jobs.agents import Agent, CommandAgent, is_folder
from quiesce.jobs.errors import JobError
from quiesce.util.open_files import raise_limit

# These are the least that was measured, so that no job is refused that could have worked.
FILES_PER_PROCESS = 24
FILES_PER_ROLLOUT = 2  # in a worker and in its policy server; the trainer needs one
FILES_PER_PROGRAM = 13  # in a worker, if the image is a folder


class Capacity:
    """Refuses more rollouts at once than the processes on this machine have descriptors for.

    The workers of a cluster have their nodes' limits, so only the trainer counts there.
    """

    def __init__(self, agent: Agent, concurrency: int, workers: int, *, is_local: bool) -> None:
        self._concurrency = concurrency
        is_program = isinstance(agent, CommandAgent) and is_folder(agent.image, agent.sandbox)
        in_worker = FILES_PER_PROGRAM if is_program else FILES_PER_ROLLOUT
        self._files_per_rollout = max(1, in_worker / workers) if is_local else 1

    def allows(self, rollouts: int) -> bool:
        """Return whether this many rollouts may be ready to play at the same time."""
        return min(rollouts, self._concurrency) <= self._most()

    def check(self, rollouts: int) -> None:
        """Raise JobError unless this many rollouts may be ready to play at the same time."""
        if self.allows(rollouts):
            return
        at_once = min(rollouts, self._concurrency)
        needed = FILES_PER_PROCESS + math.ceil(at_once * self._files_per_rollout)
        raise JobError(
            f"Playing {at_once} rollouts at once takes at least {needed} open files in one "
            f"process, but the hard limit is {raise_limit()}. Raise it (`ulimit -Hn`), or lower "
            f"the concurrency. At most {self._most()} rollouts fit, and "
            f"{max(1, self._most() // 2)} leave room for tools and saves."
        )

    def _most(self) -> int:
        return max(0, int((raise_limit() - FILES_PER_PROCESS) / self._files_per_rollout))
