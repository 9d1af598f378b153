"""`quiesce run` and `quiesce fork`: the commands that play rollouts."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import logging
import os
import shlex
import signal
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from attrs import evolve, fields_dict

from quiesce._query.locations import INTERRUPTED, OK, USAGE, Failed, path_of
from quiesce.batch import task_files
from quiesce.batch.task_files import TaskFile, TaskFileError
from quiesce.cli.command import (
    Command,
    age_s,
    at_least,
    duration_s,
    print_lines,
    print_problem,
    print_result,
    size_bytes,
)
from quiesce.fsm.ports.importing import missing_extra
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import QuiesceError, SnapshotRejected
from quiesce.jobs.archiving import Archive
from quiesce.jobs.cluster.settings import cluster_of
from quiesce.jobs.errors import Preempted

if TYPE_CHECKING:
    from quiesce.batch.run import BatchRun
    from quiesce.batch.settings import BatchSettings

SOME_FAILED = 3  # exit status
REPEATS_EFFECTS = 4  # exit status of a drill
DRILL_TASKS = 4
DRILL_CALL = 4  # the model call at which a drill kills a rollout


def _parse_name_value(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not (name and equals):
        raise argparse.ArgumentTypeError("write it as NAME=VALUE")
    return name, value


def _parse_name_number(text: str) -> tuple[str, float]:
    name, _, value = text.partition("=")
    try:
        return name, float(value)
    except ValueError:
        raise argparse.ArgumentTypeError("write it as NAME=NUMBER, such as top_p=0.95") from None


def _add_agent_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--agent", metavar="MODULE:FUNCTION", help="a function of a task, async or blocking")
    add(
        "--model", dest="models", action="append", metavar="URL",
        help="the base URL of the model server; repeat it for several",
    )  # fmt: skip
    add(
        "--trained-model",
        dest="trained_models",
        action="append",
        metavar="NAME",
        help="the policy's name, if its server also has a judge or a user; repeat it for several",
    )
    add(
        "--sampling",
        action="append",
        type=_parse_name_number,
        metavar="NAME=NUMBER",
        help="replace a parameter in the policy's calls, such as temperature=0; repeat it for more",
    )
    add("--api-key-env", metavar="NAME", help="the variable with its key (default: OPENAI_API_KEY)")
    add(
        "--replay-effects",
        action="store_true",
        help="after a crash, repeat the ids and times of an agent that runs commands or adds files",
    )
    add(
        "--no-call-retries",
        action="store_true",
        help="give the agent the errors of models, judges and tools, instead of waiting",
    )
    add(
        "--keep-openai-key",
        action="store_true",
        help="do not put that key into OPENAI_API_KEY for the processes that the agent starts",
    )
    add(
        "--tool", dest="tools", action="append", type=_parse_name_value, metavar="NAME=APP",
        help="a name or URL that the agent calls, and MODULE:APP or a running server's URL",
    )  # fmt: skip
    add(
        "--tool-mode", dest="tool_modes", action="append", type=_parse_name_value,
        metavar="NAME=MODE",
        help="how a tool is saved: replay (the default for an app), stateless or restart_only",
    )  # fmt: skip
    add(
        "--env",
        action="append",
        type=_parse_name_value,
        metavar="NAME=VALUE",
        help="a variable for a --command",
    )
    add(
        "--forkable", action="append", metavar="NAME",
        help="this tool finds its sessions by the header x-quiesce-rollout alone; "
        "'sandbox' retains the states of the agent's sandbox",
    )  # fmt: skip


def _add_sandbox_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--image", help="the folder that its workspace starts as, or a container image as NAME:TAG")
    add(
        "--sandbox", choices=("container", "gvisor"),
        help="what runs a container image; gvisor restores processes too (default: container)",
    )  # fmt: skip
    add(
        "--reexecute", action="store_true",
        help="restore processes by running an --agent's commands again and comparing their output",
    )  # fmt: skip
    add(
        "--clean-copy", action="append", metavar="FOLDER",
        help="check or verify in a new sandbox that has only this folder of the agent's",
    )  # fmt: skip


def _add_run_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("tasks", help="a JSONL, JSON, CSV, TSV or Parquet file, or a folder of Harbor tasks")
    add("--out", metavar="FOLDER", help="where results and snapshots go; required without --drill")
    add(
        "--drill",
        action="store_true",
        help="only kill and restore a few tasks, and report what a crash does to them",
    )
    _add_agent_arguments(parser)
    add("--command", dest="command_line", metavar="LINE", help="a program as the agent")
    _add_sandbox_arguments(parser)
    add("--check", metavar="LINE", help="a shell command whose success is its reward")
    add(
        "--check-timeout", dest="check_timeout_s", type=duration_s, metavar="TIME",
        help="a check that takes longer has failed (default: 10min)",
    )  # fmt: skip
    add("--read-only", action="append", metavar="PATH", help="a further path that it sees")
    add("--max-turns", type=at_least(1), metavar="N", help="end it after so many model calls")
    add(
        "--samples", "-n", type=at_least(1), metavar="N", help="rollouts for each task (default: 1)"
    )
    add(
        "--concurrency", type=at_least(1), metavar="N",
        help="rollouts at once (default: 32, or 4 with a sandbox)",
    )  # fmt: skip
    add(
        "--timeout", dest="timeout_s", type=duration_s, metavar="TIME",
        help="a function that takes longer has failed; a program is ended and checked",
    )  # fmt: skip
    add("--workers", type=at_least(1), default=1, metavar="N", help="processes that run agents")
    add("--ray", metavar="ADDRESS", help="run them on a Ray cluster: auto, or the head's HOST:PORT")
    add(
        "--pass-reward", type=float, default=1.0, metavar="R",
        help="the least reward that passes, for pass@k (default: 1)",
    )  # fmt: skip
    add("--retry-failed", action="store_true", help="play the tasks with a failed rollout again")
    add("--keep-going", action="store_true", help="do not stop when every task fails alike")
    add("--token-ids", action="store_true", help="ask the model for token ids and logprobs too")
    add("--archive-size", type=size_bytes, metavar="SIZE", help="limit the kept histories: 20GB")
    add("--archive-age", type=age_s, metavar="AGE", help="delete histories older than this: 7d")
    add("--archive-url", metavar="URL", help="move the histories to a bucket")
    task_files.add_arguments(parser)


def _settings(args: argparse.Namespace, earlier: BatchSettings) -> BatchSettings:
    """Return the settings `earlier`, overridden by the options given on the command line."""
    options = {**vars(args), "command": getattr(args, "command_line", None)}
    changes: dict[str, Any] = {}
    for name in fields_dict(type(earlier)):
        if value := options.get(name):
            kind = type(getattr(earlier, name))
            changes[name] = kind(value) if isinstance(value, list) else value
    settings = evolve(earlier, **changes)
    if not settings.models:
        raise Failed("Give the base URL of the model server with --model.", USAGE)
    return settings


def _run(args: argparse.Namespace) -> int:
    """Run `quiesce run`, repeating it if the task file changes, and return its exit code."""
    with _explained("quiesce run"):
        from quiesce.batch.run import BatchRun
        from quiesce.batch.settings import BatchSettings

        if args.out is None and not args.drill:
            raise Failed("Give the folder for the results with --out.", USAGE)
        settings = _settings(args, BatchSettings())
        tasks = task_files.from_arguments(Path(args.tasks).expanduser(), args)
        if tasks.path.is_dir():
            if settings.image:
                raise Failed("Harbor tasks have their own images. Leave out --image.", USAGE)
            settings = evolve(settings, sandbox=settings.sandbox or "container")
        elif settings.sandbox and not settings.image:
            raise Failed("--sandbox needs --image, or a folder of Harbor tasks.", USAGE)
        if args.drill:
            return _drill(args, tasks, settings)
        archive = Archive(
            max_size=args.archive_size, max_age=args.archive_age, bucket=args.archive_url
        )
        retry_failed, seen = args.retry_failed, None
        # Tasks that were appended while it ran are picked up by another pass.
        while seen != (seen := _stamp(tasks.path)):
            run = BatchRun(
                tasks, args.out, settings, workers=args.workers, pass_reward=args.pass_reward,
                concurrency=args.concurrency or (4 if settings.has_sandbox else 32),
                retry_failed=retry_failed, cluster=cluster_of(args.ray), keep_going=args.keep_going,
                archive=archive,
            )  # fmt: skip
            try:
                if stopped := _play(run):
                    return stopped
            except (TaskFileError, ExceptionGroup) as error:
                # The reader may have met a line that was still being written.
                if not isinstance(_first_in(error), TaskFileError) or _stamp(tasks.path) == seen:
                    raise
            retry_failed = retry_failed and not run.has_opened_results
    print_lines([*run.summary.lines(run.costs), f"results      {Path(args.out) / 'results.jsonl'}"])
    return SOME_FAILED if run.summary.failed else OK


def _drill(args: argparse.Namespace, tasks: TaskFile, settings: BatchSettings) -> int:
    """Run `quiesce run --drill`, and return its exit code."""
    from quiesce.jobs.drill.playing import drilling
    from quiesce.jobs.drill.report import Crash, report_lines
    from quiesce.jobs.model_check import describe_mismatch
    from quiesce.participants.gym.protocol.wire import REPEATED_EFFECTS

    if args.ray:
        raise Failed("A drill runs on this machine. Leave out --ray.", USAGE)
    count = min(DRILL_TASKS, args.concurrency or DRILL_TASKS)
    chosen = [task.fields for task in islice(tasks, count)]
    if not chosen:
        raise Failed(f"{args.tasks} has no tasks.", USAGE)

    async def play() -> list[Crash]:
        main = asyncio.current_task()
        assert main is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, main.cancel)
        async with drilling(settings.specs(args.workers), chosen) as drill:
            return await drill.crash_at(DRILL_CALL)

    try:
        crashes = asyncio.run(play())
    except asyncio.CancelledError:
        return 128 + signal.SIGTERM
    others = {model for crash in crashes for model in crash.reply.other_models}
    if others and not any(crash.reply.turns for crash in crashes):
        raise Failed(describe_mismatch(settings.trained_models, others))
    print_lines(report_lines(crashes))
    if any(crash.loses_work or crash.reply.error is not None for crash in crashes):
        return SOME_FAILED
    repeats = any(REPEATED_EFFECTS in crash.reply.resumptions for crash in crashes)
    return REPEATS_EFFECTS if repeats else OK


def _play(run: BatchRun) -> int | None:
    """Run the batch of tasks. Return an exit status if a signal stopped it, and otherwise None."""
    try:
        asyncio.run(run.play())
    except (KeyboardInterrupt, Preempted) as stop:
        print_problem("run", "Stopped. Run the same command again to continue.")
        return int(stop.code or 0) if isinstance(stop, Preempted) else INTERRUPTED
    return None


def _stamp(path: Path) -> tuple[int, ...]:
    """Return the file's size and modification time, to detect changes."""
    try:
        status = os.stat(path)
    except OSError:
        return ()  # the task reader reports the error
    return status.st_size, status.st_mtime_ns


