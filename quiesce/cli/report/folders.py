"""Reads what a report needs from the folder of a run or a job, without a lock or a write."""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from attrs import define, evolve, field, frozen
from msgspec.structs import replace

from quiesce.cli.context import JobRecords
from quiesce.cli.masking import Masker
from quiesce.jobs.errors import JobError
from quiesce.jobs.reporting.step_log import LoggedRollout, LoggedStep
from quiesce.models.apis.content import value_of, without_base64
from quiesce.monitoring.restarts import RestartAccount
from quiesce.monitoring.status import STATUS, liveness, read_status
from quiesce.participants.gym.protocol.ends import AGENT_ERROR, RESULT_ENDS, end_with
from quiesce.participants.histories.archive import FOLDER
from quiesce.participants.histories.found import StoredHistory
from quiesce.query import archive_files
from quiesce.query.archive_files import Warn
from quiesce.query.locations import Failed, root_of
from quiesce.query.search import FoundRun, Search
from quiesce.run.provenance import models_of
from quiesce.run.results_file import RESULTS_FILE, IndexSet, read_tasks
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.run import DIGEST_FILE
from quiesce.run.settings import BatchSettings
from quiesce.run.summary import SUMMARY_FILE, BatchSummary
from quiesce.sandboxes.terminal.fallback import SANDBOX_FIELD
from quiesce.sandboxes.terminal.harbor_tasks import FOLDER_FIELD
from quiesce.storage.disk.line_file import LineFile
from quiesce.storage.journal.values import without_pickle
from quiesce.util.json_values import finite, mapping
from quiesce.util.logs import counted

PREVIEW_CHARS = 200
MASKED_CHARS = 2000  # A text is masked before it is cut, so that no part of a key remains.
MAX_TASK_CHARS = 20 * 10**6  # of each folder's whole tasks, which the page can search
UNKNOWN_ERROR = "The folder no longer has the error of this sample."
_FRAME = re.compile(r'^  File "(.*)", line (\d+), in (.*)$', re.MULTILINE)
_LIBRARY = re.compile(r"-packages/|/lib/python3|^<frozen ")
_LIVENESS = {
    "running": "It was still running when this page was written.",
    "stopped": "It was suspended when this page was written.",
    "exited": "It was killed, and has not been continued.",
    "unknown": "It had not ended in order when this page was written, and may still be running.",
}


@frozen(eq=False)
class RolloutFigures:
    """A rollout's figures, without the texts of its task and result.

    Attributes:
        run: Its line in the archive, if it still has one.
        place: The file, line and function in which the agent has raised its error, or "".
        replaced: Its failed samples that a retry has replaced, and that still count in the score.
    """

    result: RolloutResult
    run: FoundRun | None
    place: str = ""
    versions: Sequence[int] = ()
    replaced: Sequence[RolloutFigures] = ()


@frozen
class PlayedTask:
    """One task with its rollouts. A task that is played in two steps occurs twice.

    Attributes:
        digest: A digest of its contents, or None if they were not kept.
        text: Its fields on one line, without keys.
        values: Its value for each field of `--by` that it has.
        is_rejected: Whether the `keep` of a stream has dropped it.
    """

    rollouts: Sequence[RolloutFigures]
    digest: bytes | None
    text: str
    values: Mapping[str, Any]
    step: int | None = None
    is_rejected: bool = False

    @property
    def results(self) -> list[RolloutResult]:
        return [rollout.result for rollout in self.rollouts]

    @property
    def preview(self) -> str:
        return _cut(self.text)


@define
class Folder:
    """The contents of a run or a job.

    Attributes:
        settings: The options of a run, or None for a job.
        costs: The counters of `Job.costs`.
        tasks: The tasks that make up its score.
        evaluations: The tasks of each call to `Job.evaluate`.
        measured: How many rollouts had each value, for the columns in `PROVENANCE`.
        fields: The names of the fields that its tasks have.
        notices: What a reader must know to interpret its figures.
        cut_tasks: How many tasks have only the start of each field in their text.
    """

    path: Path
    settings: BatchSettings | None
    archive: Search | None
    masker: Masker
    records: JobRecords
    costs: Mapping[str, float]
    pass_reward: float = 1.0
    failed_reward: float | None = None
    tasks: list[PlayedTask] = field(factory=list)
    evaluations: list[list[PlayedTask]] = field(factory=list)
    measured: dict[str, Counter[str]] = field(factory=lambda: defaultdict(Counter))
    fields: set[str] = field(factory=set)
    notices: list[str] = field(factory=list)
    cut_tasks: int = 0

    def all_tasks(self) -> list[PlayedTask]:
        return [*self.tasks, *(task for tasks in self.evaluations for task in tasks)]

    def load(self, run: FoundRun | None, *, brief: bool = False) -> StoredHistory | None:
        return self.archive.load(run, brief=brief) if self.archive and run else None

    def shortened(self, text: str) -> str:
        """Return the masked start of a text, on one line."""
        return _cut(" ".join(self.masker.text(text[:MASKED_CHARS]).split()))

    def steps_of_repeats(self, restart: RestartAccount) -> dict[str, int]:
        """Count a restart's repeated calls by the step or evaluation that has returned them."""
        repeated = {rollout.id: rollout.calls_repeated for rollout in restart.rollouts}
        counts = Counter[str]()
        for step in self.records.steps:
            name = f"{'the evaluation after ' * step.is_evaluation}step {step.step}"
            for rollout in chain(*step.groups, *step.dropped.given_up, *step.dropped.rejected):
                counts[name] += repeated.pop(rollout.id, 0)
        return dict(+counts)


