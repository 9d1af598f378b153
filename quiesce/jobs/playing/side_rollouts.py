"""Evaluations and forks: rollouts that play on a job's servers, and belong to no training step.

They are in the ledger, so snapshots save them. After a restore they wait until the trainer makes
the same call again. A trainer that composes its batches itself, as verl does, submits its
groups here too.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections import Counter, defaultdict
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterator,
    Mapping,
    Sequence,
)
from functools import partial
from pathlib import Path

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.fsm.tables.rollout import POLICIES, ErrorPolicy
from quiesce.jobs.errors import JobError, RolloutsFailed, SetupError
from quiesce.jobs.playing.controllers import (
    JobController,
    JobPump,
    SideBatch,
    SideTask,
    with_generation,
)
from quiesce.jobs.playing.row_check import RowCheck
from quiesce.jobs.results import Group, Rollout, as_played, without_left_out
from quiesce.models.apis.api import Action
from quiesce.models.sampling import Parameters
from quiesce.participants.controller.cleanup import SEND_TIMEOUT_S
from quiesce.participants.controller.controller import RETIRE_TIMEOUT_S
from quiesce.participants.controller.costs import capture_keys
from quiesce.participants.controller.delivery import RunDelivery
from quiesce.participants.controller.dispatch import ChangeNotifier, DispatchGate, call_gym
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import digest, keys_by_rollout
from quiesce.participants.data_plane.packed import put_packed, with_packed_lists
from quiesce.participants.data_plane.plane import CAPTURE, Row
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.gym.protocol.placement import home
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.gym.protocol.wire import GROUP_START_OVERS, NEEDS_PAUSED
from quiesce.participants.histories.forking import ForkPoint, actions_for
from quiesce.participants.histories.history import History, turns_of
from quiesce.participants.histories.runner import new_rollout_id
from quiesce.query.bucket_archive import BucketArchive
from quiesce.storage.journal.values import decode_task, encode_task, without_pickle
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger
from quiesce.util.reply import Reply

log = logger("quiesce.job")
# A call that is cancelled because the job ends must keep its rollouts for the last snapshot.
CANCEL_GRACE_S = 0.25
# Why a restart discards the rollouts of an evaluation or a fork.
LOST_WEIGHTS = "it has used weights that no checkpoint has"
AMBIGUOUS_CALL = "an equal call had returned before, which may have been for another model"


class SideRollouts:
    """Adds the rollouts of evaluations and forks to a controller, and hands out their rows.

    Args:
        row_check: Checks the rows for a trainer. Without it, they are returned as they are.

    Attributes:
        recipe: If it is set, only calls that were saved with the same one are continued.
    """

    def __init__(
        self, rl: JobController, concurrency: int, row_check: RowCheck | None = None
    ) -> None:
        self.recipe = ""
        self._rl = rl
        self._row_check = row_check
        self._concurrency = concurrency
        self._slots = asyncio.Semaphore(concurrency)
        # A pause holds the rollouts of earlier calls, and with them their slots.
        self._slots_in_pause = asyncio.Semaphore(concurrency)
        self._step = 0
        self._version = 0
        self._calls = Counter[str]()  # equal calls at this step, by the digest of their arguments
        self._playing: dict[str, asyncio.Task[None]] = {}  # by the name of the batch
        self._releases: set[asyncio.Task[None]] = set()
        self._advanced = ChangeNotifier()

    async def start(self, step: int) -> None:
        """Continue from the checkpoint of `step`, without what later weights have sampled."""
        self._step = self._version = step
        for batch in list(self._rl.side_batches.values()):
            if batch.is_submitted:
                if self._rl.has_other_trainer and batch.newest_version > step:
                    await self._release(batch.name)
                continue
            # If an equal call had returned, the trainer may or may not repeat it. These rollouts
            # could then go to the call for another model.
            call, number = batch.name.rsplit(".", 1)
            is_ambiguous = (
                number != "1" and f"{call}.{int(number) - 1}" not in self._rl.side_batches
            )
            if batch.newest_version > step or is_ambiguous:
                why = AMBIGUOUS_CALL if is_ambiguous else LOST_WEIGHTS
                self._rl.restarts.discard(batch.rollouts, why)
                await self._release(batch.name)

    def advance(self, step: int, version: int | None) -> None:
        """Note the job's step, and the model servers' weights if they may have changed."""
        version = self._version if version is None else version
        if (step, version) != (self._step, self._version):
            self._calls.clear()
        self._step = step
        self._version = version
        batches = self._rl.side_batches
        for name, batch in batches.items():
            if name in self._playing:
                batches[name] = evolve(batch, newest_version=max(version, batch.newest_version))
            elif batch.step < step and not batch.is_submitted:
                self._release_soon(name)
        self._advanced.notify()

    def keep_all(self) -> None:
        """Keep the rollouts of cancelled calls too, because the job's end has cancelled those."""
        for task in self._releases:
            task.cancel()

    async def stop(self) -> None:
        """Stop following the rollouts, which stay in the ledger."""
        tasks = [*self._playing.values(), *self._releases]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def evaluate(
        self,
        tasks: Sequence[Task],
        samples: int,
        sampling: Parameters,
        *,
        raises: bool,
        record: Callable[[list[Group]], Awaitable[None]] | None = None,
    ) -> list[Group]:
        """Play `samples` rollouts of each task, and return a group for each task.

        `record` gets all rollouts, even failed and left-out ones, while snapshots still save them.
        """
        sent = [encode_task(task, f"task {n} cannot be sent") for n, task in enumerate(tasks)]
        members = [
            SideTask(
                f"task {index} of the evaluation", with_generation(task, sample), sampling=sampling
            )
            for index, task in enumerate(sent)
            for sample in range(samples)
        ]
        arguments = [list(map(without_pickle, sent)), samples]
        async with self._played(arguments, members, new_rollout_id, {}, raises=raises) as rows:
            played = enumerate(map(as_played, tasks, sent))
            groups = [
                self._group_of(rows[index * samples : (index + 1) * samples], task)
                for index, task in played
            ]
            if record:
                await record(groups)
        groups = without_left_out(groups)
        if raises:
            _raise_failures(groups, members[::samples])
        return groups

    def _group_of(self, rows: Sequence[Row | None], task: Task) -> Group:
        return [Rollout.of(row, task, self._rl.failed_reward) for row in rows if row]

    async def submit(self, name: str, task: Task, samples: int, sampling: Parameters) -> Group:
        """Play or continue the training group with this name, which stays until `forget`.

        After a restore, it first waits until training has caught up with the weights that it has
        used. Failed rollouts are returned. So are lost and left-out ones, which the trainer omits.
        """
        while self.waits_for_weights(name):
            await self._advanced.next_event().wait()
        sent = encode_task(task)
        members = [
            SideTask("a task of the trainer", with_generation(sent, sample), sampling=sampling)
            for sample in range(samples)
        ]
        new = SideBatch(name, self._step, self._version, (), is_submitted=True)
        rows = await self._play_batch(new, members, new_rollout_id, {}, raises=False)
        self._rl.model_check.check_step(list(filter(None, rows)))
        return self._group_of(rows, task)

    def waits_for_weights(self, name: str) -> bool:
        """Return whether this saved group has used weights that training has not reached again."""
        batch = self._rl.side_batches.get(name)
        return batch is not None and batch.newest_version > self._version

    async def discard(self, *names: str) -> None:
        """Remove these submitted groups. One that waits for weights is then played afresh."""
        await self._release(*names)
        self._advanced.notify()

    def first_step(self, name: str) -> int:
        """Return the step in which the group with this name began, or begins now."""
        batch = self._rl.side_batches.get(name)
        return self._step if batch is None else min(batch.step, self._step)

    async def forget(self, up_to_step: int | None, keep: Collection[str]) -> None:
        """Remove the submitted groups that began by this step, apart from `keep`.

        Without a step, all are removed, and so are saved evaluations.
        """
        names = [
            name
            for name, batch in self._rl.side_batches.items()
            if up_to_step is None or (batch.is_submitted and batch.step <= up_to_step)
        ]
        await self._release(*(name for name in names if name not in keep))

    async def fork(
        self,
        parent: History,
        turn: int | None,
        n: int | None,
        actions: Sequence[Action | None] | None,
        *,
        raises: bool,
    ) -> Group:
        """Play new rollouts that share the first `turn` turns of `parent`.

        Each of `actions` is the model's next reply in one fork. Without them, `n` forks are played.
        """
        actions = actions_for(n, actions)
        point = ForkPoint.of(parent, turn, actions)
        if not parent.rows.keys() >= set(point.rows):
            raise JobError(
                f"The captured tokens of some model calls of {point.parent} are missing. Play the "
                "rollout again."
            )
        shared = {key: with_packed_lists(parent.rows[key]) for key in point.rows}
        # After a crash, a parent with the same id may have had other replies.
        replies = [
            hashlib.sha256(entry.outcome.body).hexdigest()
            for entry in turns_of(parent.journal)[: point.turns]
            if isinstance(entry.outcome, Reply)
        ]
        arguments = [point.parent, without_pickle(point.task), replies, repr(actions)]
        members = [SideTask(f"a fork of {point.parent}", point.task, point)] * len(actions)
        new_id = partial(new_rollout_id, point.parent)
        async with self._played(arguments, members, new_id, shared, raises=raises) as rows:
            if self._row_check:
                self._rl.model_check.check_unambiguous(filter(None, rows))
            [group] = without_left_out([self._group_of(rows, decode_task(point.task))])
        if raises:
            _raise_failures([group], members[:1])
        return group

    @contextlib.asynccontextmanager
    async def _played(
        self,
        arguments: object,
        members: Sequence[SideTask],
        new_id: Callable[[], str],
        shared: Mapping[str, Row],
        *,
        raises: bool,
    ) -> AsyncIterator[list[Row | None]]:
        """Play or continue the rollouts of one call, yield their rows, and then remove them.

        The caller must return without another await, at which the job's end would lose them.
        """
        rl = self._rl
        # Without parameters, a call keeps the name under which earlier releases saved it.
        if sampling := {**rl.settings.sampling, **members[0].sampling}:
            arguments = [arguments, sampling]
        if rl.settings.max_turns:
            arguments = [arguments, rl.settings.max_turns]
        if self.recipe:
            arguments = [arguments, self.recipe]
        call = digest([arguments, self._step, self._version, rl.model_check.trained.names])
        # A trainer may evaluate several models on the same tasks at one step.
        self._calls[call] += 1
        while (name := f"{call}.{self._calls[call]}") in self._playing:
            self._calls[call] += 1
        new = SideBatch(name, self._step, self._version, ())
        try:
            yield await self._play_batch(new, members, new_id, shared, raises=raises)
            if batch := rl.side_batches.get(name):
                await self._retire(batch.rollouts, rl.gate_of(batch.rollouts[0]))
            await self._drop(name)
        except SetupError:
            self._calls[call] -= 1  # The next equal call continues these rollouts.
            raise
        except BaseException:
            self._release_soon(name)
            raise
        self._in_background(rl.tend)

    async def _play_batch(
        self,
        new: SideBatch,
        members: Sequence[SideTask],
        new_id: Callable[[], str],
        shared: Mapping[str, Row],
        *,
        raises: bool,
    ) -> list[Row | None]:
        """Play the batch `new`, or continue the saved one of its name, and return its rows.

        A rollout that `max_masked` leaves out has None.
        """
        rl = self._rl
        name = new.name
        if pause := enclosing_pause():
            members = [evolve(member, during_pause=pause_id(pause)) for member in members]
        batch = rl.side_batches.get(name, new)
        ids = [old if self._is_open(old) else new_id() for old in batch.rollouts]
        if ids and not batch.is_submitted:
            log.info("Continuing the saved rollouts of an evaluation or a fork.")
        batch = evolve(batch, rollouts=tuple(ids or (new_id() for _ in members)))
        rl.side_batches[name] = batch
        siblings = defaultdict[str, tuple[str, ...]](tuple)
        for rollout_id, member in zip(batch.rollouts, members, strict=True):
            siblings[member.description] += (rollout_id,)
        for rollout_id, member in zip(batch.rollouts, members, strict=True):
            rl.side_tasks[rollout_id] = evolve(member, siblings=siblings[member.description])
        slots = self._slots_in_pause if pause else self._slots
        pump = _SidePump(rl, batch.rollouts, self._concurrency, slots)
        self._playing[name] = asyncio.create_task(self._run(pump, batch.rollouts, shared))
        try:
            await self._playing[name]
            if (refusal := pump.refusal) and (raises or refusal.code == NOT_FORKABLE):
                raise refusal
            if not all(map(self._is_open, batch.rollouts)):
                raise JobError(pump.last_refusal or "The job was restored. Repeat the call.")
            rows = await rl.read_rows(batch.rollouts)
            if self._row_check and not batch.is_submitted:
                rows = await self._row_check.with_samples(rows)
            if self._row_check and (batch.is_submitted or members[0].point):
                await self._row_check.check_tokens(rows)
            return [_without_group(rows[key]) if key in rows else None for key in batch.rollouts]
        except RowsDamaged:
            pass  # Those rollouts are unfinished again.
        finally:
            del self._playing[name]
        return await self._play_batch(batch, members, new_id, shared, raises=raises)

    async def _run(self, pump: JobPump, ids: Sequence[str], shared: Mapping[str, Row]) -> None:
        rl = self._rl
        await rl.start_doubtful_over(filter(None, map(rl.ledger.get, ids)))
        servers = await rl.agents()
        copies: dict[str, Row] = {}
        async with rl.mutation("draw") as permit:
            for index, rollout_id in enumerate(ids):
                if rl.ledger.get(rollout_id) is None:
                    rl.ledger.reserve_side(permit, rollout_id, index, home(rollout_id, servers))
                if (point := rl.side_tasks[rollout_id].point) and rl.ledger.is_unfinished(
                    rollout_id
                ):
                    rl.forks.points[rollout_id] = point
                    copies |= point.copies(rollout_id, shared)
            if copies:
                await put_packed(rl.plane, CAPTURE, copies, {})
        try:
            await pump.run(ids)
        except ExceptionGroup as errors:
            first = errors.exceptions[0]
            if isinstance(first, Refused) and first.code == NEEDS_PAUSED:
                raise JobError(f"The evaluation is refused. {first.detail}") from None
            raise

    def _is_open(self, rollout_id: str) -> bool:
        return (entry := self._rl.ledger.get(rollout_id)) is not None and not entry.is_closed

    def _release_soon(self, name: str) -> None:
        async def release() -> None:
            await asyncio.sleep(CANCEL_GRACE_S)
            await self._release(name)

        self._in_background(release)

    def _in_background(self, release: Callable[[], Awaitable[None]]) -> None:
        task = asyncio.ensure_future(release())
        self._releases.add(task)
        task.add_done_callback(self._releases.discard)

    async def _release(self, *names: str) -> None:
        """Remove these batches' rollouts from the ledger, the servers and the data plane."""
        await self._retire(*await self._drop(*names))

    async def _drop(self, *names: str) -> tuple[Sequence[str], DispatchGate]:
        """Remove these batches from the ledger, and return their rollouts and their gate."""
        rl = self._rl
        async with rl.mutation("drop") as permit:
            keys = await capture_keys(rl.plane)
            batches = [rl.side_batches.pop(name) for name in names if name in rl.side_batches]
            ids = tuple(rollout_id for batch in batches for rollout_id in batch.rollouts)
            if not ids:
                return (), rl.gate
            rows = keys_by_rollout(keys, ids)
            gate = rl.gate_of(ids[0])
            for rollout_id in ids:
                rl.side_tasks.pop(rollout_id, None)
                rl.forks.points.pop(rollout_id, None)
                if self._is_open(rollout_id):
                    rl.ledger.drop(permit, rollout_id, "", rows)
        return ids, gate

    async def _retire(self, ids: Sequence[str], gate: DispatchGate) -> None:
        if not ids:
            return
        rl = self._rl
        await gate.wait_open()
        with contextlib.suppress(Refused):  # That server merely keeps its sessions for longer.
            await call_gym(rl.gym.retire(ids, RETIRE_TIMEOUT_S, rl.incarnation))
        await rl.tend()