def _add_fork_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("run", help="the folder of a run or a job")
    add("id", help="the rollout to fork, such as p12_g0")
    add("--turn", type=at_least(0), metavar="N", help="turns that the forks share (default: all)")
    add("-n", dest="forks", type=at_least(1, 10_000), metavar="K", help="how many (default: 1)")
    add(
        "--say", action="append", metavar="TEXT",
        help="the model's next reply in one fork; repeat it for more forks",
    )  # fmt: skip
    add("--archive-url", metavar="URL", help="the bucket to which the histories were moved")
    _add_agent_arguments(parser)


def _fork(args: argparse.Namespace) -> int:
    """Run `quiesce fork`, and return its exit code."""
    with _explained("quiesce fork"):
        from quiesce.batch.fork import fork
        from quiesce.batch.settings import BatchSettings

        folder, replies = path_of(args.run), args.say or []
        if not folder.is_dir():
            raise Failed(f"There is no folder {args.run}. Give the --out of a run.", USAGE)
        if args.forks and args.forks < len(replies):
            raise Failed(f"Each --say is one fork, so -n must be at least {len(replies)}.", USAGE)
        earlier = BatchSettings.read(folder)
        if earlier is not None and earlier.command is not None:
            _check_command_forks(earlier, dict(args.env or ()))
        if earlier is None and not (args.agent and args.models):
            raise Failed(
                f"{args.run} was not written by `quiesce run`, so it has no saved settings. "
                "Add --agent and --model.",
                USAGE,
            )
        actions = [*replies, *[None] * ((args.forks or len(replies) or 1) - len(replies))]
        settings = _settings(args, earlier or BatchSettings())
        forks = asyncio.run(
            fork(
                folder,
                args.id,
                settings,
                turn=args.turn,
                actions=actions,
                archive_url=args.archive_url,
            )
        )
    facts = [
        {
            "id": child.id,
            "turns": child.turns,
            "reward": child.row.get("reward"),
            "result": child.result,
        }
        for child in forks
    ]
    lines = [f"{child.id}  {child.turns} turns  {json.dumps(child.result):.100}" for child in forks]
    reading = shlex.join(["quiesce", "rollout", args.run, forks[0].id])
    print_result(args, facts, [*lines, f"Read one with: {reading}"])
    return OK


