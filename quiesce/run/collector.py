"""Plays the tasks of a run, and moves each finished task from the snapshots to the results."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from attrs import evolve

from quiesce.fsm.tables.rollout import POLICIES
from quiesce.jobs.checks.model_check import describe_mismatch
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.loaded_code import CodeVersion
from quiesce.jobs.lifecycle.runtime import Runtime
from quiesce.jobs.playing.controllers import (
    ControllerSettings,
    JobController,
    JobPump,
    ResultSink,
    SourceKind,
    TaskSource,
)
from quiesce.jobs.results import assemble, has_reward
from quiesce.models.trained_models import SENT_MODEL
from quiesce.participants.controller import training_rows
from quiesce.participants.controller.controller import NewGroup
from quiesce.participants.controller.evidence import MIN_TASKS_ONCE_WORKING
from quiesce.participants.controller.ledger import LedgerEntry
from quiesce.participants.controller.marks import count_replies, marks_of
from quiesce.participants.controller.restoring import GymPart
from quiesce.participants.controller.state import Found, Records
from quiesce.participants.data_plane.packed import get_packed
from quiesce.participants.data_plane.plane import CAPTURE, TRAIN, Row
from quiesce.participants.data_plane.row_index import RowsDamaged
from quiesce.participants.gym.protocol.ends import LOST
from quiesce.participants.gym.protocol.wire import (
    RunReply,
    RunRequest,
    describe_reason,
    group_of,
)
from quiesce.participants.histories import archive
from quiesce.participants.histories.conversation import tokens
from quiesce.participants.histories.history import History
from quiesce.run.provenance import models_of, sampling_of
from quiesce.run.results_file import ResultsFile
from quiesce.run.rollout_result import DERIVED_MARKS, MARKS, RolloutResult
from quiesce.run.saved_files import SavedFiles
from quiesce.run.settings import BatchSettings
from quiesce.run.task_log import TaskLog
from quiesce.storage.journal.tagged_values import untagged
from quiesce.storage.journal.values import readable, without_pickle
from quiesce.util.logs import counted, logger

log = logger("quiesce.run")

# Why restored work is discarded.
ALREADY_FINISHED = "already_finished"
FALSE_START = "false_start"
MISREAD = "misread"
_WHY_STALE = {
    FALSE_START: "it has called only models that are not trained",
    MISREAD: "an earlier release has misread its task",
}

MAX_FALSE_STARTS = 8
CLEANUP_EVERY_S = 0.05


class _FileTasks(TaskSource):
    """Names each group after its task's index, and gives it the samples that the task lacks."""

    loader: TaskLog

    def __init__(
        self,
        tasks: TaskLog,
        samples_to_play: Callable[[int], Sequence[int]],
        flush: Callable[[TaskLog], Awaitable[None]],
    ) -> None:
        super().__init__(tasks, SourceKind.TASK_FILE)
        self._flush = flush
        self._samples_to_play = samples_to_play
        self._unused_runs: dict[str, int] = {}  # the first such number of each restored group

    def group_for(self, prompt: int, usual: NewGroup) -> NewGroup:  # noqa: ARG002
        name = f"p{prompt}"
        # Servers refuse the run numbers of a restored group that had the same name.
        return NewGroup(name, self._samples_to_play(prompt), self._unused_runs.get(name, 0))

    def position_of(self, number: int) -> int:
        return self.loader.position(number)

    async def flush(self) -> None:
        await self._flush(self.loader)

    @contextlib.contextmanager
    def loading(self, rl: JobController, saved: Records, found: Found | None) -> Iterator[None]:  # noqa: ARG002
        yield
        gym = GymPart.read(found.gym if found else {})
        runs = [(entry.attempt_index, entry.rollout_id) for entry in rl.ledger.entries()]
        for name, part in {**gym.continuations, **gym.finished}.items():
            runs.append((part["attempt_index"] + 1, name))  # A restore renumbers it (R3).
        self._unused_runs = {name.rpartition("_g")[0]: run + 1 for run, name in sorted(runs)}


