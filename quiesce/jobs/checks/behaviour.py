"""Finds out whether the agent still behaves as it did, by replaying its finished rollouts.

No digest covers a prompt or a reward that comes from a file or a variable. The replays send nothing
and execute no step. They run apart from the workers, so they leave nothing in those.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Container, Iterator, Sequence
from itertools import chain
from pathlib import Path

from attrs import define, field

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
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

log = logger("quiesce.job")

Specs = Callable[[], Sequence[ServerSpec]]
Group = Sequence[History]
ReadOldest = Callable[[int], Iterator[History]]  # yields that many of the archive's histories
WORKER = "agent/0"
POLICY = "policy/0"  # It gets no call, but a set of servers needs one.
MIN_TIMEOUT_S = 60.0  # The first replay of a process may import libraries.
SLOWDOWN = 4  # by which a replay may compute for longer than its rollout did
ONE_AT_A_TIME_S = 5.0
MAX_AT_ONCE = 256  # rollouts, which is what one worker plays by default
MAX_SEARCHED = 2000  # archived rollouts, for one that has made a call
MAX_FAILURES = 2  # After this many, the agent probably blocks or kills its process.


def is_checkable(history: History) -> bool:
    journal = history.journal
    is_loop = journal.kind == "loop" and not journal.forks and history.task is not None
    return is_loop and can_replay_finished(journal.unrecorded)


async def find_difference(
    folder: Path,
    specs: Specs,
    groups: AsyncIterator[Group],
    read_oldest: ReadOldest | None,
    concurrency: int,
) -> str:
    """Describe the first of these finished rollouts that ends otherwise now, or return "".

    That counts only if all replays agree: one in another process, because a process may have a
    random name, and one more in the same, because it may count or remember.
    """
    try:
        async with contextlib.AsyncExitStack() as stack:
            first = _Checker(folder, specs, stack)
            second = _Checker(folder, specs, stack)
            comparison = _Comparison(first, second, read_oldest)
            async for batch in _batches(groups, min(concurrency, MAX_AT_ONCE)):
                names = {history.rollout_id for history in chain(*batch)}
                if difference := await comparison.difference_in(batch, names):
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


@define
class _Comparison:
    """Compares the replays of two processes with the log.

    Attributes:
        searched: The outcomes whose new call has been looked for in the archive.
    """

    first: _Checker
    second: _Checker
    read_oldest: ReadOldest | None
    searched: set[str] = field(factory=set)

    async def difference_in(self, groups: Sequence[Group], names: Container[str]) -> str:
        """Replay these groups, and describe a difference in one of the named rollouts."""
        logged = {it.rollout_id: replays.outcome_of(it.result, it.error) for it in chain(*groups)}
        outcomes = await self.first.replay(groups)
        differing = {it for it in outcomes if it in names and outcomes[it] != logged[it]}
        elsewhere = await self.second.replay(_groups_with(differing, groups))
        agreed = {name for name in differing if elsewhere.get(name) == outcomes[name]}
        cached = await self._fill_caches({outcomes[name] for name in agreed})
        retried = {name for name in agreed if outcomes[name] in cached}
        agreed -= retried
        for group in _groups_with(agreed, groups):
            again = await self.second.replay([group])  # No other group can slow it down now.
            for name in (it.rollout_id for it in group if it.rollout_id in agreed):
                if again.get(name, outcomes[name]) == outcomes[name]:
                    return replays.describe_difference(name, outcomes[name])
        return await self.difference_in(_groups_with(retried, groups), retried) if retried else ""

    async def _fill_caches(self, outcomes: set[str]) -> Container[str]:
        """Replay other rollouts that have logged these new calls, and return those outcomes.

        An agent may make a call once in each process, such as that for the model's name. Its other
        rollouts lack the call, so they repeat their journals only after the one that has made it.
        """
        wanted = {it for it in outcomes - self.searched if it.startswith(replays.REQUEST)}
        if not wanted or self.read_oldest is None:
            return ()
        self.searched |= wanted
        senders = await to_daemon(_senders_of, wanted, self.read_oldest)
        groups = list({it.rollout_id: [it] for it in senders.values()}.values())
        for checker in (self.first, self.second):
            await checker.replay(groups)
        return senders


def _senders_of(outcomes: set[str], read_oldest: ReadOldest) -> dict[str, History]:
    senders: dict[str, History] = {}
    for history in read_oldest(MAX_SEARCHED):
        if history.error is None and is_checkable(history):
            for entry in history.journal.entries:
                kind = entry.server, entry.method, entry.route, entry.digest
                if (outcome := replays.outcome_of_new_call(kind)) in outcomes:
                    senders.setdefault(outcome, history)
        if len(senders) == len(outcomes):
            break
    return senders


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
