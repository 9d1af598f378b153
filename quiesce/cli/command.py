"""What all subcommands share: the `Command` record, output functions and argument types."""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import re
import sys
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from attrs import frozen

from quiesce.fsm.ports import parsing
from quiesce.fsm.ports.escaping import plain

OK, REFUSED, USAGE, INTERRUPTED = 0, 1, 2, 130

MAX_LETTERS, MAX_LINES = 10_000, 100_000  # limits on a line's length and on the lines per `tell`
MIN_DURATION_S, MAX_DURATION_S = 1e-6, 100 * 365 * 86_400


@frozen
class Command:
    """One subcommand.

    Attributes:
        arguments: Adds the command's arguments to its parser.
        run: Runs the command and returns the exit code.
        signed: It reads snapshots, and takes `--key-file`.
        json: It takes `--json`; see `answer`.
        destructive: It deletes or changes snapshots, so it is never suggested for a typo.
    """

    name: str
    what: str
    arguments: Callable[[argparse.ArgumentParser], None]
    run: Callable[[argparse.Namespace], int]
    aliases: tuple[str, ...] = ()
    signed: bool = False
    json: bool = True
    destructive: bool = False


class Failed(Exception):
    """Ends a subcommand with an exit code and a line that says what is wrong and what to do."""

    def __init__(self, message: str, code: int = REFUSED) -> None:
        super().__init__(message)
        self.code = code


def say(command: str, problem: str) -> None:
    """Print a problem as one line on stderr."""
    with contextlib.suppress(BrokenPipeError):
        tell([f"quiesce {command}: {' '.join(problem.split())}"], wrong=True)


def tell(lines: Iterable[object], *, wrong: bool = False) -> None:
    """Print lines of text to stdout, or to stderr if `wrong` is set.

    All human-readable output of subcommands goes through here. Snapshots, histories and servers
    supply untrusted names and messages, so lines are escaped and shortened. They cannot add line
    breaks, move the cursor or flood the screen.
    """
    out = sys.stderr if wrong else sys.stdout
    if out is None:  # the stream is closed
        return
    encoding = out.encoding or "utf-8"
    told = iter(lines)
    for line in islice(told, MAX_LINES):
        text = plain(_shortened(str(line)))
        print(text.encode(encoding, "backslashreplace").decode(encoding), file=out)
    if more := sum(1 for _ in told):
        print(f"... and {more:,} more lines", file=out)
    print(end="", file=out, flush=True)  # what follows may take a while


def _shortened(line: str) -> str:
    """Shorten a long line by removing its middle, because its end carries information too."""
    if len(line) <= MAX_LETTERS:
        return line
    kept = MAX_LETTERS // 2
    return f"{line[:kept]}... [{len(line):,} letters] ...{line[-kept:]}"


def tell_data(facts: Any, indent: int | None = 2) -> None:
    """Print `facts` as ASCII-only JSON, which is also safe in a terminal."""
    print(json.dumps(facts, indent=indent, default=str), flush=True)


def answer(given: argparse.Namespace, facts: Any, lines: Iterable[str]) -> None:
    """Print `facts` as JSON if --json was given, and otherwise print `lines`."""
    if given.json:
        tell_data(facts)
    else:
        tell(lines)


def at_least(least: int, most: float = math.inf) -> Callable[[str], int]:
    """Return an argparse type that parses an integer from `least` to `most`."""

    def number(text: str) -> int:
        """Parse an integer, and reject it if it is out of range."""
        if not re.fullmatch("-?[0-9]+", text.strip()) or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of at least {least}")
        if int(text) > most:
            raise argparse.ArgumentTypeError(f"{text!r} is over the limit of {most:,}")
        return int(text)

    return number


def age_s(text: str) -> float:
    """Parse an age such as 7d. A unit is required, because the age decides what is deleted."""
    if (found_s := parsing.duration_s(text)) is not None:
        return found_s
    if parsing.duration_s(f"{text}d") is not None and parsing.number(text) is not None:
        raise argparse.ArgumentTypeError(f"{text!r} needs a unit, such as {text}h or {text}d")
    raise argparse.ArgumentTypeError(f"{text!r} is not an age such as 90s, 30min, 12h, 7d or 2w")


def duration_s(text: str) -> float:
    """Parse a positive duration such as 8h. A bare number means seconds."""
    found_s = parsing.number(text) or parsing.duration_s(text)
    if found_s is None or found_s <= 0:
        examples = "500ms, 30s, 10min or 8h"
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive duration such as {examples}")
    if not MIN_DURATION_S <= found_s <= MAX_DURATION_S:
        raise argparse.ArgumentTypeError(f"{text!r} is not between a microsecond and 100 years")
    return found_s


def files(count: int) -> str:
    """Format a count of files, such as "1 file" or "3 files"."""
    return "1 file" if count == 1 else f"{count} files"


def size(size_bytes: float) -> str:
    """Format a size in decimal units, as `df -H` does."""
    size_bytes = min(size_bytes, 10**18)  # a manifest may claim any size
    for unit in ("B", "kB", "MB", "GB"):
        if size_bytes < 999.5:
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:.1f} TB"
