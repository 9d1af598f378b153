"""`quiesce rollouts ROOT`: list, filter and sort rollouts with their outcomes."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Callable
from typing import get_args

from quiesce.cli.command import OK, USAGE, Command, Failed, at_least, tell, tell_data
from quiesce.cli.finding import add_source, search
from quiesce.fsm.ports import parsing
from quiesce.participants.gym.protocol.ends import OUTAGES
from quiesce.participants.histories.found import State

STATES = get_args(State)
ENDS = ("result", "agent_error", *OUTAGES, "unfinished")
NUMBERS = ("reward", "turns", "tokens")


def _arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce rollouts` to its parser."""
    add_source(parser)
    # Otherwise argparse mistakes a range such as -1..0 for an option.
    parser._negative_number_matcher = re.compile(r"-\.?[0-9]")
    add = parser.add_argument
    add("--all", action="store_true", help="list every run of a rollout, not only the newest")
    add("--id", metavar="GLOB", help="only ids that match, such as 'p7_*'")
    for name, choices in (("state", STATES), ("end", ENDS)):
        said = f"only these, separated by commas: {', '.join(choices)}"
        add(f"--{name}", type=_some_of(choices), action="extend", help=said)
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
        given = [word.strip() for word in text.split(",")]
        for word in given:
            if word not in choices:
                raise argparse.ArgumentTypeError(f"{word!r} is none of {', '.join(choices)}")
        return given

    return words


def _range(text: str) -> tuple[float, float]:
    """Parse an inclusive range MIN..MAX, in which one end may be omitted, or a single number."""
    low, high = text.split("..", 1) if ".." in text else (text, text)
    least = parsing.number(low) if low else -math.inf
    most = parsing.number(high) if high else math.inf
    if least is None or most is None or not (low or high) or "..." in text:
        raise argparse.ArgumentTypeError(f"{text!r} is not a range such as 1..5, 1.., ..5 or 1")
    if least > most:
        raise argparse.ArgumentTypeError(f"{text!r} is empty: put the lower end first")
    return least, most


def _run(given: argparse.Namespace) -> int:
    """Run `quiesce rollouts`, and return its exit code."""
    if given.json and given.jsonl:
        raise Failed("choose --json or --jsonl", USAGE)
    # Imported here because they load all model server formats, which would slow other subcommands.
    from quiesce.cli.rollout_table import Table
    from quiesce.finding.selection import Selection, facts_of
    from quiesce.participants.histories.conversation import conversation

    ranges = {name: getattr(given, name) for name in NUMBERS if getattr(given, name)}
    selection = Selection(
        glob=given.id, states=given.state or (), ends=given.end or (), ranges=ranges,
        text=given.grep, sort=given.sort, descending=given.desc, limit=given.limit,
    )  # fmt: skip
    there = search(given)
    runs = there.runs(every=given.all)
    chosen = selection.of(runs, there)
    if given.jsonl:
        for found in chosen:
            tell_data(facts_of(found) | {"conversation": conversation(found.history)}, indent=None)
    elif given.json:
        tell_data([facts_of(found) for found in chosen])
    else:
        table = Table(runs, every=given.all)
        tell(table.lines(map(facts_of, chosen)))
        tell(table.summary(there.snapshot, len(there.files), stopped=there.trainer_stopped))
    return OK


ROLLOUTS = Command(
    "rollouts",
    "list saved and archived rollouts with their task, turns, tokens, reward and outcome",
    _arguments,
    _run,
    signed=True,
)
