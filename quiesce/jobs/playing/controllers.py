"""The controller of a job, and what each entry point gives it: a source, a sink and settings."""

# ruff: noqa: ARG002  The default methods of a source and a sink ignore their arguments.
from __future__ import annotations

import asyncio
import contextlib
import enum
import json
from collections import Counter, defaultdict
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
from functools import partial
from pathlib import Path
from typing import Any, cast, final

from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import Anchor, Refused
from quiesce.fsm.ports.participant import Attempt, Facts
from quiesce.fsm.tables.rollout import OWN_FAILURES, POLICIES, ErrorPolicy
from quiesce.jobs.checks.model_check import ModelCheck
from quiesce.jobs.errors import SetupError
from quiesce.jobs.launching.loaded_code import CodeVersion
from quiesce.jobs.playing.finished_journals import FinishedJournals
from quiesce.jobs.playing.ledger_log import LedgerLog
from quiesce.jobs.playing.logged_journals import LoggedJournals
from quiesce.jobs.playing.pacing import Pacer
from quiesce.jobs.playing.sent_mark import SentMark
from quiesce.jobs.playing.start_overs import start_over_with_replies
from quiesce.jobs.reporting.discards import Discards
from quiesce.jobs.reporting.restart_log import LOST_LINES, RestartLog, reason_of
from quiesce.jobs.reporting.step_log import DISCARDED_REASONS, LoggedRollout
from quiesce.jobs.reporting.step_metrics import Durations
from quiesce.jobs.results import FailedReward, Rollout, assemble
from quiesce.models.sampling import Parameters, checked_sampling
from quiesce.models.trained_models import TrainedModels, model_of
from quiesce.monitoring.restarts import RestoredRollout, read_restarts
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.controller.controller import NewGroup, RlController
from quiesce.participants.controller.costs import capture_keys, count_tokens
from quiesce.participants.controller.delivery import RunDelivery
from quiesce.participants.controller.dispatch import DispatchGate, GymCalls
from quiesce.participants.controller.ledger import BAD_RESULT, MASKED, LedgerEntry, RolloutLedger
from quiesce.participants.controller.loader import Loader, OtherDataSet
from quiesce.participants.controller.logged_runs import logged_runs
from quiesce.participants.controller.participant import Controller
from quiesce.participants.controller.pumps import RolloutPump
from quiesce.participants.controller.reported import RESTORE
from quiesce.participants.controller.rescored import RescoredResults
from quiesce.participants.controller.restoring import (
    DOUBTFUL,
    GAVE_UP,
    ROWS_DAMAGED,
    RUN_NOT_SAVED,
    ControllerState,
)
from quiesce.participants.controller.results import Assemble, end_columns
from quiesce.participants.controller.state import Found, Loaded, Records, RlCut
from quiesce.participants.controller.steps import Task
from quiesce.participants.controller.training_rows import (
    is_rolled_back,
    keys_by_rollout,
    with_rolled_back,
)
from quiesce.participants.data_plane.log_plane import LogDataPlane
from quiesce.participants.data_plane.packed import PackedRow, get_packed
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Barrier, DataPlane, Row
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.client.job_coordinator import JobCoordinator
from quiesce.participants.gym.protocol import ends, wire
from quiesce.participants.gym.protocol.log_keys import Progress, SentCalls, SlowReason
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.participants.gym.protocol.wire import RunReply, RunRequest, describe_reason, error_in
from quiesce.participants.histories.archive import RolloutArchive
from quiesce.participants.histories.archive_format import Depth
from quiesce.participants.histories.forking import ForkPoint
from quiesce.participants.histories.history import History
from quiesce.storage.journal.values import encode_task
from quiesce.storage.upgrade import upgraded
from quiesce.storage.upgrade.records import DOUBT_MARKS
from quiesce.util import strict
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import counted, logger

log = logger("quiesce.job")

REDRAWN = "redrawn"  # the drop reason of a group whose task is played again
MAX_PEERS = 256  # finished rollouts of other groups that a worker in a deadlock gets


@frozen(kw_only=True)
class ControllerSettings:
    """The settings of a `JobController`. `RlController` describes the limits.

    Attributes:
        archive: The folder for the histories of finished runs, if they are retained.
        sampling: The job's sampling parameters. Snapshots record them, to notice a change.
        max_turns: The job's turn limit, which they record for the same reason.
        checkpoint_step: The step of the trainer's checkpoint, if the trainer has said so. It is
            ahead of the snapshot after a crash between the two.
        code: The version of the agent's code. Snapshots record it too.
        trainer: The digest of the trainer, which alone may train on weights that it has lost.
        fast_restore: Whether the workers give restored rollouts their replies at once.
        gives_tokens: Finds out whether the server of this model returns what training needs.
    """

    group_size: int = 1
    policy: ErrorPolicy = POLICIES["return"]
    max_start_overs: int = 8
    max_masked: int = 0
    max_outages: int = 64
    archive: Path | None = None
    trained: TrainedModels = field(factory=TrainedModels)
    sampling: Parameters = field(factory=dict)
    max_turns: int | None = None
    checkpoint_step: int | None = None
    code: CodeVersion | None = None
    trainer: str = ""
    failed_reward: FailedReward = field(factory=FailedReward)
    fast_restore: bool = False
    gives_tokens: Callable[[str], Awaitable[bool | None]] | None = None


