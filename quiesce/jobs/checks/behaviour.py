"""Finds out whether the agent still behaves as it did, by replaying its finished rollouts.

No digest covers a prompt or a reward that comes from a file or a variable. The replays send nothing
and execute no step. They run apart from the workers, so they leave nothing in those.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Container, Sequence
from itertools import chain
from pathlib import Path

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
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
Group = Sequence[History]
WORKER = "agent/0"
POLICY = "policy/0"  # It gets no call, but a set of servers needs one.
MIN_TIMEOUT_S = 60.0  # The first replay of a process may import libraries.
SLOWDOWN = 4  # by which a replay may compute for longer than its rollout did
ONE_AT_A_TIME_S = 5.0
MAX_AT_ONCE = 256  # rollouts, which is what one worker plays by default
MAX_FAILURES = 2  # After this many, the agent probably blocks or kills its process.


def is_checkable(history: History) -> bool:
    journal = history.journal
    is_loop = journal.kind == "loop" and not journal.forks and history.task is not None
    return is_loop and can_replay_finished(journal.unrecorded)


async def find_difference(
    folder: Path, specs: Specs, groups: AsyncIterator[Group], concurrency: int
) -> str:
    """Describe the first of these finished rollouts that ends otherwise now, or return "".

    That counts only if all replays agree: one in another process, because a process may have a
    random name, and one more in the same, because it may count or remember.
    """
    try:
        async with contextlib.AsyncExitStack() as stack:
            first = _Checker(folder, specs, stack)
            second = _Checker(folder, specs, stack)
            async for batch in _batches(groups, min(concurrency, MAX_AT_ONCE)):
                if difference := await _difference_in(batch, first, second):
                    return difference
    except (JobError, Refused) as error:  # On a cluster, the trainer's machine may lack a library.
        log.warning("Could not check whether the agent's behaviour has changed. %s", error)
    return ""


async def _batches(groups: AsyncIterator[Group], size: int) -> AsyncIterator[list[Group]]:
    """Yield one group at a time, and up to `size` rollouts once that has taken too long.

    A replay really sleeps, so a large job's start would otherwise take the sum of all its sleeps.
    """
    alone_until_s = now_s() + ONE_AT_A_TIME_S
    batch: list[Group] = []
    async for group in groups:
        if not (checkable := list(filter(is_checkable, group))):
            continue
        if batch and sum(map(len, batch)) + len(checkable) > size:
            yield batch
            batch = []
        batch.append(checkable)
        if now_s() < alone_until_s:
            yield batch
            batch = []
    if batch:
        yield batch


async def _difference_in(groups: Sequence[Group], first: _Checker, second: _Checker) -> str:
    logged = {it.rollout_id: replays.outcome_of(it.result, it.error) for it in chain(*groups)}
    outcomes = await first.replay(groups)
    differing = {name for name, outcome in outcomes.items() if outcome != logged[name]}
    elsewhere = await second.replay(_groups_with(differing, groups))
    agreed = {name for name in differing if elsewhere.get(name) == outcomes[name]}
    for group in _groups_with(agreed, groups):
        again = await second.replay([group])  # It is alone, so no other group can slow it down.
        for name in (it.rollout_id for it in group if it.rollout_id in agreed):
            if again.get(name, outcomes[name]) == outcomes[name]:
                return replays.describe_difference(name, outcomes[name])
    return ""


def _groups_with(rollout_ids: Container[str], groups: Sequence[Group]) -> list[Group]:
    return [group for group in groups if any(it.rollout_id in rollout_ids for it in group)]


class _Checker:
    """A worker for replays, which starts when it is first needed and ends with `stack`."""

    _gym: JobCoordinator | None = None
    _failures = 0

    def __init__(self, folder: Path, specs: Specs, stack: contextlib.AsyncExitStack) -> None:
        self._folder = folder
        self._specs = specs
        self._stack = stack

    async def replay(self, groups: Sequence[Group]) -> dict[str, str]:
        """Return how each rollout ends, as far as its replay shows that. Raises JobError."""
        if not groups:
            return {}
        if self._gym is None:
            specs = [spec for spec in self._specs() if spec.name in (POLICY, WORKER)]
            servers = scratch_servers(self._folder, specs, MemoryDataPlane())
            self._gym = (await self._stack.enter_async_context(servers)).gym
        message = replays.FinishedGroups(tuple(tuple(map(_partner_of, it)) for it in groups))
        worked_s = sum(it.journal.worked_ms for it in chain(*groups)) / 1e3
        timeout_s = MIN_TIMEOUT_S + SLOWDOWN * worked_s
        try:
            async with asyncio.timeout(timeout_s):
                await self._gym.until_up(timeout_s)
                return dict(await self._gym.replay(WORKER, message, timeout_s))
        except (Refused, TimeoutError) as error:
            self._failures += len(groups) == 1
            if self._failures >= MAX_FAILURES:
                raise JobError(f"Replays of finished rollouts keep failing: {error!r}") from None
        # One rollout may have hung or killed the worker, which says nothing about the other groups.
        outcomes: dict[str, str] = {}
        if len(groups) > 1:
            for group in groups:
                outcomes |= await self.replay([group])
        return outcomes


def _partner_of(history: History) -> wire.Partner:
    return wire.Partner(
        history.rollout_id,
        history.run,
        is_member=True,
        task=history.task or {},
        journal=encode_journal(history.journal),
    )
