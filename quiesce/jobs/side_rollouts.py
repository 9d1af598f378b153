"""Evaluations and forks: rollouts that play on a job's servers, and belong to no training step."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path

from attrs import evolve

from quiesce._query.search import read
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.jobs.controllers import with_generation
from quiesce.jobs.errors import JobError
from quiesce.jobs.results import Group, Rollout, as_played, assemble
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import (
    Rollbacks,
    with_current_columns,
    with_rolled_back,
)
from quiesce.participants.data_plane.packed import pack_row
from quiesce.participants.data_plane.tokens import PrefixTree
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.ends import OUTAGES
from quiesce.participants.histories.forking import actions_for
from quiesce.participants.histories.history import History, turns_of
from quiesce.participants.histories.runner import Runner
from quiesce.participants.rollouts.journal import SHARED, Resumption, other_models
from quiesce.participants.rollouts.json_values import as_json
from quiesce.participants.rollouts.model_apis.api import Action
from quiesce.participants.rollouts.unrecorded import side_effect

log = logger("quiesce.job")

MAX_OUTAGES = 12  # with the pauses between them, about three minutes
MAX_BACKOFF_S = 30.0
_FINAL = (NOT_FORKABLE, wire.TOO_LARGE, wire.BAD_REQUEST)


class SideRollouts:
    """Plays evaluation and fork rollouts, and retries those that end in an outage."""

    def __init__(self, runner: Runner, concurrency: int, rollbacks: Rollbacks = ()) -> None:
        self._runner, self._rollbacks = runner, rollbacks
        self._slots = asyncio.Semaphore(concurrency)
        self._playing = set[asyncio.Future[Rollout]]()

    async def evaluate(self, tasks: Sequence[Task], samples: int) -> list[Group]:
        """Play `samples` rollouts of each task, and return a group for each task."""
        sent = [as_json(task, "task", f"task {n} is not JSON") for n, task in enumerate(tasks)]

        async def play(index: int, sample: int) -> Rollout:
            """Play one sample of the task at `index`, retrying after server failures."""
            task = with_generation(sent[index], sample)
            history = await self._retry_on_outage(partial(self._runner.run, task))
            return self._rollout_of(history, sent[index])

        rollouts = await self._gather(play(i, k) for i in range(len(tasks)) for k in range(samples))
        played = list(map(as_played, tasks, sent))
        rollouts = [evolve(one, task=played[n // samples]) for n, one in enumerate(rollouts)]
        return [rollouts[first : first + samples] for first in range(0, len(rollouts), samples)]

    async def fork(
        self,
        parent: History,
        turn: int | None,
        n: int | None,
        actions: Sequence[Action | None] | None,
    ) -> Group:
        """Play new rollouts that share the first `turn` turns of `parent`.

        Each of `actions` is the model's next reply in one fork. Without them, `n` forks are played.
        """

        async def fork_once(action: Action | None) -> History:
            return (await self._runner.fork(parent, turn, actions=[action]))[0]

        async def play(action: Action | None) -> Rollout:
            """Play one fork, retrying after server failures."""
            history = await self._retry_on_outage(partial(fork_once, action))
            return self._rollout_of(history, parent.task or {})

        return await self._gather(map(play, actions_for(n, actions)))

    async def stop(self) -> None:
        """Cancel the rollouts that are still playing when the job ends."""
        await _cancel_and_wait(list(self._playing))

    async def _gather(self, work: Iterable[Awaitable[Rollout]]) -> list[Rollout]:
        """As `asyncio.gather`, but the first error cancels the rest."""
        tasks: list[asyncio.Future[Rollout]] = [asyncio.ensure_future(rollout) for rollout in work]
        self._playing.update(tasks)
        try:
            return await asyncio.gather(*tasks)
        finally:
            await _cancel_and_wait(tasks)
            self._playing.difference_update(tasks)

    async def _retry_on_outage(self, play: Callable[[], Awaitable[History]]) -> History:
        """Call `play` until no server failure ends it. Raises JobError after MAX_OUTAGES."""
        async with self._slots:
            for attempt in range(MAX_OUTAGES):
                try:
                    history = await play()
                except Refused as refusal:
                    if refusal.code in _FINAL:
                        raise
                    problem = str(refusal)
                else:
                    if history.end not in OUTAGES:
                        return _as_repeated(history) if attempt else history
                    problem = str(history.error)
                if not attempt:
                    log.warning(
                        "An evaluation or fork rollout is played again after an outage: %s", problem
                    )
                await asyncio.sleep(min(0.25 * 2**attempt, MAX_BACKOFF_S))
        raise JobError(f"A rollout has failed {MAX_OUTAGES} times in a row: {problem}")

    def _rollout_of(self, history: History, task: Task) -> Rollout:
        """Build a `Rollout` from a history. Raises JobError if it failed or lacks tokens."""
        name = history.rollout_id
        if history.error is not None:
            raise JobError(f"The agent failed in {name}: {history.error}")
        keys = [entry.row for entry in turns_of(history.journal) if entry.row]
        if not history.rows.keys() >= set(keys):
            raise JobError(
                f"The captured tokens of some model calls of {name} are missing. Play the rollout "
                "again."
            )
        reply = wire.RunReply(
            rollout_id=name, attempt_index=history.run, result=history.result, result_digest="",
            rows=tuple(keys), turns=len(keys), replayed=0,
            other_models=other_models(history.journal),
            resumptions=wire.resumptions_by_kind(history.journal.resumptions),
        )  # fmt: skip
        tree = PrefixTree()
        calls = [pack_row(with_current_columns(history.rows[key]), tree) for key in keys]
        row = assemble(calls, reply) | {"rollout": name}
        if history.parent is not None:
            shared = [int(key.startswith(f"{name}/{SHARED}")) for key in keys]
            row |= {"parent": history.parent, "shared": shared}
        return Rollout.of(with_rolled_back(row, self._rollbacks), task)


def _as_repeated(history: History) -> History:
    """Mark the history of a rollout that was played again, if it has effects (H32)."""
    journal = history.journal
    if not side_effect(journal.unrecorded):
        return history
    resumptions = (Resumption(wire.REPEATED_EFFECTS, 0), *journal.resumptions)
    return evolve(history, journal=evolve(journal, resumptions=resumptions))


async def saved_history(root: Path, rollout_id: str) -> History:
    """Return the history of an archived or saved rollout. Raises ValueError if there is none."""
    found = await to_daemon(lambda: list(read(root, rollout_id=rollout_id, forkable=True)))
    if not found:
        raise ValueError(f"{root} has no rollout {rollout_id}. `quiesce rollouts` lists them.")
    return found[0]


async def _cancel_and_wait(tasks: Sequence[asyncio.Future[Rollout]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
