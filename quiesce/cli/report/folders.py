"""Reads what a report needs from the folder of a run or a job, without a lock or a write."""

from __future__ import annotations

import contextlib
import hashlib
import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from attrs import define, evolve, field, frozen

from quiesce.cli.masking import Masker
from quiesce.jobs.errors import JobError
from quiesce.jobs.reporting.step_log import LoggedRollout, LoggedStep, read_steps
from quiesce.models.apis.content import value_of
from quiesce.monitoring.status import STATUS, liveness, read_status
from quiesce.participants.gym.protocol.ends import AGENT_ERROR
from quiesce.participants.histories.archive import FOLDER
from quiesce.participants.histories.conversation import tokens
from quiesce.participants.histories.found import StoredHistory
from quiesce.participants.histories.history import turns_of
from quiesce.query import archive_files
from quiesce.query.archive_files import Warn
from quiesce.query.locations import Failed, root_of
from quiesce.query.search import FoundRun, Search
from quiesce.run.results_file import RESULTS_FILE, IndexSet, read_tasks
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.run import DIGEST_FILE
from quiesce.run.settings import BatchSettings
from quiesce.run.summary import SUMMARY_FILE, BatchSummary
from quiesce.sandboxes.terminal.fallback import SANDBOX_FIELD
from quiesce.sandboxes.terminal.harbor_tasks import FOLDER_FIELD
from quiesce.storage.disk.line_file import LineFile
from quiesce.storage.folder.root import read_records
from quiesce.storage.journal.values import without_pickle
from quiesce.util.json_values import finite, mapping
from quiesce.util.logs import counted

PREVIEW_CHARS = 200
MASKED_CHARS = 2000  # A text is masked before it is cut, so that no part of a key remains.
_LIVENESS = {
    "running": "It was still running when this page was written.",
    "stopped": "It was suspended when this page was written.",
    "exited": "It was killed, and has not been continued.",
    "unknown": "It had not ended in order when this page was written, and may still be running.",
}


@frozen
class RolloutFigures:
    """A rollout's figures, without the texts of its task and result.

    Attributes:
        run: Its line in the archive, if it still has one.
        incarnation: The start of the run or job that received it.
    """

    result: RolloutResult
    run: FoundRun | None
    incarnation: int


@frozen
class PlayedTask:
    """One task with its rollouts. A task that is played in two steps occurs twice.

    Attributes:
        digest: A digest of its contents, or None if they were not kept.
        values: Its value for each field of `--by` that it has.
        is_rejected: Whether the `keep` of a stream has dropped it.
    """

    rollouts: Sequence[RolloutFigures]
    digest: bytes | None
    preview: str
    values: Mapping[str, Any]
    step: int | None = None
    is_rejected: bool = False

    @property
    def results(self) -> list[RolloutResult]:
        return [rollout.result for rollout in self.rollouts]


@define
class Recovery:
    """What restarts have kept and cost.

    Attributes:
        rollouts: How many rollouts have turns from before a restart.
        turns: The number of those turns.
        tokens: What those turns generated, or None if the model did not say.
        costs: The counters of `Job.costs`, or None if the folder lacks them.
    """

    restarts: int
    costs: Mapping[str, float] | None
    rollouts: int = 0
    turns: int = 0
    tokens: int | None = 0


@define
class Folder:
    """The contents of a run or a job.

    Attributes:
        settings: The options of a run, or None for a job.
        tasks: The tasks that make up its score.
        evaluations: The tasks of each call to `Job.evaluate`.
        measured: How many rollouts had each value, for the columns in `PROVENANCE`.
        fields: The names of the fields that its tasks have.
        notices: What a reader must know to interpret its figures.
    """

    path: Path
    settings: BatchSettings | None
    archive: Search | None
    masker: Masker
    recovery: Recovery
    pass_reward: float = 1.0
    failed_reward: float | None = None
    tasks: list[PlayedTask] = field(factory=list)
    evaluations: list[list[PlayedTask]] = field(factory=list)
    measured: dict[str, Counter[str]] = field(factory=lambda: defaultdict(Counter))
    fields: set[str] = field(factory=set)
    notices: list[str] = field(factory=list)

    def all_tasks(self) -> list[PlayedTask]:
        return [*self.tasks, *(task for tasks in self.evaluations for task in tasks)]

    def load(self, run: FoundRun | None, *, brief: bool = False) -> StoredHistory | None:
        return self.archive.load(run, brief=brief) if self.archive and run else None

    def shortened(self, text: str) -> str:
        """Return the masked start of a text, on one line."""
        start = " ".join(self.masker.text(text[:MASKED_CHARS]).split())
        return start if len(start) <= PREVIEW_CHARS else f"{start[:PREVIEW_CHARS]}…"


