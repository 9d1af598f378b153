"""`quiesce report RUN [RUN]`: write one static page about a run or a job, or compare two."""

from __future__ import annotations

import argparse
from functools import partial

from quiesce.cli.command import (
    at_least,
    finite_number,
    print_problem,
    print_result,
    write_private,
)
from quiesce.query.locations import OK, path_of

CONVERSATIONS = 1000


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("run", help="the folder of `quiesce run` or of a Job, which may still be running")
    add("other", nargs="?", help="a second folder, to compare with the first task by task")
    add(
        "--by",
        action="append",
        default=[],
        metavar="FIELD",
        help="show rewards by this field of the task, such as level or meta.topic; repeatable",
    )
    add(
        "--failed-reward",
        type=finite_number,
        metavar="R",
        help="what a failed rollout counts as (default: as in the run or job)",
    )
    add("--out", default="report.html", metavar="FILE", help="the page (default: report.html)")
    add(
        "--conversations",
        type=at_least(0),
        default=CONVERSATIONS,
        metavar="N",
        help=f"put at most N conversations of each folder into the page (default: {CONVERSATIONS})",
    )


def execute(args: argparse.Namespace) -> int:
    # Imported here because they load every participant, which other commands do not need.
    from quiesce.cli.report.figures import ReportFigures
    from quiesce.cli.report.folders import read_folder
    from quiesce.cli.report.page import page

    file = path_of(args.out)
    fields = list(dict.fromkeys(args.by))
    warn = partial(print_problem, "report")
    paths = [args.run] if args.other is None else [args.run, args.other]
    report = ReportFigures(
        [read_folder(path, fields, warn) for path in paths], fields, args.failed_reward
    )
    write_private(file, page(report, args.conversations))
    print_result(args, report.facts(), [*report.lines(), f"wrote {file}"])
    return OK
