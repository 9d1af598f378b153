"""The controller of a job, and the rollouts of a synchronous trainer."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from attrs import evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.daemons import to_daemon
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.store import Fence
from quiesce.fsm.tables.rollout import GIVE_UP, OWN_FAILURES, POLICIES, ErrorPolicy
from quiesce.jobs.checks.model_check import ModelCheck
from quiesce.jobs.errors import SetupError
from quiesce.jobs.playing.finished_journals import FinishedJournals
from quiesce.jobs.playing.pacing import Pacer
from quiesce.jobs.playing.sent_mark import SentMark
from quiesce.jobs.reporting.discards import Discards
from quiesce.jobs.reporting.step_log import DISCARDED_REASONS, DroppedGroups, LoggedRollout
from quiesce.jobs.reporting.step_metrics import Durations
from quiesce.jobs.results import Group, Rollout, as_played, assemble, groups_of
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.controller import RlController
from quiesce.participants.controller.costs import capture_keys, count_tokens
from quiesce.participants.controller.dispatch import DispatchGate
from quiesce.participants.controller.ledger import BAD_RESULT, MASKED, LedgerEntry
from quiesce.participants.controller.loader import OtherDataSet
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.restoring import GAVE_UP, OTHER_PROMPTS, ROWS_DAMAGED
from quiesce.participants.controller.results import end_columns
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.controller.steps import StepRollouts, Task
from quiesce.participants.controller.training_rows import keys_by_rollout
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import PackedRow, get_packed
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Row
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.client.job_coordinator import JobCoordinator
from quiesce.participants.gym.protocol import ends, wire
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest, describe_reason, error_in
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.forking import ForkPoint
from quiesce.storage.journal.sampling import Parameters, checked_sampling
from quiesce.storage.journal.trained_models import TrainedModels, model_of

log = logger("quiesce.job")

REDRAWN = "redrawn"  # the drop reason of a group whose task is played again
MAX_PEERS = 256  # finished rollouts of other groups that a worker in a deadlock gets
_BIAS = (
    " The failed sample counts in job.metrics(), but training never penalizes it. Pass "
    'on_error="return" to the Job to receive such rollouts.'
)
# Each kind of job has its own key in the state of its loader.
_KINDS = {
    "steps": "job.play()",
    "items_read": "job.stream() with an iterable of tasks",
    "versions": "job.stream()",
    "task_file_drawn": "`quiesce run`",
}


@frozen
class SideBatch:
    """The saved record of one call to `Job.evaluate` or `Job.fork`, or of a submitted group.

    Attributes:
        name: It is the same when the trainer repeats the call after a crash.
        newest_version: The newest weights that its rollouts may have used.
        is_submitted: Whether the trainer trains on it, and so says when to forget it.
    """

    name: str
    step: int
    newest_version: int
    rollouts: tuple[str, ...]
    is_submitted: bool = False


@frozen
class SideTask:
    """What one rollout of such a call plays. The caller supplies it again after a crash."""

    description: str
    task: dict[str, Any] = field(repr=False)
    point: ForkPoint | None = None
    during_pause: str = ""
    sampling: Parameters = field(factory=dict)
    siblings: tuple[str, ...] = ()  # all rollouts of its task in that call


class JobPump(RolloutPump):
    _stop_error = SetupError


class JobController(RlController):
    """The controller of a job.

    Attributes:
        checkpoint_step: The step of the trainer's checkpoint, if the trainer has said so. It is
            ahead of the snapshot after a crash between the two.
        sampling: The job's sampling parameters. Snapshots record them, to notice a change.
        finished_journals: Where the journals of finished rollouts are found, if anywhere.
    """

    checkpoint_step: int | None = None

    def __init__(
        self,
        *parts: Any,
        policy: ErrorPolicy = POLICIES["return"],
        keep_rollouts: Path | None = None,
        **options: Any,
    ) -> None:
        super().__init__(*parts, **{"assemble": assemble, **options})
        self.model_check = ModelCheck(TrainedModels())
        self.sampling: Parameters = {}
        self._saved_sampling: Parameters = {}
        self.sent_mark = SentMark()
        self.discards = Discards({})
        if keep_rollouts is not None:
            self._archive = RolloutArchive(keep_rollouts, waits=True)
        self.archive = self._archive
        self.finished_journals = FinishedJournals(self.archive.folder) if self.archive else None
        self.durations: Durations | None = None
        self.side_batches: dict[str, SideBatch] = {}
        self.side_tasks: dict[str, SideTask] = {}  # by rollout id
        self._policy = policy
        self._start_overs = Counter[str]()
        self._starting_over = asyncio.Lock()  # The members of a group get stuck together.
        self._describe_prompt = "task {}".format
        self._pacers = defaultdict[tuple[str, DispatchGate], Pacer](Pacer)
        self._open_gate = DispatchGate()
        self._open_gate.open()

    async def _wait_for_server(self, entry: LedgerEntry) -> str:
        gate = self._gate_of(entry.rollout_id)

        async def until_absorbed() -> None:
            await gate.wait_open()
            if isinstance(self.gym, JobCoordinator) and gate.allows(entry.server):
                await self.gym.until_responsive(entry.server)

        if entry.expect != "recovery":  # Saves wait until those have a server again (L13).
            await self._pacers[entry.server, gate].admit(until_absorbed)
        return await super()._wait_for_server(entry)

    def _error_policy(self) -> ErrorPolicy:
        return self._policy

    def _gate_of(self, rollout_id: str) -> DispatchGate:
        side = self.side_tasks.get(rollout_id)
        return self._open_gate if side and side.during_pause else self.gate

    def _describe_task(self, entry: LedgerEntry) -> str:
        side = self.side_tasks.get(entry.rollout_id)
        return side.description if side else super()._describe_task(entry)

    def _task_of(self, entry: LedgerEntry) -> dict[str, Any]:
        return self.side_tasks[entry.rollout_id].task if entry.is_side else super()._task_of(entry)

    def _request(self, entry: LedgerEntry) -> RunRequest:
        request = super()._request(entry)
        members = self._members(entry)
        if any(member.attempt_index for member in members):
            finished = (it.rollout_id for it in members if _has_finished_beside(it, entry))
            was_stuck = entry.reason == wire.STUCK
            sharing = wire.Sharing(members[0].group, tuple(finished), was_stuck)
            request = evolve(request, sharing=sharing)
        if (side := self.side_tasks.get(entry.rollout_id)) is None:
            return request
        return evolve(request, during_pause=side.during_pause, sampling=dict(side.sampling))

    def _members(self, entry: LedgerEntry) -> Sequence[LedgerEntry]:
        """Return the rollouts that the trainer receives as one group with this one."""
        if (side := self.side_tasks.get(entry.rollout_id)) is None:
            return self.ledger.group(entry.group)
        return list(filter(None, map(self.ledger.get, side.siblings)))

    async def _run_rollout(self, server: str, request: RunRequest) -> RunReply:
        """Send a run, and the finished rollouts that its server requests for it (H41)."""
        while True:
            try:
                return await self.gym.run_rollout(server, request)
            except Refused as refusal:
                entry = self.in_flight(request)
                is_asked = refusal.code in (wire.NEEDS_PARTNERS, wire.NEEDS_PEERS)
                if not (is_asked and entry and request.sharing):
                    raise
                partners = await self._partners(entry, of_all=refusal.code == wire.NEEDS_PEERS)
                sharing = evolve(request.sharing, partners=partners)
                request = evolve(request, sharing=sharing, past=None)

    async def _partners(self, entry: LedgerEntry, *, of_all: bool) -> tuple[wire.Partner, ...]:
        """Return the rollouts of its group, or of all groups, that have finished on its server."""
        members = {member.rollout_id: member for member in self._members(entry)}
        unclaimed = (other.rollout_id for other in self.ledger.unclaimed())
        others = (*unclaimed, *self.side_tasks) if of_all else ()
        finished = [
            other
            for other in map(self.ledger.get, dict.fromkeys((*members, *reversed(others))))
            if other and _has_finished_beside(other, entry)
        ][: len(members) + MAX_PEERS]
        tasks = {other.rollout_id: self._request(other).task for other in finished}
        for other in list(finished):
            with contextlib.suppress(KeyError, OSError):
                [row] = await self._text_columns(TRAIN, [other.row_key], "end")
                if row.get("end") in (ends.TIMEOUT, ends.CRASH):  # Its code must not run again.
                    finished.remove(other)
        journals = {}
        if finished and self.finished_journals is not None:
            journals = await to_daemon(self.finished_journals.read, finished, self.ledger)
        return tuple(
            wire.Partner(
                other.rollout_id,
                other.attempt_index,
                is_member=other.rollout_id in members,
                task=tasks[other.rollout_id],
                journal=journals.get(other.rollout_id),
            )
            for other in finished
        )

    async def _start_group_over(self, request: RunRequest, *, counted: bool) -> None:
        """Start over the members on a stuck run's server, even those that have finished (H42)."""
        async with self._starting_over, self.mutation("start_over") as permit:
            if (entry := self.in_flight(request)) is None:
                return
            await super().start_over(request, wire.STUCK, counted=counted)
            keys = await capture_keys(self.plane)
            others = [
                other
                for other in self._members(entry)
                if other.server == entry.server and other.rollout_id != entry.rollout_id
                if not (other.starts_fresh or other.is_closed)
            ]
            rows = keys_by_rollout(keys, [other.rollout_id for other in others])
            for name in rows:
                self.ledger.restart_member(permit, name, wire.STUCK, rows[name])
            await self.plane.clear(TRAIN, [other.row_key for other in others if other.row_key])
            for other in others:
                lost = self._without_shared_rows(rows[other.rollout_id], [other]) - {*other.rows}
                self.costs.started_over(wire.STUCK, len(lost), await count_tokens(self.plane, lost))

    def _extra_columns(self, entry: LedgerEntry, reply: RunReply) -> Mapping[str, Any]:
        columns = {**super()._extra_columns(entry, reply), **end_columns(reply, entry)}
        if reasons := self.discards.finish_reasons(entry):
            columns[DISCARDED_REASONS] = json.dumps(reasons)
        return columns

    def state(self) -> RlCut:
        cut = super().state()
        cut = evolve(cut, records={**cut.records, **self.discards.records(self.ledger)})
        if self.sampling:
            cut = evolve(cut, records={**cut.records, "sampling": [self.sampling]})
        if not self.side_batches:
            return cut
        batches = LazyRecords(self.side_batches)
        return evolve(cut, records={**cut.records, "side_batches": batches})

    async def _servers_are_unchanged(self, saved: Fence) -> bool:
        return isinstance(self.gym, JobCoordinator) and await self.gym.is_unchanged(saved)

    def _note_sending(self, entry: LedgerEntry) -> bool:
        if self.durations is not None and entry.starts_fresh and not entry.is_side:
            self.durations.begin(entry.rollout_id)
        return self.sent_mark.advance(entry)

    async def finish(self, request: RunRequest, reply: RunReply) -> bool:
        if self.durations is not None:
            self.durations.end(request.rollout_id)
        try:
            return await super().finish(request, reply)
        except ValueError:
            await self._note_failure(request, reply, BAD_RESULT)
            raise

    async def keep(self, request: RunRequest, reply: RunReply) -> None:
        await super().keep(request, reply)
        if (error := error_in(reply)) and error.kind in OWN_FAILURES:
            await self._note_failure(request, reply, error.kind)

    async def _note_failure(self, request: RunRequest, reply: RunReply, end: str) -> None:
        """Retain the figures of a failed attempt that may be discarded."""
        if end in self._policy.reported:
            return
        calls: Iterable[Row] = ()
        with contextlib.suppress(KeyError, OSError):  # The failure counts even without its replies.
            calls = await self._text_columns(CAPTURE, reply.rows, "finish_reason")
        if entry := self.in_flight(request):
            self.discards.add_failure(entry, end, [call.get("finish_reason", "") for call in calls])

    async def _drop(self, group: str, reason: str, *, put_back: bool) -> None:
        if reason == GAVE_UP and self._policy.last_resort == GIVE_UP:
            await self.gate.wait_open()  # Siblings may finish during a save.
            await self._note_giving_up(group)
        await super()._drop(group, reason, put_back=put_back)

    async def _note_giving_up(self, group: str) -> None:
        members = [one for one in self.ledger.group(group) if not (one.is_closed or one.is_side)]
        rollouts = []
        for entry in members:
            logged = self.discards.failures_of(entry)
            if entry.needs_row and entry.reason != MASKED:
                with contextlib.suppress(KeyError):  # A damaged row is an outage.
                    [row] = (await super()._training_rows([entry.row_key])).values()
                    logged = LoggedRollout.of(Rollout.of(row, {}))
            if logged is not None:
                rollouts.append(logged)
        if rollouts:
            self.discards.add_group(group, GAVE_UP, rollouts, self.replay)

    def dropped_groups(self, step: int) -> DroppedGroups:
        """Return the groups that were sampled for this step in vain. Call it after the claim."""
        return self.discards.claim(step, self.ledger, later=())

    async def start_over(self, request: RunRequest, reason: str, *, counted: bool = True) -> None:
        """Start a rollout over, and warn of the 1st, 10th, 100th and so on for each reason."""
        before = self.in_flight(request)
        if reason == wire.STUCK:
            await self._start_group_over(request, counted=counted)
        else:
            await super().start_over(request, reason, counted=counted)
        after = self.ledger.get(request.rollout_id)
        if before is None or after is None or after.lineage == before.lineage:
            return
        self._start_overs[reason] += 1
        count = self._start_overs[reason]
        if str(count).rstrip("0") == "1":
            log.warning(
                "%s starts over: %s. Start-overs for this reason so far: %d.%s",
                request.rollout_id,
                describe_reason(reason),
                count,
                _BIAS if after.resampled > before.resampled else "",
            )

    async def _training_rows(self, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Read rows. If it raises `RowsDamaged`, those rollouts are unfinished again (F12.5)."""
        incarnation = self.incarnation
        try:
            return await super()._training_rows(keys)
        except RowsDamaged as error:
            async with self.change("start_over", incarnation) as permit:
                if permit is not None:
                    await self._play_again(error.keys)
            raise

    async def _play_again(self, rollout_ids: Collection[str]) -> None:
        """Start finished rollouts over. A step that has claimed one returns all its groups."""
        async with self.mutation("start_over") as permit:
            await self.plane.clear(TRAIN, rollout_ids)
            lost = [
                entry for entry in map(self.ledger.get, rollout_ids) if entry and entry.needs_row
            ]
            for step, groups in list(self.replay.claims.items()):
                if any(entry.group in groups for entry in lost):
                    self.replay.buffered = self.replay.claims.pop(step) + self.replay.buffered
                    for group in groups:
                        self.ledger.unclaim(permit, group)
            for entry in lost:
                self.replay.remove(entry.group)
                self.ledger.unseal(permit, entry.rollout_id, ROWS_DAMAGED)
                self.costs.count("start_overs", ROWS_DAMAGED)
        if lost:
            log.warning(
                "The row log is damaged, so these rollouts are played again: %s. Check the disk of "
                "the job's folder.",
                join_names(entry.rollout_id for entry in lost),
            )

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        """Restore the controller from `state`, its records in a snapshot.

        `found` describes what the job's other components restored from that snapshot.

        Raises `OtherDataSet` if the snapshot was saved through another API than this job uses. The
        APIs are `play()`, `stream()` and `quiesce run`.
        """
        if found is not None and self.checkpoint_step is not None:
            found = evolve(found, anchor_step=self.checkpoint_step)
        if state is not None and state.get("loader"):
            saved, ours = (
                _kind_of(loader_state)
                for loader_state in (state["loader"][0], self.loader.state_dict())
            )
            if saved != ours:
                raise OtherDataSet(f"it was saved by {saved}, and cannot be continued by {ours}")
        records = (state or {}).get("side_batches", ())
        batches = [strict.read(SideBatch, record, "an evaluation or fork") for record in records]
        [record] = (state or {}).get("sampling", [{}])
        sampling = checked_sampling(record)
        discards = Discards(state or {})
        loaded = await super().load(state, found)
        self.discards = discards
        if sampling != self.sampling:
            discards.forget_groups()
        self._saved_sampling = sampling
        self.side_batches = {batch.name: batch for batch in batches}
        return loaded

    def waiting_groups(self) -> list[str]:
        """Return the groups that no training step has taken yet, oldest first."""
        return list(dict.fromkeys(entry.group for entry in self.ledger.unclaimed()))

    def groups_of_other_size(self) -> list[str]:
        """Return the restored groups that were drawn with another `group_size`."""
        groups = self.waiting_groups()
        return [group for group in groups if len(self.ledger.group(group)) != self.group_size]

    def groups_of_other_sampling(self) -> list[str]:
        """Return the restored groups, if they were played with another `sampling`."""
        return [] if self._saved_sampling == self.sampling else self.waiting_groups()

    async def groups_of_other_models(self) -> list[str]:
        """Return the restored groups, if they were played with other `trained_models`."""
        keys = [entry.row_key for entry in self.ledger.entries() if entry.state == "sealed"]
        rows = await self._text_columns(TRAIN, keys, "model", "other_models")
        is_changed = any(map(self.model_check.is_outdated, rows))
        if (trained := self.model_check.trained).names:
            calls = await self._text_columns(CAPTURE, await self.plane.keys(CAPTURE), "model")
            is_changed |= not all(map(trained.includes, set(map(model_of, calls))))
        return self.waiting_groups() if is_changed else []

    async def _text_columns(
        self, partition: str, keys: Iterable[str], *names: str
    ) -> Iterable[Row]:
        if isinstance(self.plane, LogDataPlane):  # Its rows may not fit into memory.
            return await self.plane.get_texts(partition, keys, *names)
        return (await get_packed(self.plane, partition, keys)).values()

    def _task(self, prompt: int, generation: object) -> dict[str, Any]:
        """Return the task of a prompt, with the rollout's position in its group added."""
        return with_generation(self.loader.task(prompt), generation)


def _has_finished_beside(other: LedgerEntry, entry: LedgerEntry) -> bool:
    return other.state == "sealed" and other.server == entry.server


def _kind_of(loader_state: Mapping[str, Any]) -> str:
    """Return which API saved this loader state, such as "job.play()", for error messages."""
    return next((kind for key, kind in _KINDS.items() if key in loader_state), "another trainer")


def with_generation(task: Task, generation: object) -> dict[str, Any]:
    """Copy the task, adding `generation` (the rollout's index in its group) unless present."""
    return {**task, "generation": task.get("generation", generation)}


class Steps(StepRollouts):
    """Rollouts for a synchronous trainer."""

    _pump_class = JobPump
    rl: JobController

    def __init__(self, *parts: Any, policy: ErrorPolicy, **options: Any) -> None:
        self._controller_class = partial(JobController, policy=policy)
        super().__init__(*parts, **options)

    async def groups(self, step: int, tasks: Sequence[Task]) -> list[Group]:
        """Play one step's tasks, and return a group of finished rollouts for each."""
        while True:
            names = await self._play(step, tasks)
            with contextlib.suppress(RowsDamaged):
                rows = list(map((await self.rl.packed_rows(step)).__getitem__, names))
                break
        self.rl.model_check.check_step(rows)
        prompts = {row["group"]: row["prompt"] for row in rows}
        played = map(as_played, tasks, map(self._loader.task, prompts.values()))
        return groups_of(rows, dict(zip(prompts, played, strict=True)))

    async def start(self, step: int) -> None:
        """Prepare to continue from the trainer's checkpoint of `step`, after a restore.

        The snapshot may be older than that checkpoint, so groups that were already trained on are
        dropped. So are groups that were started with another `group_size`.
        """
        self._loader.forget(step)
        for prompt, group in self._groups(step).items():
            if not self._loader.has(prompt):
                await self.rl.drop(group, OTHER_PROMPTS)
        await self.redraw(self.rl.groups_of_other_size(), "group_size has changed")
        await self.redraw(await self.rl.groups_of_other_models(), "trained_models has changed")
        await self.redraw(self.rl.groups_of_other_sampling(), "sampling has changed")

    async def saved(self, step: int) -> None:
        """Release the steps up to this checkpoint. A trainer that submits its groups has none."""
        if self.rl.replay.claims:
            await super().saved(step)
        else:
            async with self.rl.mutation("draw") as permit:
                self.rl.ledger.begin(permit, step)

    async def redraw(self, groups: Sequence[str], why: str) -> None:
        """Drop these groups, so that their steps play them again, and log `why`."""
        if groups:
            log.warning("%d saved groups will be played again, because %s.", len(groups), why)
        for group in groups:
            await self.rl.drop(group, REDRAWN)
