"""Runs and forks rollouts that no controller tracks, for search, blame and debugging."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.models.apis.api import Action
from quiesce.participants.data_plane.plane import CAPTURE, DataPlane, Row
from quiesce.participants.gym.client.ray_handle import as_local_actor
from quiesce.participants.gym.protocol.placement import home, service_of
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.forking import ForkPoint, actions_for
from quiesce.participants.histories.history import History
from quiesce.participants.histories.images import with_images
from quiesce.participants.histories.live import (
    TIMEOUT_S,
    existing_rows,
    fetch_history,
    with_plain_rows,
)
from quiesce.storage.journal.journal import SHARED
from quiesce.storage.journal.values import encode_task

_FORK_SUFFIX = re.compile(r"\.f[0-9a-f]{10}$")


def new_rollout_id(parent: str | None = None) -> str:
    """Return an id for a rollout outside of training, which may be a fork of `parent`."""
    prefix = "r" if parent is None else f"{_FORK_SUFFIX.sub('', parent)}.f"
    return prefix + secrets.token_hex(5)


class Runner:
    """Runs and forks rollouts outside of training, for evaluation, search and debugging.

    The servers and the data plane keep nothing of these rollouts, and a restore does not continue
    them. Rollouts that you start inside `Engine.paused` run while all others are held.

    Args:
        gym: A `GymCoordinator` or its Ray handle.
        plane: The data plane where the policy servers put token-capture rows.
        agent: The agent that runs the rollouts, if the job has several.
        incarnation: Pass `RlController.incarnation` if the servers belong to a job that has
            restored.
        keep_rollouts: A folder in which to archive every history.
    """

    def __init__(
        self,
        gym: Any,
        plane: DataPlane,
        *,
        agent: str | None = None,
        incarnation: int = 0,
        keep_rollouts: Path | str | None = None,
    ) -> None:
        self._gym, self._plane = as_local_actor(gym), plane
        self._agent, self.incarnation = agent, incarnation
        self._archive = None if keep_rollouts is None else RolloutArchive(keep_rollouts)

    async def run(self, task: Mapping[str, Any]) -> History:
        """Run one rollout of this task to its end, and return its history.

        Raises:
            Refused: The run was ended before the agent returned a result or raised an error.
        """
        return await self._play(self._request(new_rollout_id(), encode_task(task), None), {})

    async def history(self, rollout_id: str) -> History:
        """Return the history so far of a rollout that is in flight.

        Raises:
            Refused: No server has this rollout. The code is `unknown_rollout`.
        """
        return with_plain_rows(await fetch_history(self._gym, self._plane, rollout_id))

    async def fork(
        self,
        parent: History | str,
        turn: int | None = None,
        *,
        n: int | None = None,
        actions: Sequence[Action | None] | None = None,
    ) -> list[History]:
        """Run new rollouts that share the first turns of a parent, and return their histories.

        Args:
            parent: A history, or the id of a rollout that is in flight.
            turn: How many of the parent's turns they share. The default is all of them.
            n: How many forks to run. The default is one for each action.
            actions: The model's next reply in each fork. For None, the model is called.

        Raises:
            ValueError: `turn`, `n` or an action is invalid.
            Refused: The parent cannot be forked. The code is `not_forkable`.
        """
        actions = actions_for(n, actions)
        history = await self.history(parent) if isinstance(parent, str) else parent
        point = ForkPoint.of(history, turn, actions)

        async def play(index: int) -> History:
            """Run fork number `index` under a new id, and return its history."""
            name = new_rollout_id(history.rollout_id)
            request = self._request(name, point.task, point.inherited_history(name, index))
            return await self._play(request, point.copies(name, history.rows))

        try:
            async with asyncio.TaskGroup() as group:
                forks = [group.create_task(play(index)) for index in range(len(actions))]
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None
        return [fork.result() for fork in forks]

    def _request(self, name: str, task: Mapping[str, Any], past: Any) -> RunRequest:
        """Build the request to run rollout `name`. `past` is what a fork inherits, or None."""
        pause = enclosing_pause()
        return RunRequest(
            rollout_id=name, attempt_index=0, incarnation=self.incarnation, lineage=0,
            expect="fresh", task=task, past=past, with_journal=True,
            during_pause="" if pause is None else pause_id(pause),
        )  # fmt: skip

    async def _play(self, request: RunRequest, shared: Mapping[str, Row]) -> History:
        """Run, clean up and archive a rollout. `shared` has the token rows of its parent."""
        name, server = request.rollout_id, await self._server_for(request.rollout_id)
        reply = None
        try:
            reply = await self._gym.run_rollout(server, request)
            own = await existing_rows(self._plane, (k for k in reply.rows if SHARED not in k))
            sessions = await self._gym.sessions(name, TIMEOUT_S)
        finally:
            await self._clean_up(name, reply)
        history = History.of_reply(reply, rows={**shared, **own}, sessions=sessions)
        if self._archive is not None:
            await self._archive.keep(history, self.incarnation)
        return with_plain_rows(with_images(history, reply))

    async def _server_for(self, rollout_id: str) -> str:
        """Return the name of the agent server replica that should run this rollout.

        Raises ValueError if the Runner's `agent` is unknown, or is None and the job does not have
        exactly one agent.
        """
        servers = await self._gym.agents()
        replicas = [name for name in servers if self._agent in (None, service_of(name))]
        if len(set(map(service_of, replicas))) != 1:
            agents = ", ".join(sorted(set(map(service_of, servers))))
            raise ValueError(
                f"Cannot run a rollout with agent={self._agent!r}. Set the Runner's `agent` to "
                f"one of {agents}."
            )
        lost = (await self._gym.outlook()).lost if hasattr(self._gym, "outlook") else frozenset()
        return home(rollout_id, {*replicas} - lost)

    async def _clean_up(self, rollout_id: str, reply: RunReply | None) -> None:
        """Tell the servers to forget the rollout, and delete its model calls' token records.

        A refusal is ignored, because the server then merely keeps the tool session for longer.
        """
        with contextlib.suppress(Refused):
            await self._gym.retire([rollout_id], TIMEOUT_S, self.incarnation)
        if reply is None or reply.journal is None:
            keys = [k for k in await self._plane.keys(CAPTURE) if k.startswith(f"{rollout_id}/")]
        else:  # this includes calls that the loop abandoned
            calls = filter(None, (entry.get("call") for entry in reply.journal["entries"]))
            keys = [f"{rollout_id}/{call}" for call in calls]
        await self._plane.clear(CAPTURE, keys)
