"""`RlController`, the built-in implementation of `RlState`.

It combines a ledger, a loader, a training queue, a dispatch gate and an acknowledgement outbox on
top of a data plane. Each of these changes is one barrier mutation, so a snapshot never contains
half of it:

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
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, cast

from attrs import evolve

from quiesce.fsm.ports.outcome import Anchor, InvariantError, Refused, Unavailable
from quiesce.models.apis.api import Action
from quiesce.participants.controller import restoring
from quiesce.participants.controller.arrays import with_arrays
from quiesce.participants.controller.cleanup import AckOutbox, Reconciler
from quiesce.participants.controller.costs import Costs, capture_keys, count_tokens, live_turns
from quiesce.participants.controller.dispatch import (
    ChangeNotifier,
    DispatchGate,
    GymCalls,
    RecoveryCalls,
    Route,
    call_gym,
    candidates,
)
from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.ledger import (
    BEGAN_AFTER,
    MASKED,
    LedgerEntry,
    MutationPermit,
    RolloutLedger,
)
from quiesce.participants.controller.loader import Loader, StepLoader, switches_data_set
from quiesce.participants.controller.losses import RestoreLosses, discarded_work
from quiesce.participants.controller.recoveries import Recoveries
from quiesce.participants.controller.reported import UNUSED, Waiting
from quiesce.participants.controller.restoring import (
    GAVE_UP,
    NOT_IN_GYM,
    RESTORED,
    RUN_NOT_SAVED,
    ControllerState,
    check_group_counts,
    mismatch_reason,
)
from quiesce.participants.controller.results import Assemble, put_row, with_repeated_effects
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.controller.training_queue import AnchorCheck, TrainingQueue
from quiesce.participants.controller.training_rows import (
    Rollbacks,
    assemble,
    keys_by_rollout,
    with_rolled_back,
)
from quiesce.participants.data_plane.packed import (
    PackedRow,
    get_packed,
    put_packed,
    unpack_row,
    with_packed_lists,
)
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Barrier, DataPlane
from quiesce.participants.gym.client.ray_handle import as_local_actor
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.participants.gym.protocol.placement import home, service_of
from quiesce.participants.gym.protocol.wire import (
    NEEDS_REPAIR,
    RAN_AGAIN,
    WENT_BACK,
    RunId,
    RunReply,
    RunRequest,
    capture_key,
    describe_reason,
)
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.archive_format import line_encoder
from quiesce.participants.histories.forking import ForkPoint, actions_for
from quiesce.participants.histories.history import History
from quiesce.participants.histories.live import (
    TIMEOUT_S,
    Forks,
    fetch_history,
    with_plain_rows,
)
from quiesce.participants.histories.logged_blobs import blobs_of_reply
from quiesce.storage.journal.values import encode_task, task_digest
from quiesce.storage.upgrade import upgraded
from quiesce.util.cancellation import CallCanceller
from quiesce.util.error_log import ThrottledLog
from quiesce.util.logs import logger

_log = logger("quiesce.controller")

RETIRE_TIMEOUT_S = 30.0
# A run is briefly not `adrift` during each retry, so several polls in a row must find none.
POLL_S, CALM_POLLS = 0.1, 3
SAMPLE_ROWS = 16  # rows sampled to estimate the tokens per turn


class NewGroup(NamedTuple):
    """The name of a drawn prompt's group, its rollouts' indexes, and their first run's number."""

    name: str
    generations: Sequence[int]
    first_run: int = 0