def read_folder(argument: str, fields: Sequence[str], warn: Warn) -> Folder:
    """Read a run or a job, with these fields of its tasks. Raises `Failed` or OSError."""
    try:
        return _read(root_of(argument), fields, warn)
    except JobError as error:
        raise Failed(str(error)) from None


def _read(root: Path, fields: Sequence[str], warn: Warn) -> Folder:
    settings = BatchSettings.read(root)
    steps = read_steps(root)  # first, so that the archive has each of their rollouts
    has_archive = bool(archive_files.files_in(root / FOLDER))
    summary = _json_in(root / SUMMARY_FILE)
    status = _status_of(root)
    restores = read_records(root) if (root / "lineage").is_dir() else []
    folder = Folder(
        path=root,
        settings=settings,
        archive=Search(root / FOLDER, None, None, warn) if has_archive else None,
        masker=Masker(root),
        recovery=Recovery(max(len(restores) - 1, 0), status.get("costs") or summary.get("costs")),
    )
    if (pass_reward := finite(summary.get("pass_reward"))) is not None:
        folder.pass_reward = pass_reward
    if status and (notice := _LIVENESS.get(liveness(status))):
        folder.notices.append(notice)
    if skipped := finite(summary.get("skipped")):
        folder.notices.append(
            f"The run skipped {counted(int(skipped), 'task')}, which no figure counts."
        )
    reader = _Reader(folder, fields)
    if settings is not None:
        folder.failed_reward = settings.failed_reward
        reader.read_results(settings.samples)
    elif steps:
        folder.failed_reward = steps[-1].failed_reward
        reader.read_steps(steps)
    if settings is None and not folder.tasks:
        reader.read_archive()
    if folder.evaluations and not folder.tasks:
        reader.score_evaluation(steps[-1])
    if not (settings or folder.all_tasks()):
        raise Failed(
            f"{root} has no finished rollouts to report. A job keeps them in {root / FOLDER}, "
            "unless it has keep_rollouts=False or moves them to a bucket."
        )
    if has_archive and folder.recovery.restarts:
        _count_kept_turns(folder, Search(root / FOLDER, None, None, warn, forkable=True))
    return folder


def _json_in(path: Path) -> Mapping[str, Any]:
    with contextlib.suppress(FileNotFoundError, ValueError):
        return mapping(json.loads(path.read_bytes()))
    return {}


def _status_of(root: Path) -> Mapping[str, Any]:
    with contextlib.suppress(FileNotFoundError, ValueError):
        return read_status(root / STATUS)
    return {}