def _check_command_forks(earlier: BatchSettings, env: dict[str, str]) -> None:
    """Raise `Failed` unless the programs of a run can be started again from its save points."""
    if not earlier.forkable:
        raise Failed(
            "The rollouts of this --command run cannot be forked, because it was started without "
            "`--forkable sandbox`.",
            USAGE,
        )
    if missing := ", ".join(sorted(earlier.env.keys() - env.keys())):
        raise Failed(f"A run does not store the values of --env. Pass {missing} again.", USAGE)


@contextlib.contextmanager
def _explained(command: str) -> Iterator[None]:
    """Print warnings and the run's own log messages, and convert errors to `Failed`."""
    notes, handler = logger("quiesce.run"), logging.StreamHandler()
    notes.setLevel(logging.INFO)
    handler.addFilter(lambda record: record.levelno > logging.INFO or record.name == notes.name)
    logging.root.addHandler(handler)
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
        raise Failed(str(error)) from None
    finally:
        logging.root.removeHandler(handler)


def _first_in(error: BaseException) -> BaseException:
    """Return the first exception inside nested exception groups, or the error itself."""
    return _first_in(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


RUN = Command(
    "run", "play every task of a file; the same command continues after a crash",
    _add_run_arguments, _run, json=False,
)  # fmt: skip
FORK = Command(
    "fork", "play new rollouts from a turn of an earlier one", _add_fork_arguments, _fork
)