class RlController:
    """Tracks each rollout from drawing its prompt to training on it. It implements `RlState`.

    A `RolloutPump` runs its rollouts, and the trainer calls `claim`, `rows` and `commit`. Nothing
    is sent before the first `open_dispatch`, which `Engine.restore` calls.

    Args:
        plane: The data plane for capture rows and training rows.
        barrier: The barrier that the engine also has.
        gym: A `GymCoordinator` that reaches the servers, or its Ray handle.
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
            raise ValueError(
                "RlController needs at least one agent server, a group_size of at least 1, and a "
                f"max_start_overs of at least 0. Got servers={servers!r}, group_size={group_size} "
                f"and max_start_overs={max_start_overs}."
            )
        if not 0 <= max_masked < group_size:
            raise ValueError(
                f"max_masked is {max_masked!r}. It must be from 0 to {group_size - 1}, so that a "
                f"group of {group_size} keeps at least one rollout."
            )
        if max_outages < 0:
            raise ValueError(f"max_outages is {max_outages!r}. It must be 0 or more.")
        self.plane, self.barrier, self.loader = plane, barrier, loader
        self.gym: GymCalls = as_local_actor(gym)
        self._servers, self._turns = tuple(servers or ()), turns
        self.max_start_overs = max_start_overs
        self._initial_position = loader.state_dict()  # the position for a start without a snapshot
        self.ledger, self.replay, self.forks = RolloutLedger(), TrainingQueue(), ForkedGroups()
        self.group_size, self.costs = group_size, Costs()
        self.losses, self.recoveries = RestoreLosses(self.costs), Recoveries(self.costs)
        self._anchors = AnchorCheck()
        self.adrift = set[str]()  # rollouts that may currently be on no agent server
        self.backoffs = CallCanceller()  # the retry delays of those rollouts, by agent server
        self._losses_seen = 0
        self.incarnation = 0
        self._replaced: int | None = None  # the incarnation before the restore in progress
        self.gate, self.bell = DispatchGate(), ChangeNotifier()
        self.outbox, self.reconciler = AckOutbox(self), Reconciler(self)
        self._clear_errors = ThrottledLog(_log)
        self.committing = False
        self._archive = None if keep_rollouts is None else RolloutArchive(keep_rollouts)
        # One fork at a time, because a group's name is reserved only after its rows are stored.
        self._forking = asyncio.Lock()
        self._assemble, self._route = assemble, route
        self.dropping = list[str]()  # the groups that are being dropped
        self._losses_settled, self._unsaved = 0, cast("Collection[str]", ())
        self._missed = set[tuple[str, int]]()  # runs that no server had in the last snapshot
        self.avoided = frozenset[str]()  # servers that were declared lost
        self.max_masked, self.max_outages = max_masked, max_outages
        self.rollbacks: Rollbacks = ()  # the restores that lost weights
        self._seen_progress: object = None
        self._masking = asyncio.Lock()  # Siblings can fail at the same time.

    # -- rollouts ------------------------------------------------------------------------------

    async def draw(self) -> str | None:
        """Reserve a group for the next prompt. Return its name, or None if no prompt is left."""
        if self.loader.exhausted:
            return None
        incarnation, servers = self.incarnation, await self.agents()
        async with self.change("draw", incarnation) as permit:
            number = self.loader.drawn
            prompt = None if permit is None else self.loader.draw()
            if permit is None or prompt is None:
                return None
            first = number * self.group_size
            group, generations, first_run = self._new_group(number, prompt)
            in_turn = [servers[(first + index) % len(servers)] for index in generations]
            self.ledger.reserve(permit, group, prompt, in_turn, generations, first_run=first_run)
            return group

    def _new_group(self, number: int, prompt: int) -> NewGroup:  # noqa: ARG002
        return NewGroup(f"p{number}", range(self.group_size))

    async def send(self, rollout_id: str) -> RunRequest | None:
        """Wait until sending is allowed, then mark the run as sent and return its request.

        Returns:
            None if the rollout should no longer be sent.
        """
        entry, incarnation = self.ledger.get(rollout_id), self.incarnation
        if entry is None:
            return None
        server = await self._wait_for_server(entry)
        async with self.change("dispatch", incarnation) as permit:
            entry = self.ledger.get(rollout_id)
            if permit is None or entry is None or entry.state != "reserved":
                return None
            request = self._request(entry)  # the loader may not have its prompt
            self.ledger.dispatch(permit, rollout_id, server)
            if (
                self._note_sending(entry)
                and entry.starts_fresh
                and entry.reason in ("", BEGAN_AFTER)
            ):
                self.ledger.note_reason(permit, rollout_id, RUN_NOT_SAVED)
            return request

    async def _wait_for_server(self, entry: LedgerEntry) -> str:
        return await self.gate.wait_for_server(*await self.candidates(entry))

    def _note_sending(self, entry: LedgerEntry) -> bool:  # noqa: ARG002
        """Return whether an earlier process had sent this rollout, which a subclass may record."""
        return False

    async def candidates(self, entry: LedgerEntry) -> Sequence[str]:
        """Return the agent servers that may take the rollout's next run, best first.

        If the best server was declared lost, all lost servers are omitted, unless that leaves none.
        """
        servers = candidates(entry, await self.agents(), self._route, self.loader)
        if servers[0] not in self.avoided:
            return servers
        others = [name for name in servers if name not in self.avoided]
        return [home(entry.rollout_id, others), *others] if others else servers

    async def until_recovered(self, limit_s: float) -> bool:
        """Wait until the runs whose agent server was lost have been sent to a working server.

        A save calls this first. Otherwise the new snapshot would lack those runs, and would replace
        the older one that has them.

        Args:
            limit_s: The longest time to wait.

        Returns:
            False if the time ran out or the coordinator failed.
        """
        if not hasattr(self.gym, "recover"):
            return True
        gym = cast("RecoveryCalls", self.gym)
        with contextlib.suppress(TimeoutError, Refused):
            async with asyncio.timeout(limit_s):
                health = await call_gym(gym.outlook())
                if health.loss_count != self._losses_seen:
                    self._losses_seen = health.loss_count
                    self.recoveries.holds.interrupt_all()  # No request would show them the loss.
                if health.loss_count == self._losses_settled and not self._any_without_server():
                    return True
                if health.silent or (health := await call_gym(gym.recover())).silent:
                    return True  # The save either fails, or `check_recovered` decides.
                calm = 0
                while calm < CALM_POLLS:
                    self.backoffs.interrupt_all()
                    await asyncio.sleep(POLL_S)
                    calm = 0 if self._any_without_server() else calm + 1
                self._losses_settled = health.loss_count
                return True
        return False

    def _any_without_server(self) -> bool:
        """Return whether any unfinished rollout has lost contact with its agent server."""
        return any(map(self.ledger.is_unfinished, self.adrift))

    async def unsaved(
        self,
        runs: Mapping[str, tuple[str, int] | None],
        *,
        after_loss: bool,
    ) -> dict[str, str]:
        """Return the started rollouts that are missing from the snapshot, with reasons (S20).

        Rollouts that the servers themselves report as left out are not included.

        Args:
            runs: The server and run number of each saved rollout, and None for each that Gym
                reports as left out.
            after_loss: Whether a server may have lost runs.
        """
        reasons, fresh = {}, []
        for entry in self.ledger.started_except(runs):
            if entry.rollout_id in runs:
                if (run := runs[entry.rollout_id]) and (reason := mismatch_reason(entry, *run)):
                    reasons[entry.rollout_id] = reason
            elif entry.expect != "fresh":
                reasons[entry.rollout_id] = NOT_IN_GYM
            elif after_loss:
                fresh.append(entry)
        if fresh:  # A run without turns was sent as the save began, and is waiting at its server.
            with_turns = {key.partition("/")[0] for key in await capture_keys(self.plane)}
            for entry in fresh:
                if capture_key(entry.rollout_id, entry.attempt_index) in with_turns:
                    reasons[entry.rollout_id] = NOT_IN_GYM
        self._unsaved = reasons.keys()
        return reasons

    def check_recovered(self, runs: Collection[str]) -> None:
        """Abort the save if the snapshot would lack a run that is being moved off a lost server.

        This happens if a server was lost after `until_recovered` returned, or if the run has not
        reached its new server yet. The same run never aborts two saves in a row.

        Args:
            runs: The rollouts that the Gym servers saved or reported as left out.

        Raises:
            Unavailable: Such a run is missing.
        """
        before = self._missed
        self._missed = {
            (entry.rollout_id, entry.attempt_index)
            for entry in self.ledger.unfinished_entries()
            if entry.rollout_id not in runs
            if entry.rollout_id in self._unsaved or entry.rollout_id in self.adrift
        }
        if names := join_names(name for name, _ in self._missed - before):
            raise Unavailable(
                f"the rollouts {names} are being recovered, and have not reached an agent server "
                "yet"
            )

    def sent(self, rollout_id: str) -> RunRequest | None:
        """Return the request of the rollout's run in flight, or None if there is none.

        Send it again to resume waiting for that run's result.
        """
        entry = self.ledger.get(rollout_id)
        return self._request(entry) if entry is not None and entry.state == "dispatched" else None

    async def finish(self, request: RunRequest, reply: RunReply) -> bool:
        """Store a finished run as a training row, and delete the token rows of its model calls.

        The agent server is told later that it may delete its copy of the result.

        Returns:
            False if the run is no longer in flight, as after a drop or a restore.

        Raises:
            Refused: The token row of a model call is missing. The code is `rows_missing`.
            ValueError: The result cannot be made into a training row.
            OSError: The row store (data plane) failed, and nothing has changed. It may be a
                TimeoutError.
        """
        if reply.is_outage:
            raise ValueError(f"{reply.rollout_id} has no reward: {reply.error}")
        return await self._seal(request, reply)

    async def mask(self, request: RunRequest, reply: RunReply) -> bool:
        """Store a placeholder training row for a run whose sandbox or server failed.

        The row has no reward or tokens, and lets the rest of the group be trained on.

        Returns:
            False if the run is no longer in flight, or its group already has `max_masked` such
                rows.

        Raises:
            OSError: The data plane failed. It may be a TimeoutError.
        """
        if not reply.is_outage:
            raise ValueError(
                f"Cannot mask {reply.rollout_id}. Its end {reply.end!r} is not an outage. Only a "
                "run that a sandbox or server failure ended can be masked."
            )
        async with self._masking:
            entry = self.in_flight(request)
            if entry is None:
                return False
            masked = sum(sibling.reason == MASKED for sibling in self.ledger.group(entry.group))
            return masked < self.max_masked and await self._seal(request, reply)

    async def _seal(self, request: RunRequest, reply: RunReply) -> bool:
        """Store the run's training row and mark it finished. Return False if it is stale."""
        async with self.mutation("finish") as permit:
            entry = self.in_flight(request)
            if entry is None:
                return False
            reply = with_repeated_effects(reply, entry)
            unused = await self._unused_rows(entry, reply)
            unused_tokens = await count_tokens(self.plane, unused)
            more = self._extra_columns(entry, reply)
            row = await put_row(
                self.plane, entry, reply, self._assemble, more=more, rollbacks=self.rollbacks
            )
            if self.in_flight(request) is None:
                # Its group was dropped meanwhile.
                await self.plane.clear(TRAIN, [entry.rollout_id])
                return False
            cause = RAN_AGAIN if RAN_AGAIN in reply.resumptions else WENT_BACK
            cause = self.cause_to_count(entry.rollout_id, cause, len(unused))
            self.ledger.seal(
                permit, entry.rollout_id, reply.result_digest, row, reply.rows + unused
            )
            self.costs.redone(cause, len(unused), unused_tokens)
            self.costs.ended_turns += len(self._without_shared_rows(reply.rows, [entry]))
            if reply.is_outage:
                self.ledger.mask(permit, entry.rollout_id)
                self.costs.count("rollouts_masked", reply.end)
            siblings = self.ledger.group(entry.group)
            if not entry.is_side and all(sibling.state == "sealed" for sibling in siblings):
                self.replay.add(entry.group)
                self.forks.release(entry.group, self.ledger)
            await self._clear(permit)
            return True

    def cause_to_count(self, rollout_id: str, cause: str, turns: int = 0) -> str:  # noqa: ARG002
        """Return the cause under which `costs` counts a loss that the ledger is about to show."""
        return cause

    async def _unused_rows(self, entry: LedgerEntry, reply: RunReply) -> tuple[str, ...]:
        """Return the capture rows of the turns that a rollout left when it went back."""
        if WENT_BACK not in reply.resumptions:
            return ()
        name = entry.rollout_id
        rows = keys_by_rollout(await capture_keys(self.plane), [name])[name]
        own = self._without_shared_rows(rows, [entry])
        return tuple(sorted(own.difference(entry.rows, reply.rows)))

    def _extra_columns(self, entry: LedgerEntry, reply: RunReply) -> Mapping[str, Any]:
        """Return the columns to store in a training row besides those of `assemble`."""
        return self.forks.columns(entry, reply.rows)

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
                "Dropping group %s, because a rollout failed again after %d start-overs (%s).",
                *(entry.group, entry.start_overs, describe_reason(reason)),
            )
            await self.drop(entry.group, GAVE_UP)
            return
        async with self.mutation("start_over") as permit:
            name = entry.rollout_id
            rows = keys_by_rollout(await capture_keys(self.plane), [name])[name]
            # Earlier histories are already counted, and a fork reuses its shared turns.
            lost = set(rows).difference(entry.rows, self.forks.shared_rows([entry], rows))
            tokens = await count_tokens(self.plane, lost)
            if self.in_flight(request) is not None:
                cause = self.cause_to_count(name, reason, len(lost))
                self.ledger.restart(permit, name, reason, rows, counted=counted)
                self.costs.started_over(cause, len(lost), tokens)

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
        """Mark a prompt's group as being dropped, so that none of its rollouts starts meanwhile."""
        self.dropping.append(group)
        try:
            yield
        finally:
            self.dropping.remove(group)
            self.bell.notify()

    async def _drop(self, group: str, reason: str, *, put_back: bool) -> None:
        """Drop the group in the ledger, then on the servers, and then clear its rows.

        The ledger changes first. Otherwise a snapshot could list a rollout as running after its
        server had cancelled it.
        """
        incarnation = self.incarnation
        await self.gate.wait_open()
        async with self.change("drop", incarnation) as permit:
            keys = await capture_keys(self.plane)
            # Read after the await, because a sibling may have dropped the group meanwhile.
            members = self.ledger.group(group)
            if permit is None or not members or members[0].is_closed:
                return
            rows = keys_by_rollout(keys, [entry.rollout_id for entry in members])
            self.ledger.drop(permit, group, reason, rows)
            self.costs.count("rollouts_dropped", reason, len(members))
            generated = self._without_shared_rows(chain.from_iterable(rows.values()), members)
            self.costs.ended_turns += live_turns(generated, members)
            self.replay.remove(group)
            self.forks.release(group, self.ledger)
            if put_back and not self.forks.is_fork(members[0]):
                self.loader.put_back(members[0].prompt)
            if not members[0].is_side:
                self._note_drop(members[0].prompt, reason)
        unfinished = [entry.rollout_id for entry in members if entry.unfinished]
        await self.gate.wait_open()
        try:
            if incarnation == self.incarnation:
                await call_gym(self.gym.retire(unfinished, RETIRE_TIMEOUT_S, incarnation))
        except Refused as error:  # The next reconciliation notifies that server.
            _log.warning(
                "Could not tell every server that %s was dropped (%s). Retrying later.",
                group,
                error,
            )
        async with self.mutation("clear") as permit:
            await self._clear(permit)

    def _note_drop(self, prompt: int, reason: str) -> None:
        """Do nothing. A subclass can override this to record that a prompt's group was dropped.

        It is called once per drop, before any snapshot can include the drop.
        """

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
        if (claimed := self.replay.claimed_by(step)) is not None:
            return claimed
        if self.replay.ready(groups) is None:
            return None
        async with self.change("claim", self.incarnation) as permit:
            if permit is None or self.replay.ready(groups) is None:
                return None
            names = self.replay.claim(step, groups)
            for name in names:
                self.ledger.claim(permit, name)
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
        groups = self.replay.claimed_by(step) or ()
        keys = [entry.row_key for group in groups for entry in self.ledger.group(group)]
        rows = await self._training_rows(keys)
        if incarnation != self.incarnation:
            raise restoring.stale_step_error(step)
        return rows

    async def _training_rows(self, keys: Iterable[str]) -> dict[str, PackedRow]:
        rows = await get_packed(self.plane, TRAIN, keys)
        rows = {name: upgraded("training row", row) for name, row in rows.items()}
        # Recompute `rolled_back`, because a row may be older than the latest restore.
        return {name: with_rolled_back(row, self.rollbacks) for name, row in rows.items()}

    async def commit(self, step: int, write_anchor: Callable[[], Awaitable[object]]) -> None:
        """Write the trainer's checkpoint, and mark all claimed steps up to `step` as trained.

        Their rows are then deleted, along with the token rows of abandoned calls. If `write_anchor`
        or the data plane raises, the error propagates and the steps stay claimed.

        Args:
            step: The checkpoint's step.
            write_anchor: Writes the trainer's checkpoint.

        Raises:
            Refused: A restore happened meanwhile, and nothing was written. The code is `restored`.
            InvariantError: One of these steps has claimed no groups.
        """
        due = range(self.step + 1, step + 1)
        unclaimed = [number for number in (*due, step) if self.replay.claimed_by(number) is None]
        if unclaimed:
            raise InvariantError(
                f"Cannot commit step {unclaimed[0]}, which has claimed no groups to train on. "
                "Call claim() first."
            )
        steps = sorted(number for number in map(int, self.replay.claims) if number <= step)
        groups = [group for number in steps for group in self.replay.claimed_by(number) or ()]
        members = [entry.rollout_id for group in groups for entry in self.ledger.group(group)]
        self.committing = True
        try:
            async with self.change("optimizer_commit", self.incarnation) as permit:
                if permit is None:
                    raise restoring.stale_step_error(step)
                rows = keys_by_rollout(await capture_keys(self.plane), members)
                named = {key for entry in self.ledger.uncleared() for key in entry.rows}
                unused = set(chain.from_iterable(rows.values())) - named
                tokens = await count_tokens(self.plane, unused)
                await write_anchor()
                self.costs.redone(UNUSED, len(unused), tokens)
                for number in steps:
                    self.ledger.train(permit, self.replay.trained(number), number, rows)
                await self._clear(permit)
        finally:
            self.committing = False

    # -- requests, histories and forks -----------------------------------------------------------

    def in_flight(self, request: RunRequest) -> LedgerEntry | None:
        """Return the ledger entry of this request's run, or None if it is no longer in flight.

        That is so once the run has finished, or was dropped, replaced or ended by a restore.
        """
        entry = self.ledger.get(request.rollout_id)
        if entry is None or entry.state != "dispatched":
            return None
        return entry if request.run == RunId(self.incarnation, entry.attempt_index) else None

    def _request(self, entry: LedgerEntry) -> RunRequest:
        """Build the request that asks an agent server to run this rollout."""
        point = self.forks.points.get(entry.group)
        may_begin = point is not None and entry.expect in ("fresh", "recovery")
        return RunRequest(
            rollout_id=entry.rollout_id,
            attempt_index=entry.attempt_index,
            incarnation=self.incarnation,
            lineage=entry.lineage,
            expect=entry.expect,
            expect_call=entry.expect_call,
            task=point.task if point else self._task_of(entry),
            past=point.inherited_history(entry.rollout_id, entry.generation)
            if point and may_begin
            else None,
            with_journal=self._archive is not None,
            after_repair=entry.expect == "recovery" and entry.reason == NEEDS_REPAIR,
        )

    def _task_of(self, entry: LedgerEntry) -> dict[str, Any]:
        """Return the task to send for a rollout that is not a fork."""
        return self._task(entry.prompt, entry.generation)

    def _task(self, prompt: int, generation: object) -> dict[str, Any]:
        """Return the loader's task for a prompt, with the rollout's index in its group added."""
        return {**encode_task(self.loader.task(prompt)), "generation": generation}

    async def keep(self, request: RunRequest, reply: RunReply) -> None:
        """Archive the history of a run that has ended, if `keep_rollouts` is set.

        Call it before `finish`, which deletes the token rows of the run's model calls. A failure
        only logs a warning, and does not affect the rollout.
        """
        if self._archive is None or (entry := self.in_flight(request)) is None:
            return
        try:
            prompt = None if entry.is_side else entry.prompt
            encode = await line_encoder(
                self.plane, reply, request.incarnation, prompt, service_of(entry.server)
            )
            blobs = await blobs_of_reply(self.plane, request, reply)
        except (OSError, TimeoutError, ValueError) as error:
            _log.warning(
                "Could not archive the history of %s (%s). Its result is not affected.",
                reply.rollout_id,
                error,
            )
        else:
            await self._archive.keep_line(encode, request.incarnation, blobs)

    async def history(self, rollout_id: str) -> History:
        """Return the history so far of a rollout that is in flight.

        Raises:
            Refused: No server has this rollout. The code is `unknown_rollout`.
        """
        return with_plain_rows(await self._packed_history(rollout_id))

    async def _packed_history(self, rollout_id: str) -> History:
        """Fetch a running rollout's history, with its token rows left in compact form."""
        entry = self.ledger.get(rollout_id)
        history = await fetch_history(cast("Forks", self.gym), self.plane, rollout_id)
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
        if isinstance(self.loader, StepLoader):  # A step has exactly one group for each task.
            raise Refused(
                NOT_FORKABLE,
                "StepRollouts cannot add a forked group to a step. Fork with a Runner instead.",
            )
        actions = actions_for(self.group_size if n is None and actions is None else n, actions)
        if len(actions) <= self.max_masked:
            raise ValueError(
                f"A forked group needs more than max_masked={self.max_masked} rollouts. Pass a "
                "larger n."
            )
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
            async with self.change("draw", incarnation) as permit:
                if permit is None:
                    raise Refused(
                        RESTORED,
                        f"Could not fork {point.parent}, because the job was restored while the "
                        "fork was being created.",
                    )
                copies = (point.copies(name, shared).items() for name in names)
                if rows := dict(chain.from_iterable(copies)):
                    await put_packed(self.plane, CAPTURE, rows, {})
                turns = range(self.forks.count, self.forks.count + len(names))
                self.ledger.reserve(
                    permit, group, prompt, [servers[n % len(servers)] for n in turns]
                )
                self.forks.add(group, point)
        return group

    def _prompt_of(self, parent: History, point: ForkPoint) -> int:
        """Return the parent's prompt index, or raise `Refused` if forks could not be trained on."""
        prompt, generation = parent.prompt, point.task.get("generation")
        if prompt is None or task_digest(self._task(prompt, generation)) != task_digest(point.task):
            why = "Its task is not in this controller's loader. Fork it with a Runner."
        elif not parent.rows.keys() >= set(point.rows):
            why = "Its token-capture rows were not loaded. Read it with forkable=True."
        else:
            return prompt
        raise Refused(NOT_FORKABLE, f"Cannot fork {point.parent}. {why}")

    # -- state -----------------------------------------------------------------------------------

    @property
    def step(self) -> int:
        """The last training step that was committed."""
        return self.ledger.totals.trained_step

    @property
    def open_groups(self) -> int:
        """The number of groups that are neither trained nor dropped."""
        totals = self.ledger.totals
        return self.loader.drawn + self.forks.count - totals.trained - sum(totals.dropped.values())

    @property
    def owes(self) -> bool:
        """Whether any results remain to be acknowledged, or any rows to be cleared."""
        return bool(self.ledger.unacknowledged() or self.ledger.uncleared())

    @property
    def troubles(self) -> int:
        """The sum of two failure streaks: acknowledging results, and deleting unneeded rows."""
        return self.outbox.errors.count + self._clear_errors.count

    # -- RlState -------------------------------------------------------------------------------

    def stop_dispatch(self) -> None:
        """Stop sending rollouts and other requests to the servers until `open_dispatch`."""
        self.gate.close()

    def open_dispatch(self, unavailable: frozenset[str]) -> None:
        """Resume sending, except to the `unavailable` servers, and report what a restore lost."""
        if self._replaced is not None:
            self.recoveries.clear()  # Run numbers repeat after a restore.
        self._replaced = None
        self.losses.report()
        self.gate.open(unavailable)
        self.bell.notify()

    async def flush_acks(self, limit_s: float) -> int:
        """Acknowledge stored results for at most `limit_s` seconds, and return how many remain."""
        return await self.outbox.flush(limit_s)

    def state(self) -> RlCut:
        """Return a copy of the controller's state for a snapshot."""
        counts = self.conservation()
        late_steps = self._anchors.late_steps(self.replay)
        saved = ControllerState(
            self.ledger, self.replay, None, self.costs.saved(), self.forks, late_steps
        )
        loader = self.loader
        position = loader.records() if isinstance(loader, StepLoader) else [loader.state_dict()]
        return RlCut(
            {**saved.records(), "loader": position},
            counts,
            settled=self.ledger.finished(),
            train=self.ledger.needed_rows(),
        )

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        """Replace the state with saved records, and return what becomes of each rollout."""
        saved = (
            ControllerState.read(state)
            if state is not None
            else ControllerState(loader=self._initial_position)
        )
        loaded = Loaded()
        if found is not None:
            # Use the keys that were restored, not those that remain. A row that was deleted since
            # then must not look like one that the snapshot never had. It fails the restore later,
            # when the data plane reconciles.
            capture, train = found.data_plane.get("_capture"), found.data_plane.get("_train")
            saved, loaded = restoring.resolve(
                saved,
                found,
                await self.plane.keys(CAPTURE) if capture is None else capture,
                await self.plane.keys(TRAIN) if train is None else train,
                servers=await self.agents(),
                max_start_overs=self.max_start_overs,
                rows_saved=capture is not None and train is not None,
                other_prompts=switches_data_set(self.loader, saved.loader),
            )
        discarded = await discarded_work(self.plane, loaded)
        # Let running mutations finish on the state that they began with.
        async with self.barrier.cut():
            self._replace(saved)
            self.losses.roll_back()
            if found is not None:
                self._replaced, self.incarnation = self.incarnation, found.incarnation
                live = len(self._without_shared_rows(loaded.keep_capture))
                self.losses.stage(loaded, live, discarded, found.data_plane.get("_lost_turns", ()))
            elif self._replaced is not None:  # After a rollback, the earlier runs continue.
                self.incarnation, self._replaced = self._replaced, None
        return loaded

    # -- Watched -------------------------------------------------------------------------------

    def changes(self) -> object:
        """Return a value that changes when there is something new to save, or None if unknown."""
        if self._turns is None:
            return None if self.ledger.may_be_playing() else self.barrier.mutations
        return self.barrier.mutations, self._turns()

    # -- ChecksAnchors ---------------------------------------------------------------------------

    def anchor_saved(self, anchor: Anchor | None) -> None:
        """Record which trainer checkpoint a new snapshot belongs to.

        Warn if the checkpoint's step is not the last committed training step.
        """
        self._anchors.observe(anchor, self.replay)
        self._anchors.warn_of_mismatch(self.replay, self.ledger.totals)

    def anchor_restored(self, anchor: Anchor | None) -> None:
        """Note the trainer checkpoint that the restored snapshot belongs to."""
        self._anchors.observe(anchor, self.replay)

    # -- costs ---------------------------------------------------------------------------------

    async def see_progress(self) -> None:
        """Count the turns played so far, so that `costs` can tell what a crash has lost.

        It does nothing while dispatch is stopped, because a restore may be replacing the rows.

        Raises:
            OSError: The data plane failed. It may be a TimeoutError.
        """
        if self.gate.closed:
            return
        ledger = self.ledger
        keys = await capture_keys(self.plane)
        seen = ledger, self.barrier.mutations, keys
        if seen == self._seen_progress:
            return
        sample = keys[:: len(keys) // SAMPLE_ROWS + 1]
        tokens = await count_tokens(self.plane, sample)
        if ledger is self.ledger and not self.gate.closed:
            self._seen_progress = seen
            own = self._without_shared_rows(keys) if self.forks.count else keys
            turns = live_turns(own, ledger.unfinished_entries())
            self.costs.record_progress(turns, tokens / (len(sample) or 1))
            self.recoveries.record_turns(keys, ledger)

    def waiting(self) -> Waiting:
        """Return the rollouts that wait for a lost or unreachable server. It is thread-safe."""
        entries = filter(None, map(self.ledger.get, self.adrift.copy()))
        adrift = {entry.rollout_id: entry.server for entry in entries if entry.unfinished}
        rollouts = self.recoveries.waiting(self.ledger) | adrift.keys()
        servers = {*self.recoveries.unreachable, *adrift.values()} if rollouts else ()
        return Waiting(len(rollouts), tuple(sorted(servers)))

    def _without_shared_rows(
        self, keys: Iterable[str], members: Iterable[LedgerEntry] | None = None
    ) -> set[str]:
        """Return `keys` without the model calls that forked rollouts copied from their parents.

        `keys` identifies stored model calls. `members` are the rollouts to consider, by default
        all.
        """
        own = set(keys)
        entries = self.ledger.entries() if members is None else members
        return own.difference(self.forks.shared_rows(entries, own))

    # -- changes -------------------------------------------------------------------------------

    @asynccontextmanager
    async def mutation(self, kind: str) -> AsyncIterator[MutationPermit]:
        """Keep snapshots out of the block, and yield the permit needed to change the ledger.

        Args:
            kind: The kind of change, such as "finish" or "drop", which the ledger checks.
        """
        async with self.barrier.mutation(kind):
            permit = MutationPermit(kind)
            try:
                yield permit
            finally:
                permit.close()
                self.bell.notify()

    @asynccontextmanager
    async def change(self, kind: str, incarnation: int) -> AsyncIterator[MutationPermit | None]:
        """Keep snapshots out of the block like `mutation`, and detect an intervening restore.

        It yields None instead of a `MutationPermit` if a restore has replaced the state since the
        change was requested. The caller must then change nothing (R3).

        Args:
            kind: The kind of change, such as "drop". It determines which ledger methods are
                allowed.
            incarnation: `self.incarnation` when the change was requested. Every restore increases
                that number.
        """
        async with self.mutation(kind) as permit:
            yield permit if incarnation == self.incarnation else None

    async def tend(self) -> None:
        """Acknowledge stored results, and delete the rows and server state of ended rollouts.

        It does nothing while a save or restore has stopped the sending of rollouts.
        """
        await self.outbox.flush_while_open()
        if self.ledger.uncleared() and not self.gate.closed:
            async with self.mutation("clear") as permit:
                await self._clear(permit)
        await self.reconciler.run_if_due()

    def conservation(self) -> dict[str, int]:
        """Return how many drawn prompts are in each state.

        Raises:
            InvariantError: A prompt is missing or counted twice.
        """
        return check_group_counts(self.ledger, self.replay, self.loader.drawn, self.forks.count)

    # -- helpers -------------------------------------------------------------------------------

    async def agents(self) -> Sequence[str]:
        """Return the agent servers that rollouts are sent to."""
        if not self._servers:
            await self.refresh_agents()
        return self._servers

    async def refresh_agents(self) -> None:
        """Spread new rollouts over all agent servers that the coordinator has now."""
        self._servers = tuple(await self.gym.agents())

    def _replace(self, saved: ControllerState) -> None:
        """Replace the state. If the new one is inconsistent, raise ValueError and keep the old."""
        before = self.loader.state_dict()
        try:
            if saved.loader is not None:
                self.loader.load_state_dict(saved.loader)
            check_group_counts(saved.ledger, saved.queue, self.loader.drawn, saved.forks.count)
        except (ValueError, InvariantError) as error:
            self.loader.load_state_dict(before)
            raise ValueError(str(error)) from error
        self.ledger, self.replay, self.forks = saved.ledger, saved.queue, saved.forks
        self.costs.load(saved.costs)
        self.bell.notify()

    async def _clear(self, permit: MutationPermit) -> None:
        """Delete the rows that are no longer needed. After a failure, the next call retries them.

        Nothing is deleted during a save or restore. The servers' saved state may name these rows,
        and the snapshot must contain every row that it names.
        """
        if self.gate.closed:
            return
        uncleared = self.ledger.uncleared()
        closed_rows = [entry.row_key for entry in uncleared if entry.row_key and entry.is_closed]
        try:
            await self.plane.clear(CAPTURE, [key for entry in uncleared for key in entry.rows])
            await self.plane.clear(TRAIN, closed_rows)
        except (OSError, TimeoutError) as error:
            self._clear_errors.record(
                f"Could not delete the rows of {len(uncleared)} rollouts", error
            )
            return
        self._clear_errors.reset()
        self.ledger.cleared(permit, uncleared)
