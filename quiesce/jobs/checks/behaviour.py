"""Finds out whether the agent still behaves as it did, by replaying its finished rollouts.

No digest covers a prompt or a reward that comes from a file or a variable. The replays send nothing
and execute no step. They run apart from the workers, so they leave nothing in those.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

from quiesce.fsm.ports.outcome import Refused
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.scratch import scratch_servers
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.client.job_coordinator import JobCoordinator
from quiesce.participants.gym.protocol import replays, wire
from quiesce.participants.histories.history import History
from quiesce.storage.journal.records import encode_journal
from quiesce.storage.journal.unrecorded import can_replay_finished
from quiesce.util.logs import logger

log = logger("quiesce.job")

Specs = Callable[[], Sequence[ServerSpec]]
WORKER = "agent/0"
POLICY = "policy/0"  # It gets no call, but a set of servers needs one.
MIN_TIMEOUT_S = 60.0  # The first replay of a process may import libraries.
SLOWDOWN = 4  # by which a replay may compute for longer than its rollout did
MAX_FAILURES = 2  # After this many, the agent probably blocks or kills its process.


def is_checkable(history: History) -> bool:
    journal = history.journal
    is_loop = journal.kind == "loop" and not journal.forks and history.task is not None
    return is_loop and can_replay_finished(journal.unrecorded)


async def find_difference(
    folder: Path, specs: Specs, groups: AsyncIterator[Sequence[History]]
) -> str:
    """Describe the first of these finished rollouts that ends otherwise now, or return "".

    That counts only if all replays agree: one in another process, because a process may have a
    random name, and one more in the same, because it may count or remember.
    """
    try:
        async with contextlib.AsyncExitStack() as stack:
            first = _Checker(folder, specs, stack)
            second = _Checker(folder, specs, stack)
            async for group in groups:
                if difference := await _difference_in(
                    list(filter(is_checkable, group)), first, second
                ):
                    return difference
    except (JobError, Refused) as error:  # On a cluster, the trainer's machine may lack a library.
        log.warning("Could not check whether the agent's behaviour has changed. %s", error)
    return ""


async def _difference_in(group: Sequence[History], first: _Checker, second: _Checker) -> str:
    outcomes = await first.replay(group) if group else {}
    logged = {it.rollout_id: replays.outcome_of(it.result, it.error) for it in group}
    differing = [name for name, outcome in outcomes.items() if outcome != logged[name]]
    if not differing:
        return ""
    elsewhere = await second.replay(group)
    again = await second.replay(group)
    for name in differing:
        outcome = outcomes[name]
        if elsewhere.get(name) == outcome == again.get(name, outcome):
            return replays.describe_difference(name, outcome)
    return ""


class _Checker:
    """A worker for replays, which starts when it is first needed and ends with `stack`."""

    _gym: JobCoordinator | None = None
    _failures = 0

    def __init__(self, folder: Path, specs: Specs, stack: contextlib.AsyncExitStack) -> None:
        self._folder = folder
        self._specs = specs
        self._stack = stack

    async def replay(self, group: Sequence[History]) -> dict[str, str]:
        """Return how each rollout ends, as far as its replay shows that. Raises JobError."""
        if self._gym is None:
            specs = [spec for spec in self._specs() if spec.name in (POLICY, WORKER)]
            servers = scratch_servers(self._folder, specs, MemoryDataPlane())
            self._gym = (await self._stack.enter_async_context(servers)).gym
        rollouts = [
            wire.Partner(
                it.rollout_id,
                it.run,
                is_member=True,
                task=it.task or {},
                journal=encode_journal(it.journal),
            )
            for it in group
        ]
        timeout_s = MIN_TIMEOUT_S + SLOWDOWN * sum(it.journal.worked_ms for it in group) / 1e3
        try:
            async with asyncio.timeout(timeout_s):
                await self._gym.until_up(timeout_s)
                return dict(await self._gym.replay(WORKER, rollouts, timeout_s))
        except (Refused, TimeoutError) as error:
            self._failures += 1
            if self._failures >= MAX_FAILURES:
                raise JobError(f"Replays of finished rollouts keep failing: {error!r}") from None
            return {}
