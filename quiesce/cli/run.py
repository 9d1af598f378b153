"""`quiesce run`: play every task of a file."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from attrs import evolve, fields_dict

from quiesce.cli.command import print_lines, print_problem
from quiesce.cli.run_options import add_run_arguments
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.jobs.cluster.settings import cluster_of
from quiesce.jobs.errors import Preempted
from quiesce.jobs.lifecycle.archiving import Archive
from quiesce.jobs.shared_settings import SHARED
from quiesce.query.locations import INTERRUPTED, OK, USAGE, Failed
from quiesce.run import task_files
from quiesce.run.selection import TaskSelection
from quiesce.run.task_files import TaskFile, TaskFileError
from quiesce.util.errors import QuiesceError
from quiesce.util.importing import missing_extra
from quiesce.util.logs import logger
from quiesce.util.secrets import redacted_url

if TYPE_CHECKING:
    from quiesce.run.run import BatchRun
    from quiesce.run.settings import BatchSettings

SOME_FAILED = 3  # exit status
REPEATS_EFFECTS = 4  # exit status of a drill
SANDBOX_CONCURRENCY = 4
DRILL_TASKS = 4
# A URL, even a mistyped one. Names such as `gpt-4.1`, `llama3:8b` and `openai/gpt-4o` do not match.
_ADDRESS = re.compile(
    r"(?i).*(:/|//|@.*:|:[0-9]{2,5}(/|$)|/v[0-9]+/?$)|localhost|[0-9.]{7}|([\w-]+\.)+[a-z]{2,}(/|$)"
)

add_arguments = add_run_arguments


def settings_from(args: argparse.Namespace, earlier: BatchSettings) -> BatchSettings:
    """Return the settings `earlier`, overridden by the options given on the command line."""
    options = {**vars(args), "command": getattr(args, "command_line", None)}
    changes: dict[str, Any] = {}
    for name in fields_dict(type(earlier)):
        if value := options.get(name):
            kind = type(getattr(earlier, name))
            changes[name] = kind(value) if isinstance(value, list) else value
    settings = evolve(earlier, **changes)
    return evolve(settings, models=_model_urls(settings.models))


def _model_urls(given: tuple[str, ...]) -> tuple[str, ...]:
    """Return the values of --model, or else the user's OPENAI_BASE_URL."""
    from quiesce.jobs.workers.users_keys import users_value
    from quiesce.jobs.workers.variables import BASE_URL

    for text in given:
        if not _ADDRESS.match(text):
            raise Failed(
                f"--model takes the base URL of a server, and {redacted_url(text)!r:.80} looks "
                "like the name of a model. Write --model URL --model-name NAME, with a URL such as "
                "https://api.openai.com/v1, and the name as that server knows it.",
                USAGE,
            )
    if urls := given or tuple(filter(None, [users_value(BASE_URL)])):
        return urls
    raise Failed(f"Give the base URL of the model server with --model, or in {BASE_URL}.", USAGE)


def _with_sandbox(settings: BatchSettings, tasks: TaskFile, out: str | None) -> BatchSettings:
    """Choose the sandbox for these tasks, and say what it must not see."""
    if tasks.is_harbor:
        if settings.image:
            raise Failed("Harbor tasks have their own images. Leave out --image.", USAGE)
        settings = evolve(settings, sandbox=settings.sandbox or "container")
    elif settings.sandbox and not settings.image:
        raise Failed("--sandbox needs --image, or a folder of Harbor tasks.", USAGE)
    if not settings.has_sandbox:
        return settings
    paths = [*tasks.files(), *([Path(out).expanduser()] if out else [])]
    return evolve(settings, private_paths=tuple(map(os.path.abspath, paths)))