class JobControllerPart(Controller):
    """Saves a `JobController`, with the files of the user's code that workers have loaded."""

    rl: JobController

    async def preflight(self, attempt: Attempt) -> None:
        await super().preflight(attempt)
        self.rl.forget_outdated_journals()  # The precopy's compaction can then free their space.

    async def _until_recovered(self, attempt: Attempt, limit_s: float) -> None:
        """Do not wait, because the log has the runs that are being recovered."""

    async def cut(self, attempt: Attempt) -> Facts:
        if self.rl.settings.code is not None:
            await attempt.in_thread(self.rl.settings.code.update_records)
        return await super().cut(attempt)


class SourceKind(enum.Enum):
    """The API through which a job gets its tasks. Only the same one can continue its snapshots."""

    STEPS = "job.play()"
    ITERABLE = "job.stream() with an iterable of tasks"
    LIST = "job.stream()"
    TASK_FILE = "`quiesce run`"
    OTHER = "another trainer"

    @classmethod
    def decode(cls, saved_loader: Mapping[str, Any]) -> SourceKind:
        """Recognize a saved loader by its keys, because the stored format does not name it."""
        kinds = {
            "steps": cls.STEPS,
            "items_read": cls.ITERABLE,
            "versions": cls.LIST,
            "task_file_drawn": cls.TASK_FILE,
        }
        return next((kind for key, kind in kinds.items() if key in saved_loader), cls.OTHER)


class TaskSource:
    """Where a controller's tasks come from. By default, it plays whatever its loader draws."""

    def __init__(self, loader: Loader, kind: SourceKind = SourceKind.OTHER) -> None:
        self.loader = loader
        self.kind = kind

    def reading(self) -> contextlib.AbstractContextManager[None]:
        """Enclose each draw. If it suppresses an error, no group is drawn."""
        return contextlib.nullcontext()

    def group_for(self, prompt: int, usual: NewGroup) -> NewGroup:
        return usual

    def position_of(self, number: int) -> int:
        """Return the place of the group `p<number>` in the order in which groups are first sent."""
        return number

    async def flush(self) -> None:
        """Make the drawn tasks durable. It is called before a run is sent."""

    def task_of(self, entry: LedgerEntry) -> Task:
        return self.loader.task(entry.prompt)

    def columns(self, entry: LedgerEntry) -> Row:
        """Return the columns to add to a rollout's training row."""
        return {}

    async def to_play_again(self, rl: JobController, damaged: Collection[str]) -> Collection[str]:
        """Return the rollouts that must start over, given those whose rows are damaged."""
        return damaged

    def other_rows(self) -> Collection[str]:
        """Return the keys of the training rows that it needs, besides those of the ledger."""
        return ()

    def records(self, rl: JobController) -> Records:
        """Return what a snapshot saves besides the loader's position."""
        return {}

    @contextlib.contextmanager
    def loading(self, rl: JobController, saved: Records, found: Found | None) -> Iterator[None]:
        """Parse `saved` before the controller loads, and adopt it only if that has succeeded."""
        yield


class ResultSink:
    """What an entry point does with results. By default, they wait as rows until they are claimed.

    Attributes:
        assemble: Builds a rollout's row.
        needs_journals: Whether replies must have their journals even without an archive.
    """

    needs_journals = False

    def __init__(self, assemble: Assemble = assemble) -> None:
        self.assemble = assemble

    def on_send(self, entry: LedgerEntry) -> None:
        """Note that a rollout's run is being sent."""

    async def accept(self, request: RunRequest, reply: RunReply) -> bool:
        """Examine a run that has ended, and return whether to archive it."""
        return True

    def after_archive(self, reply: RunReply) -> None:
        """Examine an accepted run, which an error can no longer keep out of the archive."""

    def on_finish(self, rollout_id: str) -> None:
        """Note that a rollout's row is about to be stored."""

    async def before_drop(self, group: str, reason: str) -> None:
        """Take what is needed from a group while it still has its rows."""

    def on_drop(self, prompt: int, reason: str) -> None:
        """Note a dropped group, before any snapshot can include the drop."""


class TrainingSink(ResultSink):
    """Times the rollouts of training steps."""

    def __init__(self, durations: Durations) -> None:
        super().__init__()
        self._durations = durations

    def on_send(self, entry: LedgerEntry) -> None:
        if entry.starts_fresh and not entry.is_side:
            self._durations.begin(entry.rollout_id)

    def on_finish(self, rollout_id: str) -> None:
        self._durations.end(rollout_id)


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
    rl: JobController
    _stop_error = SetupError
    _task_noun = "task"

    def _error_policy(self) -> ErrorPolicy:
        return self.rl.settings.policy

    def _new_delivery(self) -> RunDelivery:
        return RunDelivery(self.rl, self._backoff, self.rl.run_rollout)