class _SidePump(JobPump):
    """Runs the rollouts of one call. The calls of a job share their `slots`.

    Only its own rollouts wake it, because a trainer may make thousands of calls at once.
    """

    def __init__(
        self,
        rl: JobController,
        ids: Sequence[str],
        concurrency: int,
        slots: asyncio.Semaphore,
    ) -> None:
        members = [rl.side_tasks[rollout_id] for rollout_id in ids]
        self._is_paused = bool(members[0].during_pause)
        self._gate = rl.gate_of(ids[0])
        super().__init__(rl, concurrency=concurrency, max_open_groups=1)
        self._samples = sum(member.description == members[0].description for member in members)
        self._changes = ChangeNotifier()
        self._remaining = dict[str, None]()
        self._slots = slots
        self._slot_owners: set[str] = set()

    async def run(self, groups: Collection[str] | None = None) -> None:
        self._remaining = dict.fromkeys(filter(self.rl.ledger.is_unfinished, groups or ()))
        await super().run(groups)

    @property
    def refusal(self) -> Refused | None:
        return self._driver.refusal

    def _error_policy(self) -> ErrorPolicy:
        return evolve(POLICIES["return"], trusts_samples=self.rl.settings.policy.trusts_samples)

    def _new_delivery(self) -> RunDelivery:
        pause_gate = self._gate if self._is_paused else None
        return RunDelivery(self.rl, self._backoff, self.rl.run_rollout, pause_gate)

    def _describe_task(self, entry: LedgerEntry) -> str:
        side = self.rl.side_tasks.get(entry.rollout_id)
        return side.description if side else super()._describe_task(entry)

    def _waiting(self, groups: Collection[str] | None) -> Iterator[str]:  # noqa: ARG002
        return (name for name in self._remaining if name not in self._running)

    async def _run_rollout(self, rollout_id: str) -> None:
        await self._slots.acquire()
        self._slot_owners.add(rollout_id)
        await super()._run_rollout(rollout_id)

    def _on_hold(self, rollout_id: str) -> None:
        self._release_shared_slot(rollout_id)
        super()._on_hold(rollout_id)

    def _free_slot(self, rollout_id: str) -> None:
        if not self.rl.ledger.is_unfinished(rollout_id):
            del self._remaining[rollout_id]
        elif (entry := self.rl.ledger.get(rollout_id)) and entry.reason in GROUP_START_OVERS:
            siblings = self.rl.side_tasks[rollout_id].siblings
            self._remaining.update(dict.fromkeys(filter(self.rl.ledger.is_unfinished, siblings)))
        self._release_shared_slot(rollout_id)
        super()._free_slot(rollout_id)

    def _release_shared_slot(self, rollout_id: str) -> None:
        if rollout_id in self._slot_owners:
            self._slot_owners.remove(rollout_id)
            self._slots.release()

    async def _keep_cleaning_up(self) -> None:
        changed = self._changes.next_event()
        while True:
            await changed.wait()
            await self._gate.wait_open()
            changed = self._changes.next_event()
            await self._tend()
            # A rollout may be waiting for the session that an unacknowledged result still holds.
            if self.rl.ledger.unacknowledged() and (self._gate.closed or self.rl.troubles):
                await self._backoff.wait(self.rl.troubles)
                self._changes.notify()

    async def _tend(self) -> None:
        if self._is_paused:  # Otherwise every sandbox would live until the pause ends.
            await self.rl.flush_acks(SEND_TIMEOUT_S)
        await super()._tend()


def _without_group(row: Row) -> Row:
    return {name: value for name, value in row.items() if name not in ("group", "prompt")}


def _raise_failures(groups: list[Group], tasks: Sequence[SideTask]) -> None:
    rollouts = [(one, task) for group, task in zip(groups, tasks, strict=True) for one in group]
    failed = [pair for pair in rollouts if pair[0].error is not None]
    if failed:
        first, member = failed[0]
        raise RolloutsFailed(
            f"The agent failed in {first.id} ({member.description}): {first.error}\n"
            f"{len(failed)} of {len(rollouts)} rollouts have failed. To get them beside the "
            'others, leave out on_error="retry", or read this error\'s `groups`.',
            groups,
        )


async def saved_history(
    root: Path, rollout_id: str, bucket: BucketArchive | None = None
) -> History:
    """Return the history of an archived or saved rollout. Raises ValueError if there is none."""
    from quiesce.query.search import read_parent  # It loads the readers of every participant.

    found = await to_daemon(read_parent, root, rollout_id, bucket)
    if found is None:
        raise ValueError(f"{root} has no rollout {rollout_id}. `quiesce rollouts` lists them.")
    return found
