"""`RlController`, the built-in implementation of `RlState`.

It combines a ledger, a loader, a replay index, a dispatch gate and an acknowledgement outbox on top
of a data plane. Each of these changes is one barrier mutation, so a snapshot never contains half of
it:

- Drawing a prompt and reserving its group.
- Storing a training row, sealing its ledger entry, queuing its acknowledgement and clearing its
  capture rows.
- Claiming groups for a step.
- Committing an optimizer step.
- Dropping a group. Its rows are cleared in a second mutation, after the servers are notified.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, cast

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import InvariantError, Refused, Unavailable
from quiesce.participants.controller import restoring
from quiesce.participants.controller.arrays import with_arrays
from quiesce.participants.controller.costs import UNUSED
from quiesce.participants.controller.forking import Forking
from quiesce.participants.controller.gym_calls import GymCalls, Recovers, answer_of
from quiesce.participants.controller.join import NOT_IN_GYM, mismatch
from quiesce.participants.controller.loader import Loader
from quiesce.participants.controller.restoring import GAVE_UP
from quiesce.participants.controller.results import Assemble, put_row
from quiesce.participants.controller.rollout import MASKED, Rollout
from quiesce.participants.controller.routing import Route, candidates
from quiesce.participants.controller.training_rows import Rollbacks, assemble, marked, owned
from quiesce.participants.controller.turns import live_turns, tokens_in
from quiesce.participants.data_plane.packed import PackedRow, get_packed, unpack_row
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Barrier, DataPlane
from quiesce.participants.gym.protocol.merge import some
from quiesce.participants.gym.protocol.placement import home
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest, capture_key, explained

_log = logger("quiesce.controller")
RETIRE_TIMEOUT_S = 30.0
# A run is briefly not `adrift` during each retry, so several polls in a row must find none.
POLL_S, CALM_POLLS = 0.1, 3


class RlController(Forking):
    """Tracks each rollout from drawing its prompt to training on it. It implements `RlState`.

    A `RolloutPump` runs its rollouts, and the trainer calls `claim`, `rows` and `commit`. Nothing
    is sent before the first `open_dispatch`, which `Engine.restore` calls.

    Args:
        plane: The data plane for capture rows and training rows.
        barrier: The barrier that the engine also has.
        gym: A `NemoGymActor` that reaches the servers.
        loader: Supplies the prompts.
        servers: The agent servers, by default all that `gym` has. The members of a group are spread
            over them in turn.
        group_size: The number of rollouts for each prompt.
        max_start_overs: How often one rollout may start over before its group is dropped as
            `gave_up`.
        assemble: Builds a rollout's training row from its capture rows and its `RunReply`.
        turns: Returns a count that grows with every finished turn, so that saves can be skipped
            when nothing changed. Without it, none is skipped for that while rollouts are in flight.
        route: For jobs with several agents, returns the name of the agent for a task. For the
            replicas `agent/0` and `agent/1`, the name is `agent`.
        max_masked: How many members of a group may be masked after an outage. Others start over.
        max_outages: How many outages in a row do not count towards `max_start_overs`.
        keep_rollouts: A folder in which to archive the history of every run that ends, such as
            ROOT/rollouts.
    """

    # If True, a rollout whose loop raises counts as finished, and `assemble` builds its row.
    keeps_errors = False

    def __init__(
        self,
        plane: DataPlane,
        barrier: Barrier,
        gym: GymCalls,
        loader: Loader,
        *,
        servers: Sequence[str] | None = None,
        group_size: int,
        max_start_overs: int = 8,
        assemble: Assemble = assemble,
        turns: Callable[[], int] | None = None,
        route: Route | None = None,
        max_masked: int = 0,
        max_outages: int = 64,
        keep_rollouts: Path | str | None = None,
    ) -> None:
        if (servers is not None and not servers) or group_size < 1 or max_start_overs < 0:
            raise ValueError("RlController needs an agent server and a group_size of at least 1")
        if not 0 <= max_masked < group_size:
            raise ValueError(
                f"max_masked is {max_masked!r}: it must be from 0 to {group_size - 1}, so that a "
                f"group of {group_size} keeps a member"
            )
        if max_outages < 0:
            raise ValueError(f"max_outages is {max_outages!r}: it must be 0 or more")
        super().__init__(
            plane, barrier, gym, loader,
            servers=servers or (), group_size=group_size,
            max_start_overs=max_start_overs, turns=turns, keep_rollouts=keep_rollouts,
        )  # fmt: skip
        self._assemble, self._route = assemble, route
        self.dropping = list[str]()  # the groups that are being dropped
        self._losses_settled, self._unsaved = 0, cast("Collection[str]", ())
        self._missed = set[tuple[str, int]]()  # runs that no server had in the last snapshot
        self.avoided = frozenset[str]()  # servers that were declared lost
        self.max_masked, self.max_outages = max_masked, max_outages
        self.rollbacks: Rollbacks = ()  # the restores that lost weights (U13)
        self._masking = asyncio.Lock()  # Siblings can fail at the same time.

    # -- rollouts ------------------------------------------------------------------------------

    async def draw(self) -> str | None:
        """Reserve a group for the next prompt. Return its name, or None if no prompt is left."""
        if self.loader.exhausted:
            return None
        incarnation, servers = self.incarnation, await self.agents()
        async with self.change("draw", incarnation) as slot:
            number = self.loader.drawn
            prompt = None if slot is None else self.loader.draw()
            if slot is None or prompt is None:
                return None
            first = number * self.group_size
            turn = range(first, first + self.group_size)
            in_turn = [servers[index % len(servers)] for index in turn]
            group = self._group_name(number, prompt)
            self.ledger.reserve(slot, group, prompt, in_turn)
            return group

    def _group_name(self, number: int, prompt: int) -> str:  # noqa: ARG002
        """Return a group's name, given its position in the draw order and its prompt."""
        return f"p{number}"

    async def send(self, rollout_id: str) -> RunRequest | None:
        """Wait until dispatch is open, then mark the run as sent and return its request.

        Returns:
            None if the rollout should no longer be sent.
        """
        entry, incarnation = self.ledger.get(rollout_id), self.incarnation
        if entry is None:
            return None
        server = await self.gate.passed(*await self.candidates(entry))
        async with self.change("dispatch", incarnation) as slot:
            entry = self.ledger.get(rollout_id)
            if slot is None or entry is None or entry.state != "reserved":
                return None
            request = self._request(entry)  # the loader may not have its prompt
            self.ledger.dispatch(slot, rollout_id, server)
            return request

    async def candidates(self, entry: Rollout) -> Sequence[str]:
        """Return the agent servers that may take the rollout's next run, best first.

        Servers that were declared lost are passed over if the best one is among them and another is
        left.
        """
        servers = candidates(entry, await self.agents(), self._route, self.loader)
        if servers[0] not in self.avoided:
            return servers
        others = [name for name in servers if name not in self.avoided]
        return [home(entry.rollout_id, others), *others] if others else servers

    async def until_recovered(self, limit_s: float) -> bool:
        """Wait until the runs that lost their agent server have been sent to one again.

        Otherwise a snapshot without those runs would replace the one that has them (L13).

        Args:
            limit_s: The longest time to wait.

        Returns:
            False if the time ran out or the Gym actor failed.
        """
        if not hasattr(self.gym, "recover"):
            return True
        gym = cast("Recovers", self.gym)
        with contextlib.suppress(TimeoutError, Refused):
            async with asyncio.timeout(limit_s):
                outlook = await answer_of(gym.outlook())
                if outlook.loss_count == self._losses_settled and not self._any_adrift():
                    return True
                if outlook.silent or (outlook := await answer_of(gym.recover())).silent:
                    return True  # The save either fails, or `check_recovered` decides.
                calm = 0
                while calm < CALM_POLLS:
                    self.backoffs.cut_all()
                    await asyncio.sleep(POLL_S)
                    calm = 0 if self._any_adrift() else calm + 1
                self._losses_settled = outlook.loss_count
                return True
        return False

    def _any_adrift(self) -> bool:
        return any(map(self._is_unfinished, self.adrift))

    async def unsaved(
        self, runs: Mapping[str, tuple[str, int] | None], *, after_loss: bool
    ) -> dict[str, str]:
        """Return the started rollouts that Gym's part silently lacks, with the reasons (S20).

        Args:
            runs: The server and run number of each saved rollout, and None for each that Gym
                reports as left out.
            after_loss: Whether a server may have lost runs.
        """
        reasons, fresh = {}, []
        for entry in self.ledger.entries():
            if not entry.unfinished or entry.begins_anew:
                continue
            if entry.rollout_id in runs:
                if (run := runs[entry.rollout_id]) and (reason := mismatch(entry, *run)):
                    reasons[entry.rollout_id] = reason
            elif entry.expect != "fresh":
                reasons[entry.rollout_id] = NOT_IN_GYM
            elif after_loss:
                fresh.append(entry)
        if fresh:  # A run without turns was sent as the save began, and is waiting at its server.
            with_turns = {key.partition("/")[0] for key in await self.plane.keys(CAPTURE)}
            for entry in fresh:
                if capture_key(entry.rollout_id, entry.attempt_index) in with_turns:
                    reasons[entry.rollout_id] = NOT_IN_GYM
        self._unsaved = reasons.keys()
        return reasons

    def check_recovered(self, runs: Collection[str]) -> None:
        """Abort the save if a run that is being recovered is missing from Gym's part.

        A server may have been lost since `until_recovered`, or a run that was sent may not have
        arrived yet. The same run never aborts two saves in a row (L13).

        Args:
            runs: The rollouts that Gym's part accounts for.

        Raises:
            Unavailable: Such a run is missing.
        """
        before = self._missed
        self._missed = {
            (entry.rollout_id, entry.attempt_index)
            for entry in self.ledger.entries()
            if entry.unfinished and entry.rollout_id not in runs
            if entry.rollout_id in self._unsaved or entry.rollout_id in self.adrift
        }
        if names := some(name for name, _ in self._missed - before):
            raise Unavailable(f"{names} are being recovered, and no agent server has them yet")

    def _is_unfinished(self, rollout_id: str) -> bool:
        return (entry := self.ledger.get(rollout_id)) is not None and entry.unfinished

    def sent(self, rollout_id: str) -> RunRequest | None:
        """Return the request of the rollout's run in flight, or None if there is none.

        Send it again to resume waiting for that run's result.
        """
        entry = self.ledger.get(rollout_id)
        return self._request(entry) if entry is not None and entry.state == "dispatched" else None

    async def finish(self, request: RunRequest, reply: RunReply) -> bool:
        """Store a run's training row, queue its acknowledgement, and clear its capture rows.

        Returns:
            False if the run is stale.

        Raises:
            Refused: A capture row is missing. The code is `rows_missing`.
            ValueError: The result cannot be made into a training row.
            OSError: The data plane failed, and nothing has changed. It may be a TimeoutError.
        """
        if reply.is_outage:
            raise ValueError(f"{reply.rollout_id} has no reward: {reply.error}")
        return await self._seal(request, reply)

    async def mask(self, request: RunRequest, reply: RunReply) -> bool:
        """Finish a run that an outage ended, with a placeholder row (W51).

        Returns:
            False if the run is stale, or its group already has `max_masked` masked members.

        Raises:
            OSError: The data plane failed. It may be a TimeoutError.
        """
        if not reply.is_outage:
            raise ValueError(f"{reply.rollout_id} met no outage: its end is {reply.end!r}")
        async with self._masking:
            entry = self.in_flight(request)
            if entry is None:
                return False
            masked = sum(sibling.reason == MASKED for sibling in self.ledger.group(entry.group))
            return masked < self.max_masked and await self._seal(request, reply)

    async def _seal(self, request: RunRequest, reply: RunReply) -> bool:
        """Store the run's training row and mark it finished. Return False if it is stale."""
        async with self.mutation("finish") as slot:
            entry = self.in_flight(request)
            if entry is None:
                return False
            more = self.forks.columns(entry, reply.rows)
            row = await put_row(
                self.plane, entry, reply, self._assemble, more=more, rollbacks=self.rollbacks
            )
            if self.in_flight(request) is None:
                # Its group was dropped meanwhile.
                await self.plane.clear(TRAIN, [entry.rollout_id])
                return False
            self.ledger.seal(slot, entry.rollout_id, reply.result_digest, row, reply.rows)
            self.costs.ended_turns += len(self._generated(reply.rows, [entry]))
            if reply.is_outage:
                self.ledger.mask(slot, entry.rollout_id)
                self.costs.count("rollouts_masked", reply.end)
            if all(sibling.state == "sealed" for sibling in self.ledger.group(entry.group)):
                self.replay.add(entry.group)
                self.forks.release(entry.group, self.ledger)
            await self._clear(slot)
            return True

    async def start_over(self, request: RunRequest, reason: str, *, counted: bool = True) -> None:
        """Discard the rollout's history, so that its next run starts from the beginning.

        Args:
            request: The request of the current run.
            reason: Why it starts over.
            counted: Whether this counts towards `max_start_overs`.
        """
        entry = self.in_flight(request)
        if entry is None:
            return
        if counted and entry.start_overs >= self.max_start_overs:
            _log.warning(
                "%s: gave up after %d start-overs: %s",
                *(entry.group, entry.start_overs, explained(reason)),
            )
            await self.drop(entry.group, GAVE_UP)
            return
        async with self.mutation("start_over") as slot:
            name = entry.rollout_id
            rows = owned(await self.plane.keys(CAPTURE), [name])[name]
            # Earlier histories are already counted, and a fork reuses its shared turns.
            lost = set(rows).difference(entry.rows, self.forks.shared_rows([entry], rows))
            tokens = await tokens_in(self.plane, lost)
            if self.in_flight(request) is not None:
                self.ledger.restart(slot, name, reason, rows, counted=counted)
                self.costs.started_over(reason, len(lost), tokens)

    async def drop(self, group: str, reason: str, *, put_back: bool = False) -> None:
        """Drop a group, here and on the Gym servers. An unknown group is ignored.

        It waits while dispatch is stopped. If a restore happens meanwhile, the group stays as it
        was saved.

        Args:
            group: The group's name.
            reason: Why it is dropped.
            put_back: Draw its prompt again, unless the group consists of forks.

        Raises:
            InvariantError: A step has claimed the group.
        """
        with self.giving_up(group):
            await self._drop(group, reason, put_back=put_back)

    @contextlib.contextmanager
    def giving_up(self, group: str) -> Iterator[None]:
        """Keep the pump from starting runs of this group while the block runs."""
        self.dropping.append(group)
        try:
            yield
        finally:
            self.dropping.remove(group)
            self.bell.ring()

    async def _drop(self, group: str, reason: str, *, put_back: bool) -> None:
        """Drop the group in the ledger, then on the servers, and then clear its rows.

        The ledger changes first, so that no snapshot has a rollout that its server has ended.
        """
        incarnation = self.incarnation
        await self.gate.opened()
        async with self.change("drop", incarnation) as slot:
            keys = await self.plane.keys(CAPTURE)
            # Read after the await, because a sibling may have dropped the group meanwhile.
            members = self.ledger.group(group)
            if slot is None or not members or members[0].over:
                return
            rows = owned(keys, [entry.rollout_id for entry in members])
            self.ledger.drop(slot, group, reason, rows)
            self.costs.count("rollouts_dropped", reason, len(members))
            generated = self._generated(chain.from_iterable(rows.values()), members)
            self.costs.ended_turns += live_turns(generated, members)
            self.replay.remove(group)
            self.forks.release(group, self.ledger)
            if put_back and not self.forks.has(members[0]):
                self.loader.put_back(members[0].prompt)
            self._note_drop(members[0].prompt, reason)
        unfinished = [entry.rollout_id for entry in members if entry.unfinished]
        await self.gate.opened()
        try:
            if incarnation == self.incarnation:
                await answer_of(self.gym.retire(unfinished, RETIRE_TIMEOUT_S, incarnation))
        except Refused as error:  # The next reconciliation notifies that server.
            _log.warning(
                "Could not tell every server that %s was dropped (%s). Retrying later.",
                group,
                error,
            )
        async with self.mutation("clear") as slot:
            await self._clear(slot)

    def _note_drop(self, prompt: int, reason: str) -> None:
        """Let a subclass record a drop. It is called once per group, inside the mutation."""

    # -- training ------------------------------------------------------------------------------

    async def claim(self, step: int, groups: int | Collection[str]) -> tuple[str, ...] | None:
        """Assign complete groups to a training step. A repeated claim gets the same groups.

        Args:
            step: The training step.
            groups: How many of the oldest complete groups to take, or the names of the groups.

        Returns:
            The groups' names, or None if they are not all complete yet.
        """
        self.losses.step_requested(step)
        if (claimed := self.replay.of_step(step)) is not None:
            return claimed
        if self.replay.ready(groups) is None:
            return None
        async with self.change("claim", self.incarnation) as slot:
            if slot is None or self.replay.ready(groups) is None:
                return None
            names = self.replay.claim(step, groups)
            for name in names:
                self.ledger.claim(slot, name)
            return names

    async def rows(self, step: int, *, arrays: bool = False) -> dict[str, dict[str, Any]]:
        """Return the training rows of a claimed step by rollout id, ordered by group.

        Args:
            step: The training step.
            arrays: Return NumPy arrays in place of lists. Use it for long rollouts, whose column
                `prompt_token_ids` is very large as a list.

        Raises:
            Refused: A restore happened meanwhile. The code is `restored`.
        """
        convert = with_arrays if arrays else unpack_row
        return {name: convert(row) for name, row in (await self.packed_rows(step)).items()}

    async def packed_rows(self, step: int) -> dict[str, PackedRow]:
        """Return a step's rows like `rows`, but packed as in the data plane. Do not modify them."""
        incarnation = self.incarnation
        groups = self.replay.of_step(step) or ()
        keys = [entry.row_key for group in groups for entry in self.ledger.group(group)]
        rows = await get_packed(self.plane, TRAIN, keys)
        if incarnation != self.incarnation:
            raise restoring.too_late(step)
        # Recompute `rolled_back`, because a row may be older than the latest restore.
        return {name: marked(row, self.rollbacks) for name, row in rows.items()}

    async def commit(self, step: int, write_anchor: Callable[[], Awaitable[object]]) -> None:
        """Write the trainer's checkpoint, and mark all claimed steps up to `step` as trained.

        Their rows are then deleted, along with the capture rows of abandoned calls. If
        `write_anchor` or the data plane raises, the error propagates and the steps stay claimed.

        Args:
            step: The checkpoint's step.
            write_anchor: Writes the trainer's checkpoint.

        Raises:
            Refused: A restore happened meanwhile, and nothing was written. The code is `restored`.
            InvariantError: One of these steps has claimed no groups.
        """
        due = range(self.step + 1, step + 1)
        unclaimed = [number for number in (*due, step) if self.replay.of_step(number) is None]
        if unclaimed:
            raise InvariantError(f"step {unclaimed[0]} has claimed nothing")
        steps = sorted(number for number in map(int, self.replay.claims) if number <= step)
        groups = [group for number in steps for group in self.replay.of_step(number) or ()]
        members = [entry.rollout_id for group in groups for entry in self.ledger.group(group)]
        self.committing = True
        try:
            async with self.change("optimizer_commit", self.incarnation) as slot:
                if slot is None:
                    raise restoring.too_late(step)
                rows = owned(await self.plane.keys(CAPTURE), members)
                named = {key for entry in self.ledger.uncleared() for key in entry.rows}
                unused = set(chain.from_iterable(rows.values())) - named
                tokens = await tokens_in(self.plane, unused)
                await write_anchor()
                self.costs.redone(UNUSED, len(unused), tokens)
                for number in steps:
                    self.ledger.train(slot, self.replay.trained(number), number, rows)
                await self._clear(slot)
        finally:
            self.committing = False