class _Reader:
    """Fills in the tasks of a `Folder` from its results, its steps, or only its archive."""

    def __init__(self, folder: Folder, fields: Sequence[str]) -> None:
        self._folder = folder
        self._fields = fields
        self._runs = defaultdict[str, list[FoundRun]](list)  # oldest first
        for run in folder.archive.runs(every=True) if folder.archive else ():
            self._runs[run.head.rollout_id].append(run)

    def read_results(self, samples: int) -> None:
        """Read the tasks of a run that have all their results. Raises JobError if it was edited."""
        folder = self._folder
        summary = BatchSummary(samples)
        summary.read_chosen(folder.path)
        file = LineFile(folder.path / RESULTS_FILE)
        flaws: list[int] = []
        with contextlib.suppress(FileNotFoundError):
            for _, results in read_tasks(file, samples, IndexSet(), flaws.append):
                summary.add(results)
                if summary.covers(results[0].task_index):
                    contents = value_of(results[0].task)
                    folder.tasks.append(self._task(contents, [*map(self._of_result, results)]))
        if summary.not_chosen:
            folder.notices.append(
                f"The page leaves out {counted(summary.not_chosen, 'finished task')} that the "
                "last command did not choose."
            )
        if flaws:
            folder.notices.append(
                f"Line {min(flaws):,} of {RESULTS_FILE} is damaged, or its task is still being "
                "written. Rollouts that lack a result are left out."
            )
        folder.measured.update(summary.provenance)
        total = len(summary.chosen or ())
        with contextlib.suppress(FileNotFoundError, ValueError, TypeError):
            total = total or int(json.loads((folder.path / DIGEST_FILE).read_bytes())[0])
        if len(folder.tasks) < total:
            folder.notices.append(
                f"Only {len(folder.tasks):,} of {total:,} tasks have finished. Quick tasks "
                "finish first, so the score may still change."
            )

    def _of_result(self, result: RolloutResult) -> RolloutFigures:
        result.task = ""
        result.result = ""
        result.error = self._folder.shortened(result.error)
        runs = self._runs.get(result.id)
        return (
            RolloutFigures(result, runs[-1], runs[-1].head.incarnation)
            if runs
            else RolloutFigures(result, None, 0)
        )

    def read_steps(self, steps: Sequence[LoggedStep]) -> None:
        """Read the rollouts that a job's steps and evaluations have returned."""
        folder = self._folder
        has_training = not all(step.is_evaluation for step in steps)
        listed = set[str]()
        for step in steps:
            kept = step.groups + step.dropped.given_up
            ids = {rollout.id for rollout in chain(*kept, *step.dropped.rejected)}
            if step.is_evaluation and ids <= listed:  # A restart has returned it once more.
                continue
            listed |= ids
            tasks = []
            for index, group in enumerate(kept + step.dropped.rejected):
                rollouts = [self._of_logged(one, step.incarnation) for one in group]
                task = self._job_task(rollouts, step.step if step.groups else None)
                tasks.append(evolve(task, is_rejected=index >= len(kept)))
            if step.is_evaluation:
                folder.evaluations.append(tasks)
            else:
                folder.tasks += tasks
            if not step.is_evaluation:
                folder.measured["model"].update(step.models)
                folder.measured["sampling"].update(step.sampling)
        self._runs = defaultdict(list, {n: r for n, r in self._runs.items() if n not in listed})
        if self._runs and has_training:
            folder.notices.append(
                f"The page leaves out {counted(len(self._runs), 'finished rollout')} that no "
                "recorded step has returned, such as those of the step in progress."
            )

    def _of_logged(self, logged: LoggedRollout, incarnation: int) -> RolloutFigures:
        # A later start may have played the same id again, for a step that it has not returned yet.
        runs = [run for run in self._runs.get(logged.id, ()) if run.head.incarnation <= incarnation]
        run = runs[-1] if runs else None
        return RolloutFigures(
            self._result_of(logged, self._folder.load(run, brief=True)), run, incarnation
        )

    def read_archive(self) -> None:
        """Read the newest run of each rollout, for a job that has not recorded any step."""
        folder = self._folder
        groups = defaultdict[object, list[RolloutFigures]](list)
        for *earlier, run in self._runs.values():
            if (found := folder.load(run, brief=True)) is None:
                continue
            history = found.history
            reward = found.reward if history.error is None else None
            logged = LoggedRollout(history.rollout_id, history.end, reward, found.turns or 0)
            # A run of an earlier start may be the same sample, which a restore has finished again.
            replaced = (
                folder.load(one, brief=True)
                for one in earlier
                if one.head.incarnation == run.head.incarnation and one.head.run < run.head.run
            )
            logged.resampled = sum(one.history.end == AGENT_ERROR for one in replaced if one)
            rollout = RolloutFigures(self._result_of(logged, found), run, found.incarnation)
            if history.prompt is None:
                groups[json.dumps(self._contents([rollout]) or logged.id)].append(rollout)
            else:
                groups[history.prompt].append(rollout)
        # Evaluations and forks have no prompt number, and must not enter a training score.
        training = [group for key, group in groups.items() if isinstance(key, int)]
        chosen = training if training or folder.evaluations else list(groups.values())
        folder.tasks = [self._job_task(group, None) for group in chosen]
        if others := sum(map(len, groups.values())) - sum(map(len, chosen)):
            folder.notices.append(
                f"The page leaves out {counted(others, 'rollout')} of evaluations and forks."
            )
        if folder.tasks:
            folder.notices.append(
                "The job has recorded no training step, so the score covers its finished rollouts, "
                "whether or not it has trained on them."
            )

    def score_evaluation(self, last: LoggedStep) -> None:
        """Make the last evaluation the score of a job that has not trained."""
        folder = self._folder
        folder.tasks = [evolve(task, step=None) for task in folder.evaluations.pop()]
        folder.measured["model"].update(last.models)
        folder.measured["sampling"].update(last.sampling)
        folder.notices.append(
            "The job has not trained, so the score is that of its last evaluation."
        )

    def _result_of(self, logged: LoggedRollout, found: StoredHistory | None) -> RolloutResult:
        return RolloutResult(
            id=logged.id,
            task_index=0,
            sample=0,
            task="",
            status="ok" if logged.end == "result" else "failed",
            reward=logged.reward,
            end=logged.end,
            error=self._folder.shortened(found.history.error or "") if found else "",
            turns=logged.turns,
            generated_tokens=logged.tokens or (found and found.tokens) or 0,
            repeated_effects="repeated_effects" in logged.marks,
            resampled=logged.resampled,
            replies=logged.replies,
            truncated_replies=logged.truncated_replies,
            marks=" ".join(logged.marks),
        )

    def _job_task(self, rollouts: Sequence[RolloutFigures], step: int | None) -> PlayedTask:
        return evolve(self._task(self._contents(rollouts), rollouts), step=step)

    def _contents(self, rollouts: Sequence[RolloutFigures]) -> dict[str, Any] | None:
        """Return the task as the trainer gave it, without the `generation` that a job adds."""
        for rollout in reversed(rollouts):
            if (found := self._folder.load(rollout.run)) and (task := found.history.task):
                is_added = rollout.result.id.endswith(f"_g{task.get('generation')}")
                if is_added or found.history.prompt is None:
                    task.pop("generation", None)
                return dict(without_pickle(task))
        return None

    def _task(self, contents: Any, rollouts: Sequence[RolloutFigures]) -> PlayedTask:
        if not isinstance(contents, dict):
            return PlayedTask(rollouts, None, "", {})
        folder = self._folder
        folder.fields.update(contents)
        values = {
            name: folder.masker.value(value, name.rpartition(".")[2])
            for name in self._fields
            if (value := _field(contents, name)) is not None
        }
        preview = " · ".join(
            f"{name}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
            for name, value in contents.items()
        )
        if FOLDER_FIELD in contents:  # A Harbor task is the same in another folder or sandbox.
            contents = contents | {FOLDER_FIELD: "", SANDBOX_FIELD: ""}
        digest = hashlib.sha256(json.dumps(contents, sort_keys=True).encode()).digest()
        return PlayedTask(rollouts, digest, folder.shortened(preview), values)