class ResultCollector(ResultSink):
    """Sends out the tasks of `quiesce run`, and writes each finished one to the results file.

    An agent's error counts as a result, because retrying until it works would flatter the agent.
    Only outages and crashes repeat a rollout.

    A false start is a rollout that calls only models that are not trained. Its task gets no results
    until another rollout shows that the models' names are right.
    """

    def __init__(
        self,
        runtime: Runtime,
        tasks: TaskLog,
        settings: BatchSettings,
        on_reply: Callable[[RunReply], None],
        *,
        keep_going: bool,
        saved_files: SavedFiles | None = None,
    ) -> None:
        self._saved_files = saved_files
        self.code = settings.code_version(runtime.root)
        result_row = partial(_result_row, self.code)
        super().__init__(training_rows.takes_packed_rows(result_row))
        policy = evolve(
            POLICIES["return"], stops=not keep_going, waits_for_start=False, trusts_samples=False
        )
        self.rl = JobController(
            runtime.plane,
            runtime.barrier,
            runtime.gym,
            source=_FileTasks(tasks, self._samples_to_play, self._flush),
            sink=self,
            settings=ControllerSettings(
                group_size=settings.samples,
                policy=policy,
                archive=runtime.root / archive.FOLDER,
                trained=settings.trained(),
                code=self.code,
                fast_restore=settings.fast_restore,
            ),
        )
        self._tasks = tasks
        self._has_worked = False
        self._false_starts = 0
        self._renames_model = settings.model_name is not None
        self._collects_tokens = settings.token_ids
        self._uses_models = self._renames_model or self._collects_tokens
        self._on_reply = on_reply
        self._withheld: dict[str, str] = {}  # the cause of each group's false start
        self._restored: set[str] = set()  # rollouts that continue, and have not ended yet

    async def prepare(self, results: ResultsFile) -> None:
        """Decide which restored rollouts continue. Call it after the restore."""
        self._results = results
        restarts = self.rl.restarts
        restarts.forget(it for it in restarts.unrestored() if _task_index(it) in results.finished)
        await self._drop_stale_groups()
        await self.rl.start_doubtful_over(self.rl.ledger.unclaimed())
        self._tasks.mark_in_progress(entry.prompt for entry in self.rl.ledger.entries())
        entries = self.rl.ledger.unfinished_entries()
        self._restored = {entry.rollout_id for entry in entries if not entry.starts_fresh}

    async def collect(self, concurrency: int) -> None:
        """Play all tasks that have no results. Call it after `prepare`."""
        open_groups = 2 * concurrency + MIN_TASKS_ONCE_WORKING
        pump = JobPump(self.rl, concurrency=concurrency, max_open_groups=open_groups)
        await self._play_all(pump)
        # Rows may be found damaged after the pump has ended.
        while self.rl.ledger.unfinished():
            await self._play_all(pump)
        self.rl.model_check.warn_of_unused()
        await self.rl.tend()
        await self.rl.restarts.flush()

    async def _play_all(self, pump: JobPump) -> None:
        async with asyncio.TaskGroup() as tasks:
            pumping = tasks.create_task(pump.run())
            pumping.add_done_callback(lambda _: self.rl.bell.notify())
            while not pumping.done():
                if groups := [
                    group for group in self.rl.replay.buffered if group not in self._withheld
                ]:
                    await self._write_finished(groups)
                else:
                    await self.rl.bell.next_event().wait()
        if self._withheld and not self._has_worked and not self._results.finished:
            raise JobError(next(iter(self._withheld.values())))
        if self.rl.replay.buffered:
            await self._write_finished(self.rl.replay.buffered)

    async def accept(self, request: RunRequest, reply: RunReply) -> bool:
        """Record a finished rollout's reply. Raises JobError if the models' names seem wrong."""
        # A restored rollout may have made its calls before the names were corrected.
        may_be_stale = reply.rollout_id in self._restored and _is_false_start(reply)
        mistaken = await self._mistaken_models(reply)
        self._restored.discard(reply.rollout_id)
        if may_be_stale or mistaken:
            await self.rl.start_over(request, FALSE_START, counted=False)
            if mistaken and self._uses_models and not self.rl.settings.trained.names:
                harm = "be replaced by --model-name" if self._renames_model else "be trained on"
                raise JobError(
                    f"The agent calls several models, {sorted(mistaken)}, and all would {harm}, "
                    "even a judge. That rollout is not scored. Name the policy with "
                    "--trained-model, or pass --trained-model '*' for all."
                )
            return False
        self._on_reply(reply)
        return True

    async def _mistaken_models(self, reply: RunReply) -> set[str]:
        """Return the models that were renamed or gave tokens, if one may be a judge."""
        if reply.is_outage or not (self._uses_models or reply.rollout_id in self._restored):
            return set()
        try:
            calls = await get_packed(self.rl.plane, CAPTURE, reply.rows)
        except KeyError:  # The rollout starts over when its row is built.
            return set()
        used = (call for call in calls.values() if SENT_MODEL in call or self._collects_tokens)
        names = {str(call["model"]) for call in used if "model" in call}
        trained = self.rl.settings.trained
        are_right = all(map(trained.includes, names)) if trained.names else len(names) < 2
        return set() if are_right else names

    async def before_drop(self, group: str, reason: str) -> None:
        """Write the results of a task that is given up, with its unfinished rollouts as failed."""
        if reason in (ALREADY_FINISHED, FALSE_START, MISREAD):
            return
        members = [entry for entry in self.rl.ledger.group(group) if not entry.is_closed]
        try:
            sealed = await self.rl.read_rows(e.row_key for e in members if e.needs_row)
        except RowsDamaged:
            await self.before_drop(group, reason)
            return
        if members:
            rows = []
            for entry in members:
                why = describe_reason(entry.reason or reason)
                rows.append(
                    sealed.get(entry.rollout_id, {"end": LOST, "error": f"Given up: {why}"})
                )
            self._write(group, rows)
            await self._flush(self._results)

    async def _drop_stale_groups(self) -> None:
        """Discard the restored groups that have results, a false start or a misread task."""
        entries = [entry for entry in self.rl.ledger.entries() if not entry.is_closed]
        rows = await self.rl.plane.get_rows(
            TRAIN, [entry.row_key for entry in entries if entry.needs_row]
        )
        stale = {e.group: FALSE_START for e in entries if FALSE_START in rows.get(e.rollout_id, ())}
        stale |= {e.group: ALREADY_FINISHED for e in entries if not self._is_needed(e)}
        misread = {e.group for e in entries if self._tasks.misread.has_wrong_rollouts(e.prompt)}
        if count := len(misread - stale.keys()):
            log.warning("Starting over %s that an earlier release misread.", counted(count, "task"))
        for group, reason in (dict.fromkeys(misread, MISREAD) | stale).items():
            if reason == ALREADY_FINISHED:
                self.rl.restarts.forget(entry.rollout_id for entry in self.rl.ledger.group(group))
            else:
                self.rl.note_redraw([group], _WHY_STALE[reason])
            await self.rl.drop(group, reason)
        # A task that is played again gets the same group name, so its old group must be gone.
        await self.rl.tend()
        while any(entry.is_closed for entry in self.rl.ledger.entries()):
            await asyncio.sleep(CLEANUP_EVERY_S)
            await self.rl.tend()

    def _is_needed(self, entry: LedgerEntry) -> bool:
        """Return whether a restored rollout's group has the samples that its task lacks."""
        samples = [member.generation for member in self.rl.ledger.group(entry.group)]
        return self._results.accepts(entry.prompt, samples)

    def after_archive(self, reply: RunReply) -> None:
        """Withhold a false start's task, and raise JobError if there are only false starts."""
        if not _is_false_start(reply):
            self._has_worked |= bool(reply.turns) or reply.error is None
            if self._has_worked and self._withheld:
                self._withheld.clear()
                self.rl.bell.notify()
        elif not (self._has_worked or self._results.finished):
            self._false_starts += 1
            message = describe_mismatch(self.rl.settings.trained.names, reply.other_models)
            if self._false_starts >= MAX_FALSE_STARTS:
                raise JobError(message)
            if entry := self.rl.ledger.get(reply.rollout_id):
                self._withheld[entry.group] = message

    def _samples_to_play(self, prompt: int) -> Sequence[int]:
        return self._results.samples_to_play(prompt)

    async def _write_finished(self, groups: Sequence[str]) -> None:
        """Write these groups' results to disk, then release their rows from the data plane."""
        step = self.rl.step + 1
        await self.rl.claim(step, groups)
        try:
            rows = await self.rl.rows(step)
        except RowsDamaged:
            return
        self.rl.model_check.add(rows.values())
        for group in groups:
            self._write(group, [rows[entry.rollout_id] for entry in self.rl.ledger.group(group)])
        await self._flush(self._results)
        await self.rl.commit(step, partial(asyncio.sleep, 0))

    async def _flush(self, file: ResultsFile | TaskLog) -> None:
        await file.flush()
        if self._saved_files is not None:
            await self._saved_files.flush()

    def _write(self, group: str, rows: Sequence[Row]) -> None:
        """Append one task's result rows to the results file, unless it has them already."""
        members = self.rl.ledger.group(group)
        index = members[0].prompt
        if index in self._results.finished:
            return
        task = task_text(self._tasks.task(index))
        self._results.add(
            [
                RolloutResult(
                    id=entry.rollout_id, task_index=index, sample=entry.generation, task=task,
                    status="failed" if row["error"] else "ok", model=row.get(_MODEL_NAMES, ""),
                    marks=_marks_text(row),
                    **{name: row[name] for name in _COLUMNS if name in row},
                )
                for entry, row in zip(members, rows, strict=True)
            ]
        )  # fmt: skip
        self._tasks.finish(index)