def _cut(text: str) -> str:
    return text if len(text) <= PREVIEW_CHARS else f"{text[:PREVIEW_CHARS]}…"


def read_folder(argument: str, fields: Sequence[str], warn: Warn) -> Folder:
    """Read a run or a job, with these fields of its tasks. Raises `Failed` or OSError."""
    try:
        return _read(root_of(argument), fields, warn)
    except JobError as error:
        raise Failed(str(error)) from None


def _read(root: Path, fields: Sequence[str], warn: Warn) -> Folder:
    settings = BatchSettings.read(root)
    records = JobRecords(root)  # first, so that the archive has each rollout of its steps
    steps = records.steps
    has_archive = bool(archive_files.files_in(root / FOLDER))
    summary = _json_in(root / SUMMARY_FILE)
    status = _status_of(root)
    folder = Folder(
        path=root,
        settings=settings,
        archive=Search(root / FOLDER, None, None, warn) if has_archive else None,
        masker=Masker(root),
        records=records,
        costs=status.get("costs") or summary.get("costs") or {},
    )
    if settings is not None and settings.pass_reward is not None:
        folder.pass_reward = settings.pass_reward
    elif (pass_reward := finite(summary.get("pass_reward"))) is not None:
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
    if settings is None and not any(folder.measured["model"]):
        folder.measured["model"] = reader.served_models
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
    """Fills in the tasks of a `Folder` from its results, its steps, or only its archive.

    Attributes:
        served_models: A job's rollouts by the models in their replies, as far as one of each task
            shows. An agent need not name its model in its requests.
    """

    def __init__(self, folder: Folder, fields: Sequence[str]) -> None:
        self._folder = folder
        self._fields = fields
        self._room_chars = MAX_TASK_CHARS
        self.served_models = Counter[str]()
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
        return self._figures(result, self._runs.get(result.id, []))

    def _figures(
        self, result: RolloutResult, runs: Sequence[FoundRun], versions: Sequence[int] = ()
    ) -> RolloutFigures:
        """Join a result with its runs in the archive, of which the last one has produced it."""
        folder = self._folder
        run = runs[-1] if runs else None
        found = folder.load(run, brief=True) if result.failed else None
        replaced: list[RolloutFigures] = []
        for earlier in reversed(runs[:-1]):
            if len(replaced) == result.resampled:
                break
            failure = folder.load(earlier, brief=True)
            if failure and failure.history.end == AGENT_ERROR:
                logged = LoggedRollout(result.id, AGENT_ERROR, turns=failure.turns or 0)
                figures = replace(self._result_of(logged, failure), task_index=result.task_index)
                replaced.insert(0, self._figures(figures, [earlier]))
        for _ in range(result.resampled - len(replaced)):
            figures = self._result_of(LoggedRollout(result.id, "failed"), None)
            figures = replace(figures, task_index=result.task_index, error=UNKNOWN_ERROR)
            replaced.insert(0, RolloutFigures(figures, None))
        place = folder.shortened(_place_in(found.history.traceback)) if found else ""
        return RolloutFigures(result, run, place, versions, replaced)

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
        found = self._folder.load(runs[-1] if runs else None, brief=True)
        return self._figures(self._result_of(logged, found), runs, logged.versions)

    def read_archive(self) -> None:
        """Read the newest run of each rollout, for a job that has not recorded any step."""
        folder = self._folder
        groups = defaultdict[object, list[RolloutFigures]](list)
        for *earlier, run in self._runs.values():
            if (found := folder.load(run, brief=True)) is None:
                continue
            history = found.history
            reward = found.reward if history.error is None else None
            end = end_with(history.result) if history.end == "result" else history.end
            logged = LoggedRollout(history.rollout_id, end, reward, found.turns or 0)
            # A run of an earlier start may be the same sample, which a restore has finished again.
            replaced = (
                folder.load(one, brief=True)
                for one in earlier
                if one.head.incarnation == run.head.incarnation and one.head.run < run.head.run
            )
            logged.resampled = sum(one.history.end == AGENT_ERROR for one in replaced if one)
            rollout = self._figures(self._result_of(logged, found), [*earlier, run])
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
            status="ok" if logged.end in RESULT_ENDS else "failed",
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
                if served := models_of((), found.history):
                    self.served_models[served] += len(rollouts)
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
        texts = [
            f"{name}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
            for name, value in contents.items()
        ]
        text = without_base64(" · ".join(texts))
        if len(text) <= self._room_chars:
            self._room_chars -= len(text)
            text = " ".join(folder.masker.text(text).split())
        else:
            text = " · ".join(map(folder.shortened, texts))
            folder.cut_tasks += 1
        if FOLDER_FIELD in contents:  # A Harbor task is the same in another folder or sandbox.
            contents = contents | {FOLDER_FIELD: "", SANDBOX_FIELD: ""}
        digest = hashlib.sha256(json.dumps(contents, sort_keys=True).encode()).digest()
        return PlayedTask(rollouts, digest, text, values)


def _field(task: Any, name: str) -> Any:
    """Return the value of a field such as `level` or `meta.topic`, or None if the task lacks it."""
    if name in mapping(task):
        return task[name]
    first, dot, rest = name.partition(".")
    return _field(mapping(task).get(first), rest) if dot else None


def _place_in(traceback: str) -> str:
    """Return the innermost frame of the user's own code, or else the innermost one."""
    frames = _FRAME.findall(traceback)
    own = [frame for frame in frames if not _LIBRARY.search(frame[0])]
    if not frames:
        return ""
    file, line, function = (own or frames)[-1]
    return f"{'/'.join(Path(file).parts[-2:]).lstrip('/')}:{line} in {function}"
