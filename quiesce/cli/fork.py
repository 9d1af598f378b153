"""`quiesce fork`: play new rollouts from a turn of an earlier one."""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
from typing import TYPE_CHECKING

from quiesce.cli.command import print_result
from quiesce.cli.run import explained, plain_result, settings_from
from quiesce.cli.run_options import add_fork_arguments
from quiesce.query.locations import OK, USAGE, Failed, path_of

if TYPE_CHECKING:
    from quiesce.run.settings import BatchSettings

add_arguments = add_fork_arguments


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce fork`, and return its exit code."""
    with explained("quiesce fork"):
        from quiesce.run.fork import fork
        from quiesce.run.settings import BatchSettings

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
        settings = settings_from(args, earlier or BatchSettings())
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
            "result": plain_result(child),
            "doubtful": child.doubtful,
        }
        for child in forks
    ]
    lines = [
        f"{child.id}  {child.turns} turns  {json.dumps(plain_result(child)):.100}"
        + ("  (doubtful)" if child.doubtful else "")
        for child in forks
    ]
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