def _field(task: Any, name: str) -> Any:
    """Return the value of a field such as `level` or `meta.topic`, or None if the task lacks it."""
    if name in mapping(task):
        return task[name]
    first, dot, rest = name.partition(".")
    return _field(mapping(task).get(first), rest) if dot else None


def _count_kept_turns(folder: Folder, archive: Search) -> None:
    """Count the turns that an earlier start generated than the one that received their rollout.

    These are turns of finished rollouts, so none of them was redone later.
    """
    recovery = folder.recovery
    for rollout in (rollout for task in folder.all_tasks() for rollout in task.rollouts):
        if (run := rollout.run) is None or rollout.incarnation == 1:
            continue
        is_undisturbed = run.head.run == 0 and run.head.incarnation == rollout.incarnation
        if is_undisturbed or (found := archive.load(run)) is None:
            continue
        history = found.history
        earlier = {
            key
            for key, row in history.rows.items()
            if row.get("incarnation", 0) < rollout.incarnation
        }
        if kept := tuple(turn for turn in turns_of(history.journal) if turn.row in earlier):
            journal = evolve(history.journal, entries=kept)
            generated = tokens(evolve(history, journal=journal))["generated"]
            recovery.rollouts += 1
            recovery.turns += len(kept)
            is_known = generated is not None and recovery.tokens is not None
            recovery.tokens = (recovery.tokens or 0) + (generated or 0) if is_known else None