@final
class JobController(RlController):
    """The controller of every job. It adds evaluations, pacing and repairs to the public one.

    Attributes:
        going_back_to: A result of `position`, which the restore loads in place of the snapshot.
        has_other_code: Whether the restored rollouts are from other code of the agent or a tool.
        has_other_trainer: Whether a trainer with another fingerprint has saved them.
        base_models: The digests of the models that were served before the first checkpoint.
        restarts: The account of what the restore has kept and lost.
    """

    def __init__(
        self,
        plane: DataPlane,
        barrier: Barrier,
        gym: GymCalls,
        *,
        source: TaskSource,
        sink: ResultSink,
        settings: ControllerSettings,
    ) -> None:
        super().__init__(
            plane,
            barrier,
            gym,
            source.loader,
            assemble=sink.assemble,
            group_size=settings.group_size,
            max_start_overs=settings.max_start_overs,
            max_masked=settings.max_masked,
            max_outages=settings.max_outages,
        )
        self.settings = settings
        self.model_check = ModelCheck(settings.trained)
        self.going_back_to: Records | None = None
        self.failed_reward = settings.failed_reward
        self.discards = Discards({})
        self.rescored = RescoredResults({})
        self.has_other_code = False
        self.has_other_trainer = False
        self.base_models: Sequence[str] = ()
        self.restarts = RestartLog()
        self.losses.logs_summary = False
        if settings.archive is not None:
            self._archive = RolloutArchive(settings.archive, waits=True)
        self.archive = self._archive
        self.side_batches: dict[str, SideBatch] = {}
        self.side_tasks: dict[str, SideTask] = {}  # by rollout id
        self._source = source
        self._sink = sink
        self._saved_sampling: Parameters = {}
        self._saved_max_turns: int | None = None
        self._sent_mark = SentMark(source.position_of)
        self.finished_journals: FinishedJournals | None = None
        self._start_overs = Counter[str]()
        self._starting_over = asyncio.Lock()  # The members of a group get stuck together.
        self._waits_for_reply: dict[str, asyncio.Timeout] = {}  # by rollout
        self._pacers = defaultdict[tuple[str, DispatchGate], Pacer](Pacer)
        self._open_gate = DispatchGate()
        self._open_gate.open()
        self._journals = None
        self._restored_runs: dict[str, int] = {}  # of the rollouts that the log has brought back
        self._root: Path | None = None
        self.log = None
        if isinstance(plane, LogDataPlane):  # Servers that are never saved have no log.
            self._journals = LoggedJournals(plane)
            self.log = LedgerLog(self, plane)
            if isinstance(gym, JobCoordinator):
                gym.recall_from_log(self._logged_sessions)

    def _logged_sessions(
        self, service: str, is_wanted: Callable[[str], bool]
    ) -> AsyncIterator[str]:
        assert self._journals is not None
        return self._journals.sessions(list(self.ledger.unfinished_entries()), service, is_wanted)

    @contextlib.contextmanager
    def using_root(self, root: Path, mode: int, root_key: bytes | None) -> Iterator[None]:
        """Use the job's folder, whose lock the caller must hold."""
        if self.archive is not None:
            self.archive.root_key = root_key
            self.finished_journals = FinishedJournals(self.archive.folder, root_key)
        self._sent_mark.open(root, mode)
        if self.settings.code is not None:
            self.settings.code.create_list(mode)
        self._root = root
        with contextlib.closing(self._sent_mark), self.restarts.using_root(root):
            yield

    async def draw(self) -> str | None:
        with self._source.reading():
            return await super().draw()
        return None

    def _new_group(self, number: int, prompt: int) -> NewGroup:
        return self._source.group_for(prompt, super()._new_group(number, prompt))

    async def flush_log(self) -> None:
        """Return once a restore would find the present state, even after a power cut (F14)."""
        if self.log is not None:
            await self.log.sync()

    async def _wait_for_server(self, entry: LedgerEntry) -> str:
        await self._source.flush()
        gate = self.gate_of(entry.rollout_id)

        async def until_absorbed() -> None:
            await gate.wait_open()
            if isinstance(self.gym, JobCoordinator) and gate.allows(entry.server):
                await self.gym.until_responsive(entry.server)

        if entry.expect != "recovery":  # Saves wait until those have a server again.
            await self._pacers[entry.server, gate].admit(until_absorbed)
        return await gate.wait_for_server(*await self.candidates(entry))

    def gate_of(self, rollout_id: str) -> DispatchGate:
        """Return the gate at which the runs of this rollout wait."""
        side = self.side_tasks.get(rollout_id)
        return self._open_gate if side and side.during_pause else self.gate

    def _task_of(self, entry: LedgerEntry) -> dict[str, Any]:
        if entry.is_side:
            return self.side_tasks[entry.rollout_id].task
        return with_generation(encode_task(self._source.task_of(entry)), entry.generation)

    def _request(self, entry: LedgerEntry) -> RunRequest:
        request = super()._request(entry)
        if self._sink.needs_journals:
            request = evolve(request, with_journal=True)
        members = self._members(entry)
        if len(members) > 1:
            request = evolve(request, group=members[0].rollout_id)
        if any(member.attempt_index for member in members):
            finished = (it.rollout_id for it in members if _has_finished_beside(it, entry))
            was_stuck = entry.reason == wire.STUCK
            sharing = wire.Sharing(members[0].group, tuple(finished), was_stuck)
            request = evolve(request, sharing=sharing)
        if (side := self.side_tasks.get(entry.rollout_id)) is None:
            return request
        return evolve(request, during_pause=side.during_pause, sampling=dict(side.sampling))

    def members(self, rollout_id: str) -> list[str]:
        """Return the ids of a rollout's group, as the trainer receives it."""
        entry = self.ledger.get(rollout_id)
        return [member.rollout_id for member in self._members(entry)] if entry else [rollout_id]

    def _members(self, entry: LedgerEntry) -> Sequence[LedgerEntry]:
        """Return the rollouts that the trainer receives as one group with this one."""
        if (side := self.side_tasks.get(entry.rollout_id)) is None:
            return self.ledger.group(entry.group)
        return list(filter(None, map(self.ledger.get, side.siblings)))

    async def run_rollout(self, server: str, request: RunRequest) -> RunReply:
        """Send a run and return its reply, unless its group has to start over meanwhile."""
        name = request.rollout_id
        self._check_sessions(request)
        try:
            async with asyncio.timeout(None) as limit:
                self._waits_for_reply[name] = limit
                reply = await self._send_run(server, request)
        except TimeoutError:
            if not limit.expired():
                raise
            raise Refused(wire.STALE_ATTEMPT, f"The group of {name} starts over.") from None
        finally:
            self._waits_for_reply.pop(name, None)
        self._check_sessions(request)  # A run may rebuild a session without being sent again.
        return reply

    def _check_sessions(self, request: RunRequest) -> None:
        history = request.rollout_id, request.lineage
        if self._journals is not None and history in self._journals.lacking_changes:
            raise Refused(wire.UNLOGGED_CHANGE, describe_reason(wire.UNLOGGED_CHANGE))

    async def _send_run(self, server: str, request: RunRequest) -> RunReply:
        """Send a run, and the finished rollouts that its server requests for it."""
        if self.log is not None:
            await self.log.flush()
        if self._journals and request.expect == "recovery" and (entry := self.in_flight(request)):
            send_blob = partial(cast("JobCoordinator", self.gym).send_logged, server)
            request = await self._journals.with_journal(request, entry, send_blob)
            if request.logged and self._restored_runs.get(entry.rollout_id) == entry.attempt_index:
                request = evolve(request, after_restore=True)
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
                [row] = await self.text_columns(TRAIN, [other.row_key], "end")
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
        """Start over the members on a stuck run's server, even those that have finished."""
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
            losses = []
            for other in others:
                name = other.rollout_id
                lost = self._without_shared_rows(rows[name], [other]) - {*other.rows}
                losses.append((self.cause_to_count(name, wire.STUCK, len(lost)), lost))
                self.ledger.restart_member(permit, name, wire.STUCK, rows[name])
            await self.plane.clear(TRAIN, [other.row_key for other in others if other.row_key])
            for cause, lost in losses:
                self.costs.started_over(cause, len(lost), await count_tokens(self.plane, lost))

    async def _start_over_with_replies(
        self, entry: LedgerEntry, reason: str, *, counted: bool = False, with_group: bool = True
    ) -> list[str]:
        """Start a rollout over with its group. Return their ids, or none if its run was replaced.

        Alone it might call a judge, or wait in memory, for siblings that are past that point.
        """
        assert self._journals is not None
        name = entry.rollout_id
        async with self._starting_over, self.mutation("start_over") as permit:
            now = self.ledger.get(name)
            if now is None or now.is_closed or now.attempt_index != entry.attempt_index:
                return []
            members = self._members(now) if with_group else [now]
            finished = [member.rollout_id for member in members if member.needs_row]
            await self._source.to_play_again(self, finished)  # Only their rows may have the task.
            names = [member.rollout_id for member in members]
            await start_over_with_replies(
                self,
                self._journals,
                permit,
                names,
                reason,
                blamed=name if counted else "",
                history_of=self.history_of,
            )
            self.rescored.forget(names)
            self.restarts.note_rerun(names, reason)
            for member in members:
                other = member.rollout_id
                self._journals.lacking_changes.discard((other, member.lineage))
                if self._restored_runs.get(other) == member.attempt_index:
                    self._restored_runs[other] += 1
                if limit := self._waits_for_reply.pop(other, None):
                    limit.reschedule(0.0)
        return [it.rollout_id for it in members if not it.starts_fresh]

    async def start_restored_over(
        self, entries: Iterable[LedgerEntry], reason: str, *, with_groups: bool
    ) -> set[str]:
        """Start these rollouts over with their logged replies, and return all that it has hit."""
        names: set[str] = set()
        for entry in entries:
            names.update(await self._start_over_with_replies(entry, reason, with_group=with_groups))
        return names

    def result_row(self, reply: RunReply) -> Row:
        """Return the row that this reply would get, without any tokens. Raises ValueError."""
        return self._sink.assemble((), reply)

    def has_result(self, entry: LedgerEntry) -> bool:
        """Return whether a rollout has ended, even if only the log knows that yet."""
        return entry.needs_row or bool(self._journals and self._journals.has_result(entry))

    async def history_of(self, entry: LedgerEntry, depth: Depth = "rows") -> History | None:
        """Return a rollout's newest history, from the log or the archive, if it is intact."""
        if entry.unfinished and self._journals is not None:
            return await self._journals.history_of(entry)
        if self.finished_journals is None or entry.reason == MASKED:
            return None
        recording = self.rescored.recording_of(entry)
        return await to_daemon(self.finished_journals.history_of, recording, self.ledger, depth)

    async def start_doubtful_over(self, entries: Iterable[LedgerEntry]) -> None:
        """Start the groups over in which one of these restored rollouts may be wrong."""
        if (journals := self._journals) is None:
            return
        begun = [entry for entry in entries if not entry.starts_fresh]
        finished = [entry.row_key for entry in begun if entry.state == "sealed"]
        columns = [f"{mark}_at" for mark in DOUBT_MARKS]
        stored = await self.text_columns(TRAIN, finished, "rollout", *columns)
        rows = {row["rollout"]: row for row in stored}
        groups = Counter[str]()
        for entry in begun:
            row = self.rescored.current_row(entry, rows.get(entry.rollout_id, {}))
            if any(map(row.get, columns)) or await journals.is_doubtful(entry):
                reason = DOUBTFUL
            elif (entry.rollout_id, entry.lineage) in journals.lacking_changes:
                reason = wire.UNLOGGED_CHANGE
            else:
                continue
            if await self._start_over_with_replies(entry, reason):
                groups[reason] += 1
        for reason, count in groups.items():
            log.warning(
                "Starting over %s, with any logged replies of the model. Each has a rollout that "
                "may be wrong, because %s.",
                counted(count, "group"),
                describe_reason(reason),
            )

    async def slow_reasons(self, entries: Iterable[LedgerEntry]) -> Counter[SlowReason]:
        """Count the restored rollouts among these that will catch up in real time."""
        if self._journals is None or self.settings.fast_restore:
            return Counter()
        return Counter(filter(None, [await self._journals.slow_reason(it) for it in entries]))

    def _extra_columns(self, entry: LedgerEntry, reply: RunReply) -> Mapping[str, Any]:
        columns = {**super()._extra_columns(entry, reply), **end_columns(reply, entry)}
        if reasons := self.discards.finish_reasons(entry):
            columns[DISCARDED_REASONS] = json.dumps(reasons)
        return {**columns, **self._source.columns(entry)}

    def anchor_saved(self, anchor: Anchor | None) -> None:
        # A job may save its anchor before it commits that step, which needs no warning (F14.4).
        self._anchors.observe(anchor, self.replay)
        self.forget_outdated_journals()
        if self.log is not None:
            self.log.note_cut()

    def forget_outdated_journals(self) -> None:
        if self._journals is not None:
            self._journals.keep_only(list(self.ledger.unfinished_entries()))

    def state(self) -> RlCut:
        cut = super().state()
        records = {**cut.records, **self.discards.records(self.ledger)}
        records |= self.rescored.records(self.ledger)
        if (code := self.settings.code) is not None:
            records["code"] = [code.digest]
            records |= {"loaded_code": code.records} if code.records else {}
        if self.settings.trainer:
            records["trainer"] = [self.settings.trainer]
        if self.base_models:
            records["base_models"] = list(self.base_models)
        if self.settings.sampling:
            records["sampling"] = [self.settings.sampling]
        if self.settings.max_turns:
            records["limits"] = [{"max_turns": self.settings.max_turns}]
        if self.failed_reward.lowest < 0:
            records["lowest_reward"] = [self.failed_reward.lowest]
        if self.side_batches:
            records["side_batches"] = LazyRecords(self.side_batches)
        return evolve(cut, records={**records, **self._source.records(self)})

    async def position(self) -> Records:
        """Return the state without any rollout, and with the untrained tasks to be drawn again."""
        async with self.barrier.cut():
            loader = self.state().records["loader"]
            totals = self.ledger.totals.after_drop(REDRAWN, self.open_groups)
            entries = (it for it in self.ledger.entries() if not (it.is_closed or it.is_side))
            prompts = list({entry.group: entry.prompt for entry in entries}.values())
            of_source = self._source.records(self)
        empty = ControllerState(RolloutLedger((), totals)).records()
        return {**of_source, **empty, "tasks": [], "loader": loader, "open": prompts}

    def _note_sending(self, entry: LedgerEntry) -> bool:
        self._sink.on_send(entry)
        return self._sent_mark.advance(entry)

    async def finish(self, request: RunRequest, reply: RunReply) -> bool:
        self._sink.on_finish(request.rollout_id)
        try:
            return await super().finish(request, reply)
        except ValueError:
            await self._note_failure(request, reply, BAD_RESULT)
            raise

    async def keep(self, request: RunRequest, reply: RunReply) -> None:
        if not await self._sink.accept(request, reply):
            return
        if self.in_flight(request):
            self.restarts.note_end(reply)
        await super().keep(request, reply)
        if (error := error_in(reply)) and error.kind in OWN_FAILURES:
            await self._note_failure(request, reply, error.kind)
        self._sink.after_archive(reply)

    async def _note_failure(self, request: RunRequest, reply: RunReply, end: str) -> None:
        """Retain the figures of a failed attempt that may be discarded."""
        if end in self.settings.policy.reported:
            return
        calls: Iterable[Row] = ()
        with contextlib.suppress(KeyError, OSError):  # The failure counts even without its replies.
            calls = await self.text_columns(CAPTURE, reply.rows, "finish_reason")
        if entry := self.in_flight(request):
            self.discards.add_failure(entry, end, [call.get("finish_reason", "") for call in calls])

    async def drop(self, group: str, reason: str, *, put_back: bool = False) -> None:
        await self._sink.before_drop(group, reason)
        members = [entry.rollout_id for entry in self.ledger.group(group)]
        await super().drop(group, reason, put_back=put_back)
        self.rescored.forget(members)  # `quiesce run` uses their ids again.

    def note_redraw(self, groups: Iterable[str], why: str) -> None:
        """Tell the account of the restart why these groups are about to be dropped."""
        members = (entry for group in groups for entry in self.ledger.group(group))
        self.restarts.discard((entry.rollout_id for entry in members), why)

    def _note_drop(self, prompt: int, reason: str) -> None:
        self._sink.on_drop(prompt, reason)

    async def _drop(self, group: str, reason: str, *, put_back: bool) -> None:
        if reason == GAVE_UP and self._source.kind is not SourceKind.TASK_FILE:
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
                    [row] = (await self._training_rows([entry.row_key])).values()
                    logged = LoggedRollout.of(Rollout.of(row, {}))
            if logged is not None:
                rollouts.append(logged)
        if rollouts:
            self.discards.add_group(group, GAVE_UP, rollouts, self.replay)

    async def start_over(self, request: RunRequest, reason: str, *, counted: bool = True) -> None:
        """Start a rollout over, and warn of the 1st, 10th, 100th and so on for each reason."""
        before = self.in_flight(request)
        if before is None:
            return
        # A group that gets stuck with its replies, too, may get further without them.
        is_newly_stuck = reason == wire.STUCK and before.reason != wire.STUCK
        is_of_group = is_newly_stuck or reason == wire.SPLIT_GROUP
        may_retry = is_of_group and before.start_overs < self.max_start_overs
        if self._journals is not None and (may_retry or reason == wire.UNLOGGED_CHANGE):
            is_blamed = counted and is_of_group  # Its own code may be the cause.
            if not await self._start_over_with_replies(before, reason, counted=is_blamed):
                return
        else:
            if reason == wire.STUCK:
                await self._start_group_over(request, counted=counted)
            else:
                await super().start_over(request, reason, counted=counted)
            after = self.ledger.get(request.rollout_id)
            if after is None or after.lineage == before.lineage:
                return
        self._start_overs[reason] += 1
        count = self._start_overs[reason]
        if str(count).rstrip("0") == "1":
            log.warning(
                "%s starts over: %s. Start-overs for this reason so far: %d.",
                request.rollout_id,
                describe_reason(reason),
                count,
            )

    async def packed_rows(self, step: int) -> dict[str, PackedRow]:
        async with self._repairing():
            return await super().packed_rows(step)

    async def read_rows(self, keys: Iterable[str]) -> dict[str, PackedRow]:
        """Return training rows that no step has claimed."""
        keys = list(keys)
        async with self._repairing():
            return await self._training_rows(keys)

    async def _training_rows(self, keys: Iterable[str]) -> dict[str, PackedRow]:
        rows = (await super()._training_rows(keys)).items()
        return {key: self.rescored.current_row(self.ledger.get(key), row) for key, row in rows}

    @contextlib.asynccontextmanager
    async def _repairing(self) -> AsyncIterator[None]:
        """If the block raises `RowsDamaged`, make those rollouts unfinished again (F12.5)."""
        incarnation = self.incarnation
        try:
            yield
        except RowsDamaged as error:
            async with self.change("start_over", incarnation) as permit:
                if permit is not None:
                    await self.play_again(await self._source.to_play_again(self, error.keys))
            raise

    def cause_to_count(self, rollout_id: str, cause: str, turns: int = 0) -> str:
        """Count what the restart's account shows as the restore's, so that it is printed once."""
        return RESTORE if self.restarts.accounts_for(rollout_id, cause, turns) else cause

    async def sample_again(self, rollout_ids: Collection[str], reason: str) -> None:
        """Start finished rollouts over with their group's task, which may be only in their rows."""
        async with self.mutation("start_over"):
            await self.play_again(await self._source.to_play_again(self, rollout_ids), reason)

    async def play_again(self, rollout_ids: Collection[str], reason: str = ROWS_DAMAGED) -> None:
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
                self.costs.count("start_overs", self.cause_to_count(entry.rollout_id, reason))
                self.ledger.unseal(permit, entry.rollout_id, reason)
        names = join_names(entry.rollout_id for entry in lost)
        if lost and reason == ROWS_DAMAGED:
            log.warning(
                "The row log is damaged, so these rollouts start over: %s. Check the disk of "
                "the job's folder.",
                names,
            )
        elif lost:
            log.warning("Each of these rollouts starts over, because %s: %s.", reason, names)

    async def load(self, state: Records | None, found: Found | None) -> Loaded:
        """Load a snapshot's records. Raises `OtherDataSet` if another kind of job saved them."""
        if self.going_back_to is not None and state is not None and found is not None:
            return await self._load_position(self.going_back_to, state, found)
        return await self._load_records(state, found)

    async def _load_position(self, position: Records, saved: Records, found: Found) -> Loaded:
        """Continue from an earlier checkpoint, and discard all that the snapshot has played."""
        lasting = {name: saved[name] for name in ("costs", "lowest_reward") if name in saved}
        nothing = Found(incarnation=found.incarnation, anchor_step=self.settings.checkpoint_step)
        loaded = await self._load_records({**position, **lasting}, nothing)
        for prompt in position["open"] if self._source.kind is not SourceKind.STEPS else ():
            self.loader.put_back(prompt)
        return loaded

    async def _load_records(self, state: Records | None, found: Found | None) -> Loaded:
        saved = upgraded("controller's records", state or {})
        ours = self._source.kind
        if saved.get("loader") and (kind := SourceKind.decode(saved["loader"][0])) != ours:
            raise OtherDataSet(
                f"it was saved by {kind.value}, and cannot be continued by {ours.value}"
            )
        records = saved.get("side_batches", ())
        batches = [strict.read(SideBatch, record, "an evaluation or fork") for record in records]
        [record] = saved.get("sampling", [{}])
        sampling = checked_sampling(record)
        [limits] = saved.get("limits", [{}])
        max_turns = limits.get("max_turns")
        discards = Discards(saved)
        if self.settings.code is not None:
            await to_daemon(self.settings.code.compare, saved.get("loaded_code", ()))
        rescored = RescoredResults(saved)
        own_anchor = found.anchor_step if found else None
        with self._source.loading(self, saved, found):
            if found is not None and self.settings.checkpoint_step is not None:
                found = evolve(found, anchor_step=self.settings.checkpoint_step)
            loaded = await self._load_with_journals(state, found)
        self.rescored = rescored
        # An earlier release has saved no digest, and that is no change.
        code = self.settings.code
        self.has_other_code = code is not None and _differs(saved.get("code", ()), code.digest)
        self.has_other_trainer = _differs(saved.get("trainer", ()), self.settings.trainer)
        self.base_models = list(saved.get("base_models", ()))
        [self.failed_reward.lowest] = saved.get("lowest_reward", [0.0])
        self.discards = discards
        if sampling != self.settings.sampling or max_turns != self.settings.max_turns:
            discards.forget_groups()
        self._saved_sampling = sampling
        self._saved_max_turns = max_turns
        self.side_batches = {batch.name: batch for batch in batches}
        restored = found.data_plane.get("_train", ()) if found else ()
        others = (key for key in self._source.other_rows() if key in restored)
        # The job's own anchor may precede its commit (F14.4). Only the trainer's step may be wrong.
        steps = loaded.discarded_steps.items()
        doubted = {step: rows for step, rows in steps if int(step) > (own_anchor or 0)}
        return evolve(loaded, keep_train=(*loaded.keep_train, *others), discarded_steps=doubted)

    async def _load_with_journals(self, state: Records | None, found: Found | None) -> Loaded:
        """Load the records, and recover each unfinished rollout from its logged journal (F14.3)."""
        if not (state and found and self._journals):
            return await super().load(state, found)
        ledger = ControllerState.read(state).ledger
        reasons = found.gym.get("_restarts", {})
        runs = logged_runs(ledger, self._journals.journal_keys, found.data_plane, reasons)
        loaded = await super().load(state, evolve(found, gym=runs))
        records = await self._restored_rollouts(self._journals, found, loaded)
        self.restarts.begin(records, self.ledger.entries())
        self.ledger.on_change = self.restarts.note_change
        self.forget_outdated_journals()
        entries = self.ledger.unfinished_entries()
        self._restored_runs = {entry.rollout_id: entry.attempt_index for entry in entries}
        return loaded

    async def _restored_rollouts(
        self, journals: LoggedJournals, found: Found, loaded: Loaded
    ) -> list[RestoredRollout]:
        """Compare the calls that each rollout had sent with the replies that were restored."""
        sent, with_lost_lines = journals.sent_calls(found.data_plane.get("_lost_sent", {}))
        earlier = await to_daemon(read_restarts, self._root) if self._root else []
        counted_until = earlier[-1].incarnation if earlier else 0
        entries = [
            entry
            for entry in self.ledger.entries()
            if not entry.is_closed or entry.rollout_id in loaded.dropped
        ]
        keys = [entry.row_key for entry in entries if entry.needs_row]
        turns = {}
        with contextlib.suppress(KeyError):  # The data plane then fails the restore.
            rows = await self.text_columns(TRAIN, keys, "rollout", "turns")
            turns = {row["rollout"]: row.get("turns", 0) for row in rows}
        records = []
        for entry in entries:
            name = entry.rollout_id
            if entry.needs_row:
                records.append(RestoredRollout(name, True, turns.get(name, 0), 0))
                continue
            progress, repeated = Progress(0, 0), 0
            reason = reason_of(loaded.started_over.get(name) or loaded.dropped.get(name, ""))
            if has_journal := entry.unfinished and not entry.starts_fresh:
                progress, repeated = await journals.progress_of(entry)
            last = sent.get(name, SentCalls(0, -1, 0))
            # The calls of a run that was over before the crash are not this restart's loss.
            if last.incarnation >= counted_until and last.run >= entry.attempt_index - 1:
                repeated = max(repeated, last.calls - progress.ended_calls)
            if repeated and name in with_lost_lines:
                reason = reason or LOST_LINES
            if has_journal or repeated or reason:
                records.append(RestoredRollout(name, False, progress.turns, repeated, reason))
        return records + [
            RestoredRollout(name, False, 0, sent[name].calls, RUN_NOT_SAVED)
            for name in sorted(with_lost_lines)
            if name not in self.ledger and sent[name].incarnation >= counted_until
        ]

    def waiting_groups(self) -> list[str]:
        """Return the groups that no training step has taken yet, oldest first."""
        return list(dict.fromkeys(entry.group for entry in self.ledger.unclaimed()))

    async def outdated_groups(self) -> AsyncIterator[tuple[list[str], str]]:
        """Yield the restored groups that were played with other settings, and what has changed."""
        groups = self.waiting_groups()
        resized = [group for group in groups if len(self.ledger.group(group)) != self.group_size]
        yield resized, "group_size has changed"
        if await self._has_other_models():
            yield self.waiting_groups(), "trained_models has changed"
        if self._saved_sampling != self.settings.sampling:
            yield self.waiting_groups(), "sampling has changed"
        if self._saved_max_turns != self.settings.max_turns:
            yield self.waiting_groups(), "max_turns has changed"
        if self.has_other_trainer:
            why = "a trainer with another fingerprint has sampled them on weights that are lost"
            yield await self.groups_of_lost_weights(), why

    async def groups_of_lost_weights(self) -> list[str]:
        """Return the waiting groups that have a turn from weights that a restore has lost."""
        groups = self.waiting_groups()
        names = [entry.rollout_id for group in groups for entry in self.ledger.group(group)]
        calls = keys_by_rollout(await capture_keys(self.plane), names)

        async def has_lost_turn(entry: LedgerEntry) -> bool:
            if entry.needs_row:
                [row] = (await get_packed(self.plane, TRAIN, [entry.row_key])).values()
                return any(with_rolled_back(row, self.rollbacks).get("rolled_back", ()))
            rows = (await get_packed(self.plane, CAPTURE, calls[entry.rollout_id])).values()
            labels = ((it.get("policy_version", 0), it.get("incarnation", 0)) for it in rows)
            return any(is_rolled_back(*label, self.rollbacks) for label in labels)

        async def has_lost_weights(group: str) -> bool:
            try:
                return any([await has_lost_turn(entry) for entry in self.ledger.group(group)])
            except (KeyError, OSError):  # Its rows are damaged.
                return True

        return [group for group in groups if await has_lost_weights(group)]

    async def _has_other_models(self) -> bool:
        keys = [entry.row_key for entry in self.ledger.entries() if entry.state == "sealed"]
        rows = await self.text_columns(TRAIN, keys, "model", "other_models")
        is_changed = any(map(self.model_check.is_outdated, rows))
        if (trained := self.model_check.trained).names:
            calls = await self.text_columns(CAPTURE, await self.plane.keys(CAPTURE), "model")
            is_changed |= not all(map(trained.includes, set(map(model_of, calls))))
        return is_changed

    async def text_columns(self, partition: str, keys: Iterable[str], *names: str) -> Iterable[Row]:
        if isinstance(self.plane, LogDataPlane):  # Its rows may not fit into memory.
            return await self.plane.get_texts(partition, keys, *names)
        return (await get_packed(self.plane, partition, keys)).values()


def _differs(saved: Iterable[str], digest: str) -> bool:
    return any(other != digest for other in saved)


def _has_finished_beside(other: LedgerEntry, entry: LedgerEntry) -> bool:
    return other.state == "sealed" and other.server == entry.server


def with_generation(task: Task, generation: object) -> dict[str, Any]:
    """Copy the task, adding `generation` (the rollout's index in its group) unless present."""
    return {**task, "generation": task.get("generation", generation)}