_COLUMNS = (
    "reward",
    "end",
    "error",
    "attempts",
    "resampled",
    "turns",
    "prompt_tokens",
    "generated_tokens",
    "replies",
    "truncated_replies",
    "clock_lag_s",
    "result",
    "sampling",
    "agent_digest",
    *MARKS,
)
_MODEL_NAMES = "model_names"  # The row's own column "model" lists the model of each call.


def _task_index(rollout_id: str) -> int:
    return int(group_of(rollout_id).removeprefix("p"))


def _marks_text(row: Row) -> str:
    marks = marks_of(row)
    return " ".join(name for name in marks if marks[name] and name not in DERIVED_MARKS)


def _is_false_start(reply: RunReply) -> bool:
    return reply.error is None and not reply.turns and bool(reply.other_models)


def _result_row(code: CodeVersion, calls: Sequence[Row], reply: RunReply) -> dict[str, Any]:
    """Build a rollout's row for the results file: reward, error, token counts and result."""
    history = History.of_reply(reply)
    counts: Mapping[str, Any] = tokens(history)
    finish_reasons = json.dumps([call.get("finish_reason", "") for call in calls])
    replies, truncated = count_replies(finish_reasons)
    row = {
        # A training row without tokens has the columns from which the marks follow.
        **assemble((), evolve(reply, result=None)),
        "finish_reason": finish_reasons,
        "replies": replies,
        "truncated_replies": truncated,
        "prompt_tokens": counts["prompt"] or 0,
        "generated_tokens": counts["generated"] or 0,
        "result": result_text(reply.result),
        "model": json.dumps([call["model"] for call in calls]),
        _MODEL_NAMES: models_of(calls, history),
        "sampling": sampling_of(calls),
        "agent_digest": code.digest,
        "other_models": json.dumps(reply.other_models),
        **{mark: mark in reply.resumptions for mark in MARKS},
    }
    if _is_false_start(reply):
        row[FALSE_START] = True
    if (reward := reward_of(reply)) is not None:
        row["reward"] = reward
    return row


def task_text(task: Mapping[str, Any]) -> str:
    """Return an encoded task as plain JSON."""
    return json.dumps(readable(untagged(dict(without_pickle(task)))))


def result_text(result: Any) -> str:
    """Return what an agent returned as JSON. Strict readers refuse NaN, so it becomes null."""
    return json.dumps(json.loads(json.dumps(untagged(result)), parse_constant=lambda _: None))


def reward_of(reply: RunReply) -> float | None:
    """Return a rollout's reward, if it has one. Raises ValueError if that is not a number."""
    if reply.error is not None or not has_reward(reply.result):
        return None
    try:
        return training_rows.reward(reply)
    except ValueError:
        raise ValueError(f"The reward is not a number: {reply.result['reward']!r:.80}") from None