def _concurrency(args: argparse.Namespace, settings: BatchSettings) -> int:
    default = SANDBOX_CONCURRENCY if settings.has_sandbox else SHARED["--concurrency"].run_default
    return cast("int", args.concurrency or default)


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce run`, repeating it if the task file changes, and return its exit code."""
    with explained("quiesce run"):
        from quiesce.cli.check_tasks import check_tasks, with_findings
        from quiesce.run.run import BatchRun
        from quiesce.run.settings import BatchSettings

        if args.out is None and not (args.drill or args.foreground):
            raise Failed("Give the folder for the results with --out.", USAGE)
        tasks = task_files.from_arguments(Path(args.tasks).expanduser(), args, args.more_tasks)
        tasks = evolve(tasks, cells_as_text=args.command_line is not None)
        selection = TaskSelection(tuple(args.only or ()), args.shuffle, args.limit)
        if args.check_tasks:
            return OK if check_tasks(args, tasks, selection) else SOME_FAILED
        if tasks.is_harbor:
            tasks = with_findings(args, tasks)
        settings = _with_sandbox(settings_from(args, BatchSettings()), tasks, args.out)
        if args.foreground:
            return _foreground(args, tasks, selection, settings)
        if args.drill:
            return _drill(args, tasks, selection, settings)
        if args.rescore or args.rerun_tools:
            return _rescore(args, tasks, selection, settings)
        archive = Archive(
            max_size=args.archive_size, max_age=args.archive_age, bucket=args.archive_url
        )
        retry_failed, seen = args.retry_failed, None
        # Tasks that were appended while it ran are picked up by another pass.
        while seen != (seen := _stamp(tasks)):
            run = BatchRun(
                tasks, args.out, settings, workers=args.workers, pass_reward=args.pass_reward,
                concurrency=_concurrency(args, settings), bucket=args.bucket,
                retry_failed=retry_failed, cluster=cluster_of(args.ray), keep_going=args.keep_going,
                archive=archive, selection=selection, show=print_lines,
                config=dict(args.config or ()),
            )  # fmt: skip
            try:
                if stopped := _play(run):
                    return stopped
            except (TaskFileError, ExceptionGroup) as error:
                # The reader may have met a line that was still being written.
                if not isinstance(_first_in(error), TaskFileError) or _stamp(tasks) == seen:
                    raise
            retry_failed = retry_failed and not run.has_opened_results
    print_lines([*run.lines(), f"results      {Path(args.out) / 'results.jsonl'}"])
    return SOME_FAILED if run.summary.failed else OK


def _foreground(
    args: argparse.Namespace, tasks: TaskFile, selection: TaskSelection, settings: BatchSettings
) -> int:
    """Run `quiesce run --foreground`, and return its exit code."""
    from quiesce.run.foreground import play_in_foreground

    if args.ray or args.drill or args.rescore:
        raise Failed("--foreground plays one task. Leave out --ray, --drill and --rescore.", USAGE)
    [(index, task)] = selection.first(1).read(tasks).items()
    rollout = asyncio.run(play_in_foreground(f"p{index}_g0", task, settings))
    lines = [f"task         {index} (nothing was saved)", f"turns        {rollout.turns:,}"]
    if rollout.error is None:
        lines.append(f"result       {json.dumps(plain_result(rollout), ensure_ascii=False)}")
    else:
        lines.append(f"error        {rollout.error:.300}")
    print_lines(lines)
    return OK if rollout.error is None else SOME_FAILED


def _drill(
    args: argparse.Namespace, tasks: TaskFile, selection: TaskSelection, settings: BatchSettings
) -> int:
    """Run `quiesce run --drill`, and return its exit code."""
    from quiesce.checks.drill.check import run_drill
    from quiesce.checks.drill.report import DrillReport

    if args.ray:
        raise Failed("A drill runs on this machine. Leave out --ray.", USAGE)
    count = min(DRILL_TASKS, args.concurrency or DRILL_TASKS)
    chosen = selection.first(count).read(tasks)
    specs = settings.specs(args.workers)

    async def play() -> DrillReport:
        main = asyncio.current_task()
        assert main is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, main.cancel)
        return await run_drill(specs, chosen, settings.trained_models)

    try:
        report = asyncio.run(play())
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM
    print_lines(report.lines())
    if report.has_failed:
        return SOME_FAILED
    return REPEATS_EFFECTS if report.repeats_effects else OK


def _rescore(
    args: argparse.Namespace, tasks: TaskFile, selection: TaskSelection, settings: BatchSettings
) -> int:
    """Run `quiesce run --rescore`, and return its exit code."""
    from quiesce.run.rescore import Rescoring

    if not args.rescore:
        raise Failed("--rerun-tools applies only to --rescore.", USAGE)
    if args.ray or args.retry_failed:
        raise Failed(
            "--rescore runs on this machine, and starts no rollout. Leave out --ray and "
            "--retry-failed.",
            USAGE,
        )
    if stopped := _sync_bucket(args, tasks, settings, has_new_results=False):
        return stopped
    rescoring = Rescoring(
        tasks,
        args.out,
        settings,
        concurrency=_concurrency(args, settings),
        workers=args.workers,
        pass_reward=args.pass_reward,
        reruns_tools=args.rerun_tools,
        archive_url=args.archive_url,
    )
    if not selection.is_everything:
        with contextlib.closing(selection.choose(tasks)) as chosen:
            rescoring.summary.chosen = chosen
    try:
        asyncio.run(rescoring.run())
    except KeyboardInterrupt:
        print_problem("run", "Stopped. The results are as they were.")
        return INTERRUPTED
    print_lines(rescoring.lines())
    if stopped := _sync_bucket(args, tasks, settings, has_new_results=True):
        return stopped
    return SOME_FAILED if rescoring.summary.failed or rescoring.left else OK


def _sync_bucket(
    args: argparse.Namespace, tasks: TaskFile, settings: BatchSettings, *, has_new_results: bool
) -> int | None:
    """Exchange results with the run's bucket. Return an exit status if Ctrl-C stopped that."""
    from quiesce.run.run import BatchRun, refuse_folder_of_bucket

    folder = Path(args.out).expanduser()
    if not args.bucket:
        refuse_folder_of_bucket(folder)
    elif earlier := settings.read(folder):  # Otherwise the rescoring refuses the folder.
        run = BatchRun(
            tasks,
            args.out,
            evolve(settings, samples=earlier.samples, forkable=earlier.forkable),
            concurrency=_concurrency(args, settings),
            selection=TaskSelection((), None, None),
            workers=args.workers,
            archive=Archive(bucket=args.archive_url),
            bucket=args.bucket,
            config=dict(args.config or ()),
        )
        try:
            asyncio.run(run.sync(has_new_results=has_new_results))
        except KeyboardInterrupt:
            print_problem("run", "Stopped before the bucket was saved. Run the same command again.")
            return INTERRUPTED
    return None


def _play(run: BatchRun) -> int | None:
    """Run the batch of tasks. Return an exit status if a signal stopped it, and otherwise None."""
    try:
        asyncio.run(run.play())
    except (KeyboardInterrupt, Preempted) as stop:
        print_problem("run", "Stopped. Run the same command again to continue.")
        return int(stop.code or 0) if isinstance(stop, Preempted) else INTERRUPTED
    return None


def plain_result(rollout: Any) -> Any:
    return json.loads(rollout.packed_row["result"])


def _stamp(tasks: TaskFile) -> list[tuple[int, int]]:
    """Return the size and modification time of each file, to detect changes."""
    try:
        return [(status.st_size, status.st_mtime_ns) for status in map(os.stat, tasks.files())]
    except (OSError, TaskFileError):
        return []  # the task reader reports the error


@contextlib.contextmanager
def explained(command: str) -> Iterator[None]:
    """Print warnings and the run's own log messages, and convert errors to `Failed`."""
    notes, handler = logger("quiesce.run"), logging.StreamHandler()
    notes.setLevel(logging.INFO)
    handler.addFilter(lambda record: record.levelno > logging.INFO or record.name == notes.name)
    logging.root.addHandler(handler)
    raised = logger("quiesce.gym.agent.raised")  # Workers inherit its level.
    raised.setLevel(logging.CRITICAL)
    try:
        try:
            yield
        except BaseExceptionGroup as group:
            raise _first_in(group) from None
    except ModuleNotFoundError as error:
        is_explained = "pip install" in str(error)
        raise Failed(
            str(error if is_explained else missing_extra(command, "server", error)), USAGE
        ) from None
    except SnapshotRejected:
        raise
    except ValueError as error:
        raise Failed(str(error), USAGE) from None
    except QuiesceError as error:
        from quiesce.run.agent_errors import without_secrets

        raise Failed(without_secrets(str(error))) from None
    finally:
        raised.setLevel(logging.NOTSET)
        logging.root.removeHandler(handler)


def _first_in(error: BaseException) -> BaseException:
    """Return the first exception inside nested exception groups, or the error itself."""
    return _first_in(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
