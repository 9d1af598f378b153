"""`quiesce run --check-tasks`, and how its findings reach the run that follows."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec
from attrs import evolve

from quiesce.cli.command import print_lines
from quiesce.query.locations import INTERRUPTED, USAGE, Failed
from quiesce.run import task_log
from quiesce.run.run import CHECKS_FOLDER, refuse_foreign_folder
from quiesce.run.selection import TaskSelection
from quiesce.run.task_files import TaskFile
from quiesce.sandboxes.backends.port import SandboxError
from quiesce.sandboxes.terminal.harbor_tasks import RefusedTask, read_tasks
from quiesce.sandboxes.terminal.harbor_verifier import Scoring
from quiesce.sandboxes.terminal.task_check import USABLE, TaskCheck, TaskFinding, report_lines
from quiesce.util.logs import logger

log = logger("quiesce.run")

CONCURRENCY = 4


def check_tasks(args: argparse.Namespace, tasks: TaskFile, selection: TaskSelection) -> bool:
    """Check the chosen tasks, print the findings, and return whether all tasks are usable."""
    if not tasks.is_harbor or args.image:
        raise Failed("--check-tasks needs a folder of Harbor tasks, and no --image.", USAGE)
    if args.ray or args.drill or args.foreground or args.rescore:
        raise Failed(
            "--check-tasks does not go with --ray, --drill, --foreground or --rescore.", USAGE
        )
    out = Path(args.out).expanduser()
    refuse_foreign_folder(out)
    if (started := out / task_log.FILE).exists() and started.stat().st_size:
        raise Failed(
            f"The run in {out} has started, so a check cannot change its tasks. Use another --out.",
            USAGE,
        )
    chosen = read_tasks(tasks.path) if selection.is_everything else _chosen(tasks, selection)

    async def run() -> list[TaskFinding]:
        main = asyncio.current_task()
        assert main is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, main.cancel)
        concurrency = args.concurrency or CONCURRENCY
        return await _check_of(args).run(chosen, concurrency, retry_failed=args.retry_failed)

    try:
        findings = asyncio.run(run())
    except (KeyboardInterrupt, asyncio.CancelledError) as stop:
        status = INTERRUPTED if isinstance(stop, KeyboardInterrupt) else 128 + signal.SIGTERM
        raise Failed("Stopped. Run the same command again to continue.", status) from None
    except SandboxError as error:
        raise Failed(str(error)) from None
    are_usable = all(finding.verdict in USABLE for finding in findings)
    advice = [f"The findings are in {out / CHECKS_FOLDER}. A run with this --out follows them."]
    if not are_usable:
        advice += [
            "To play only the usable tasks, give that run --skip-unsupported.",
            "To check the others again although their files are the same, add --retry-failed.",
        ]
    print_lines(chain(report_lines(findings), advice))
    return are_usable


def with_findings(args: argparse.Namespace, tasks: TaskFile) -> TaskFile:
    """Return the tasks as an earlier check with the same --out wants them to be played."""
    if args.out is None or not Path(args.out, CHECKS_FOLDER).expanduser().is_dir():
        return tasks
    check = _check_of(args)
    playable = [task for task in read_tasks(tasks.path) if isinstance(task, dict)]
    findings = {task["name"]: check.stored(task) for task in playable}
    if unchecked := [name for name, finding in findings.items() if finding is None]:
        log.warning(
            "%d of %d tasks, such as %s, have not been checked with their current files and this "
            "--sandbox, --clean-copy and --reward-key.",
            len(unchecked),
            len(findings),
            unchecked[0],
        )
    return evolve(tasks, review=lambda task: check.applied(task, findings.get(task["name"])))


def _check_of(args: argparse.Namespace) -> TaskCheck:
    return TaskCheck(
        args.sandbox or "container",
        Path(args.out, CHECKS_FOLDER).expanduser(),
        args.clean_copy or (),
        Scoring(args.reward_key or ()),
        args.pass_reward,
    )


def _chosen(tasks: TaskFile, selection: TaskSelection) -> list[dict[str, Any] | RefusedTask]:
    with contextlib.closing(selection.choose(evolve(tasks, skip_unsupported=True))) as chosen:
        return [msgspec.json.decode(line) for _, line in chosen.lines()]
