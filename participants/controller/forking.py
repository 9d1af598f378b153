"""Builds the requests of runs, and reads, archives and forks their histories."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import chain
from pathlib import Path
from typing import Any, cast

from attrs import evolve

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.controller.keeper import BookKeeper
from quiesce.participants.controller.restoring import RESTORED
from quiesce.participants.controller.rollout import Rollout
from quiesce.participants.data_plane.packed import put_packed, with_packed_lists
from quiesce.participants.data_plane.plane import CAPTURE
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.placement import service_of
from quiesce.participants.gym.protocol.values import as_json
from quiesce.participants.gym.protocol.wire import RunId, RunReply, RunRequest
from quiesce.participants.gym.servers.policy.formats.reply_format import Action
from quiesce.participants.histories.forking import ForkPoint, actions_for
from quiesce.participants.histories.history import History
from quiesce.participants.histories.kept import KeptRollouts
from quiesce.participants.histories.live import (
    TIMEOUT_S,
    Forks,
    history_of,
    rows_at_hand,
    with_plain_rows,
)

_log = logger("quiesce.controller")


class Forking(BookKeeper):
    """The base class of `RlController` that deals with histories and forks."""

    max_masked: int

    def __init__(self, *common: Any, keep_rollouts: Path | str | None, **options: Any) -> None:
        super().__init__(*common, **options)
        self._kept = None if keep_rollouts is None else KeptRollouts(keep_rollouts)
        # One fork at a time, because a group's name is reserved only after its rows are stored.
        self._forking = asyncio.Lock()

    def in_flight(self, request: RunRequest) -> Rollout | None:
        """Return the ledger entry of this request's run, or None if it is no longer in flight.

        That is so once the run has finished, or was dropped, replaced or ended by a restore.
        """
        entry = self.ledger.get(request.rollout_id)
        if entry is None or entry.state != "dispatched":
            return None
        return entry if request.run == RunId(self.incarnation, entry.attempt_index) else None

    def _request(self, entry: Rollout) -> RunRequest:
        point = self.forks.points.get(entry.group)
        may_begin = point is not None and entry.expect in ("fresh", "recovery")
        return RunRequest(
            rollout_id=entry.rollout_id,
            attempt_index=entry.attempt_index,
            incarnation=self.incarnation,
            lineage=entry.lineage,
            expect=entry.expect,
            expect_call=entry.expect_call,
            task=point.task if point else self._task(entry.prompt, entry.generation),
            past=point.past(entry.rollout_id, entry.generation) if point and may_begin else None,
            with_journal=self._kept is not None,
        )

    def _task(self, prompt: int, generation: object) -> dict[str, Any]:
        return {**self.loader.task(prompt), "generation": generation}

    async def keep(self, request: RunRequest, reply: RunReply) -> None:
        """Archive the history of a run that has ended, if `keep_rollouts` is set.

        Call it before `finish`, which clears the capture rows. A failure only logs a warning, and
        does not affect the rollout.
        """
        if self._kept is None or (entry := self.in_flight(request)) is None:
            return
        try:
            rows = await rows_at_hand(self.plane, reply.rows)
            history = History.of_reply(
                reply, prompt=entry.prompt, agent=service_of(entry.server), rows=rows
            )
        except (OSError, TimeoutError, ValueError) as error:
            _log.warning("%s is not kept: %s", reply.rollout_id, error)
        else:
            await self._kept.keep(history, request.incarnation)

    async def history(self, rollout_id: str) -> History:
        """Return the history so far of a rollout that is in flight.

        Raises:
            Refused: No server has this rollout. The code is `unknown_rollout`.
        """
        return with_plain_rows(await self._packed_history(rollout_id))

    async def _packed_history(self, rollout_id: str) -> History:
        entry = self.ledger.get(rollout_id)
        history = await history_of(cast("Forks", self.gym), self.plane, rollout_id)
        return evolve(history, prompt=None if entry is None else entry.prompt)

    async def fork(
        self,
        parent: History | str,
        turn: int | None = None,
        *,
        n: int | None = None,
        actions: Sequence[Action | None] | None = None,
    ) -> str:
        """Add a group whose rollouts share the first turns of a parent, and return its name.

        The group is run, saved and claimed like any other.

        Args:
            parent: A history, or the id of a rollout that is in flight.
            turn: How many of the parent's turns they share. The default is all finished turns.
            n: How many rollouts to add. The default is one for each action, or else `group_size`.
            actions: The model's next reply in each fork. For None, the model is called.

        Raises:
            ValueError: An argument is invalid.
            Refused: The parent cannot be forked. The code is `not_forkable`.
        """
        actions = actions_for(self.group_size if n is None and actions is None else n, actions)
        if len(actions) <= self.max_masked:
            raise ValueError(f"a group needs more than max_masked={self.max_masked} forks")
        incarnation, servers = self.incarnation, await self.agents()
        history = await self._packed_history(parent) if isinstance(parent, str) else parent
        point = ForkPoint.of(history, turn, actions)
        prompt = self._prompt_of(history, point)
        shared = {key: with_packed_lists(history.rows[key]) for key in point.rows}
        async with self._forking:
            group = self.forks.next_name(prompt)
            names = [f"{group}_g{index}" for index in range(len(actions))]
            first = RunRequest(
                rollout_id=names[0], attempt_index=0, incarnation=incarnation, lineage=0,
                expect="fresh", past={"sessions": point.sessions},
            )  # fmt: skip
            # Fail now if a server refuses the fork.
            await cast("Forks", self.gym).offer(first, TIMEOUT_S)
            async with self.change("draw", incarnation) as slot:
                if slot is None:
                    raise Refused(RESTORED, f"{point.parent} is not forked: the job was restored")
                copies = (point.copies(name, shared).items() for name in names)
                if rows := dict(chain.from_iterable(copies)):
                    await put_packed(self.plane, CAPTURE, rows, {})
                turns = range(self.forks.made, self.forks.made + len(names))
                self.ledger.reserve(slot, group, prompt, [servers[n % len(servers)] for n in turns])
                self.forks.add(group, point)
        return group

    def _prompt_of(self, parent: History, point: ForkPoint) -> int:
        """Return the parent's prompt index, or raise `Refused` if forks could not be trained on."""
        prompt, generation = parent.prompt, point.task.get("generation")
        if prompt is None or as_json(self._task(prompt, generation), "task") != point.task:
            why = "its task is not in this controller's loader. Fork it with a Runner."
        elif not parent.rows.keys() >= set(point.rows):
            why = "its token-capture rows were not loaded. Read it with forkable=True."
        else:
            return prompt
        raise Refused(NOT_FORKABLE, f"{point.parent}: {why}")
