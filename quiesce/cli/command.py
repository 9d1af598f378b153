"""What every subcommand is made of."""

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

from quiesce.fsm.ports import spelling
from quiesce.fsm.ports.plain import plain

OK, REFUSED, USAGE, INTERRUPTED = 0, 1, 2, 130

MAX_LETTERS, MAX_LINES = 10_000, 100_000  # of a line for people, and of them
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
    """The end of a subcommand: one line that says what is wrong and what to do about it."""

    def __init__(self, message: str, code: int = REFUSED) -> None:
        super().__init__(message)
        self.code = code


def say(command: str, problem: str) -> None:
    """A problem, in one line, on the error output."""
    with contextlib.suppress(BrokenPipeError):
        tell([f"quiesce {command}: {' '.join(problem.split())}"], wrong=True)


def tell(lines: Iterable[object], *, wrong: bool = False) -> None:
    """Print lines for people: the one way out for everything that a subcommand says to them. wrong:
    on the error output.

    Snapshots, histories and servers have names and messages of others in them: one stays in its
    line, and neither moves a cursor nor fills the screen.
    """
    out = sys.stderr if wrong else sys.stdout
    if out is None:  # closed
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
    """Its end has facts, too."""
    if len(line) <= MAX_LETTERS:
        return line
    kept = MAX_LETTERS // 2
    return f"{line[:kept]}... [{len(line):,} letters] ...{line[-kept:]}"


def tell_data(facts: Any, indent: int | None = 2) -> None:
    """Print facts for programs: JSON in ASCII, which is harmless in a terminal, too."""
    print(json.dumps(facts, indent=indent, default=str), flush=True)


def answer(given: argparse.Namespace, facts: Any, lines: Iterable[str]) -> None:
    """Print facts: as JSON if that was asked for, else as lines for people."""
    if given.json:
        tell_data(facts)
    else:
        tell(lines)


def at_least(least: int, most: float = math.inf) -> Callable[[str], int]:
    """An argument type: a whole number in this range."""

    def number(text: str) -> int:
        if not re.fullmatch("-?[0-9]+", text.strip()) or int(text) < least:
            raise argparse.ArgumentTypeError(f"{text!r} is not a whole number of at least {least}")
        if int(text) > most:
            raise argparse.ArgumentTypeError(f"{text!r} is over the limit of {most:,}")
        return int(text)

    return number


def age_s(text: str) -> float:
    """An argument type: an age such as 7d. It decides what is deleted, so it needs a unit."""
    if (found_s := spelling.duration_s(text)) is not None:
        return found_s
    if spelling.duration_s(f"{text}d") is not None and spelling.number(text) is not None:
        raise argparse.ArgumentTypeError(f"{text!r} needs a unit, such as {text}h or {text}d")
    raise argparse.ArgumentTypeError(f"{text!r} is not an age such as 90s, 30min, 12h, 7d or 2w")


def duration_s(text: str) -> float:
    """An argument type: a positive duration such as 8h. A bare number is seconds."""
    found_s = spelling.number(text) or spelling.duration_s(text)
    if found_s is None or found_s <= 0:
        examples = "500ms, 30s, 10min or 8h"
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive duration such as {examples}")
    if not MIN_DURATION_S <= found_s <= MAX_DURATION_S:
        raise argparse.ArgumentTypeError(f"{text!r} is not between a microsecond and 100 years")
    return found_s


def files(count: int) -> str:
    return "1 file" if count == 1 else f"{count} files"


def size(size_bytes: float) -> str:
    """Decimal, as disks are sold and `df -H` counts."""
    size_bytes = min(size_bytes, 10**18)  # a manifest may say anything
    for unit in ("B", "kB", "MB", "GB"):
        if size_bytes < 999.5:
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:.1f} TB"
