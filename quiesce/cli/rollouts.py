"""`quiesce rollouts ROOT`: list, filter and sort rollouts with their outcomes."""

from __future__ import annotations

import argparse
import json
import math
import re
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, get_args

from quiesce.cli.command import at_least, print_json, print_lines
from quiesce.cli.finding import StoredHistory, add_source, search
from quiesce.monitoring.restarts import restart_lines
from quiesce.participants.gym.protocol.ends import OUTAGES
from quiesce.participants.histories.found import Head, State, describe_versions, names_of
from quiesce.query.locations import OK, USAGE, Failed
from quiesce.query.search import FoundRun
from quiesce.util import parsing
from quiesce.util.logs import counted, plain

if TYPE_CHECKING:
    from quiesce.cli.context import JobRecords

STATES = get_args(State)
ENDS = ("result", "agent_error", *OUTAGES, "unfinished")
NUMBERS = ("reward", "turns", "tokens")
Facts = Mapping[str, Any]  # a result of `summarize`
OF_JOBS = ("step", "weights")
OF_RESTARTS = ("kept", "repeated")
COLUMNS = ("id", *OF_JOBS, "turns", *OF_RESTARTS, "tokens", "reward", "state", "end", "parent")
RIGHT = ("step", "turns", *OF_RESTARTS, "tokens", "reward")
MEASURED_ROWS = 200  # this many rows at the start decide the column widths
# UNKNOWN_COLUMNS is the screen width to assume when the output is not a terminal.
WIDEST, NARROWEST_TASK, UNKNOWN_COLUMNS = 60, 24, 160
MOST_NAMED = 5
NONE = "-"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce rollouts` to its parser."""
    add_source(parser)
    # Otherwise argparse mistakes a range such as -1..0 for an option.
    parser._negative_number_matcher = re.compile(r"-\.?[0-9]")
    add = parser.add_argument
    add("--all", action="store_true", help="list every run of a rollout, not only the newest")
    add("--id", metavar="GLOB", help="only ids that match, such as 'p7_*'")
    for name, choices in (("state", STATES), ("end", ENDS)):
        description = f"only these, separated by commas: {', '.join(choices)}"
        add(f"--{name}", type=_some_of(choices), action="extend", help=description)
    for name, example in zip(NUMBERS, ("0.5.., 1 or -1..0", "10..20", "..4000"), strict=True):
        add(
            f"--{name}", type=_range, metavar="MIN..MAX", help=f"only this range, such as {example}"
        )
    add(
        "--grep",
        metavar="TEXT",
        help="only rollouts whose task or conversation contains this text, ignoring case",
    )
    add("--sort", choices=("id", *NUMBERS), default="id", help="lowest first (default: id)")
    add("--desc", action="store_true", help="sort highest first")
    add("--limit", type=at_least(1), metavar="N", help="list at most N rollouts")
    add(
        "--jsonl",
        action="store_true",
        help="print each rollout as a line of JSON, with its conversation",
    )


def _some_of(choices: tuple[str, ...]) -> Callable[[str], list[str]]:
    """Return an argparse type that parses a comma-separated list of these choices."""

    def words(text: str) -> list[str]:
        """Split a comma-separated list, and reject any word that is not one of the choices."""
        chosen = [word.strip() for word in text.split(",")]
        for word in chosen:
            if word not in choices:
                raise argparse.ArgumentTypeError(f"{word!r} must be one of {', '.join(choices)}")
        return chosen

    return words


def _range(text: str) -> tuple[float, float]:
    """Parse an inclusive range MIN..MAX, in which one end may be omitted, or a single number."""
    low, high = text.split("..", 1) if ".." in text else (text, text)
    least = parsing.number(low) if low else -math.inf
    most = parsing.number(high) if high else math.inf
    if least is None or most is None or not (low or high) or "..." in text:
        raise argparse.ArgumentTypeError(f"{text!r} is not a range such as 1..5, 1.., ..5 or 1")
    if least > most:
        raise argparse.ArgumentTypeError(f"{text!r} is an empty range: put the lower end first")
    return least, most


def execute(args: argparse.Namespace) -> int:
    """Run `quiesce rollouts`, and return its exit code."""
    if args.json and args.jsonl:
        raise Failed("choose --json or --jsonl", USAGE)
    # Imported here because they load all model server formats, which would slow other subcommands.

    from quiesce.cli.context import JobRecords
    from quiesce.cli.masking import Masker
    from quiesce.query.search import Selection, summarize

    ranges = {name: getattr(args, name) for name in NUMBERS if getattr(args, name)}
    selection = Selection(
        glob=args.id, states=args.state or (), ends=args.end or (), ranges=ranges,
        text=args.grep, sort=args.sort, descending=args.desc, limit=args.limit,
    )  # fmt: skip
    source = search(args)
    runs = source.runs(every=args.all)
    chosen = selection.of(runs, source)
    masker = Masker(args.root)
    records = JobRecords(args.root)

    def facts(found: StoredHistory) -> Any:
        return masker.value(summarize(found) | records.context_of(found).facts())

    if args.jsonl:
        for found in chosen:
            readable = masker.conversation(found.history)
            print_json(facts(found) | {"conversation": readable}, indent=None)
    elif args.json:
        print_json([facts(found) for found in chosen])
    else:
        table = Table(runs, records, every=args.all)
        print_lines(table.lines(map(facts, chosen)))
        print_lines(
            table.summary(source.snapshot, len(source.files), stopped=source.trainer_stopped)
        )
    return OK


# -- the table, which is streamed, so later rows cannot change column widths ---------------------


class Table:
    """A table of rollouts, with a summary of the rows that were printed.

    Args:
        runs: All runs that could be listed, before filtering.
        every: Whether all runs are listed, so that a rollout may appear several times.
    """

    def __init__(self, runs: Sequence[FoundRun], records: JobRecords, *, every: bool) -> None:
        self._total = len(runs)
        self._every = every
        self._restarts = records.restarts
        hidden = (*(() if records.has_steps else OF_JOBS), *(() if self._restarts else OF_RESTARTS))
        self._columns = [*(name for name in COLUMNS if name not in hidden), "task"]
        self._alike = Counter((run.head.rollout_id, run.head.run) for run in runs if every)
        self._training = _Totals()
        self._evaluations = _Totals()
        self._reasons = defaultdict[tuple[str, str], list[str]](list)

    def lines(self, rollouts: Iterable[Facts]) -> Iterator[str]:
        """Yield a table of the rollouts, and then another of those that are evaluations."""
        evaluations = []

        def others() -> Iterator[list[str]]:
            for facts in rollouts:
                if facts["evaluation"]:
                    evaluations.append(self._row(facts, self._evaluations))
                else:
                    yield self._row(facts, self._training)

        yield from self._aligned(others())
        if evaluations:
            yield from ("", "Evaluations, each after its STEP:")
            yield from self._aligned(iter(evaluations))

    def _aligned(self, rows: Iterator[list[str]]) -> Iterator[str]:
        """Yield the header and a line per row. The first rows set the column widths."""
        if not (first := list(islice(rows, MEASURED_ROWS))):
            return
        first.insert(0, [name.upper() for name in self._columns])
        widths = [min(max(map(len, cells)), WIDEST) for cells in zip(*first, strict=True)]
        screen = shutil.get_terminal_size((UNKNOWN_COLUMNS, 0)).columns
        for *cells, task in chain(first, rows):
            line = "".join(
                f"{cell.rjust(width) if name in RIGHT else cell.ljust(width)}  "
                for name, cell, width in zip(self._columns, cells, widths, strict=False)
            )
            room = max(screen - len(line), NARROWEST_TASK)
            yield line + (task if len(task) <= room else f"{task[: room - 3]}...")

    def _row(self, facts: Facts, totals: _Totals) -> list[str]:
        """Return one rollout's cells, and count it for the summary."""
        name = self._name(facts)
        reward = facts["reward"]
        restarts = facts["restarts"]
        totals.add(facts["state"], reward)
        if facts["reason"] is not None:
            self._reasons[facts["state"], facts["reason"]].append(name)
        for reason in {restart["reason"] for restart in restarts} - {""}:
            self._reasons["after a restart", reason].append(name)
        cells = {
            **facts,
            "id": name,
            "weights": describe_versions(facts["versions"]) or None,
            "kept": restarts[-1]["turns_kept"] if restarts else None,
            "repeated": sum(it["calls_repeated"] for it in restarts) if restarts else None,
            "reward": None if reward is None else f"{reward:.4g}",
            "end": None if facts["end"] == "unfinished" else facts["end"],
            "task": _task(facts["task"]),
        }
        return [NONE if cells[key] is None else plain(str(cells[key])) for key in self._columns]

    def _name(self, facts: Facts) -> str:
        """Return the shortest name by which `quiesce rollout` finds exactly this run."""
        head = Head(facts["id"], facts["incarnation"], facts["run"])
        rollout, with_run, with_both = names_of(head)
        if not self._every:
            return rollout
        return with_run if self._alike[head.rollout_id, head.run] == 1 else with_both

    def summary(self, snapshot: str | None, files: int, *, stopped: bool = False) -> Iterator[str]:
        """Yield a summary of the rows that were printed.

        Args:
            files: How many files of archived rollouts were read.
            stopped: Whether the trainer is known to have stopped.
        """
        states = self._training.states + self._evaluations.states
        if stopped and states["running"]:
            yield "the trainer has stopped: 'running' means unfinished when the snapshot was taken"
        yield from restart_lines(self._restarts)
        for (state, reason), names in self._reasons.items():
            more = f" and {len(names) - MOST_NAMED:,} more" if len(names) > MOST_NAMED else ""
            yield f"{', '.join(names[:MOST_NAMED])}{more} ({state}): {reason}"
        line = counted(self._total, "run" if self._every else "rollout")
        line = line if states.total() == self._total else f"{states.total():,} of {line}"
        places = [snapshot, counted(files, "kept file") if files else None]
        line += f" in {' and '.join(filter(None, places))}"
        yield f"{line}: {self._training.describe()}" if self._training.states else line
        if self._evaluations.states:
            yield f"evaluations, counted apart: {self._evaluations.describe()}"


class _Totals:
    """The states and the mean reward of some rows."""

    def __init__(self) -> None:
        self.states = Counter[str]()
        self._rewards = 0.0
        self._rewarded = 0

    def add(self, state: str, reward: float | None) -> None:
        self.states[state] += 1
        if reward is not None:
            self._rewards += reward
            self._rewarded += 1

    def describe(self) -> str:
        text = ", ".join(f"{count:,} {state}" for state, count in self.states.most_common())
        if self._rewarded:
            text += f"; mean reward {self._rewards / self._rewarded:.4g}"
            if self._rewarded < self.states.total():
                text += f" of the {self._rewarded:,} with a reward"
        return text


def _task(task: Any) -> str | None:
    """Format a task on one line, as `key=value` pairs if it is a dict."""
    if not isinstance(task, dict):
        return None if task is None else json.dumps(task, ensure_ascii=False)
    return " ".join(f"{key}={json.dumps(task[key], ensure_ascii=False)}" for key in task) or None
