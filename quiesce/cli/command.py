"""What all subcommands share: the `Command` record, argument parsing and output."""

from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import math
import os
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn, Protocol

from attrs import frozen

from quiesce.monitoring.history import deleted_latest_snapshot
from quiesce.query.locations import USAGE
from quiesce.storage.folder.key import KEY_FILE, load_key
from quiesce.util import parsing
from quiesce.util.logs import plain
from quiesce.util.parsing import nearest
from quiesce.util.secrets import KEY, redacted

MAX_CHARS, MAX_LINES = (
    10_000,
    100_000,
)  # limits on a line's length and on the lines per `print_lines`
MIN_DURATION_S, MAX_DURATION_S = 1e-6, 100 * 365 * 86_400
# A default that means "read the key from the environment". No real argument can contain NUL, and
# argparse converts a string default only for the subcommand that runs.
_ENVIRONMENT = "\0"
HELP = ("help", "--help", "-help", "-h", "-?")
VERSION = ("version", "--version", "-version", "-V", "-v")
DASHES = "-\N{EN DASH}\N{EM DASH}"  # chat programs turn -- into a long dash
TRAINER_VERBS = ("save", "restore", "resume")


# -- output and argument types ---------------------------------------------------------------------


class CommandModule(Protocol):
    """What the module of a subcommand defines."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None: ...

    def execute(self, args: argparse.Namespace) -> int:
        """Run the command, and return its exit code."""


@frozen
class Command:
    """One subcommand.

    Attributes:
        module: The name of its module in this package, if that is not its own name.
        signed: It reads snapshots, and takes `--key-file`.
        json: It takes `--json`; see `print_result`.
        destructive: It deletes or changes snapshots, so it is never suggested for a typo.
    """

    name: str
    what: str
    module: str = ""
    aliases: tuple[str, ...] = ()
    signed: bool = False
    json: bool = True
    destructive: bool = False

    def load(self) -> CommandModule:
        """Import its module. No command waits for the imports of the others."""
        return importlib.import_module(f"quiesce.cli.{self.module or self.name}")


def print_problem(command: str, problem: str) -> None:
    """Print a problem as one line on stderr."""
    with contextlib.suppress(BrokenPipeError):
        print_lines([f"quiesce {command}: {' '.join(problem.split())}"], stderr=True)


def add_snapshot(parser: argparse.ArgumentParser) -> None:
    """Add the optional positional argument that names one snapshot."""
    parser.add_argument("snapshot", nargs="?", help="one snapshot of the root, such as 2-5")


def warn_if_last_deleted(command: str, root: Path) -> bool:
    """Warn if the last saved snapshot was deleted, and return whether it was."""
    missing = deleted_latest_snapshot(root)
    if missing is not None:
        print_problem(
            command,
            f"{missing}, the last snapshot saved in {root}, was deleted. restore() uses an older "
            "one unless you put a copy in its place",
        )
    return missing is not None


def print_lines(lines: Iterable[object], *, stderr: bool = False) -> None:
    """Print lines of text to stdout, or to stderr if `stderr` is set.

    All human-readable output of subcommands goes through here. Snapshots, histories and servers
    supply untrusted names and messages, so lines are escaped and shortened. They cannot add line
    breaks, move the cursor or flood the screen.
    """
    out = sys.stderr if stderr else sys.stdout
    if out is None:  # the stream is closed
        return
    encoding = out.encoding or "utf-8"
    remaining = iter(lines)
    for line in islice(remaining, MAX_LINES):
        text = plain(_shortened(str(line)))
        print(text.encode(encoding, "backslashreplace").decode(encoding), file=out)
    if more := sum(1 for _ in remaining):
        print(f"... and {more:,} more lines", file=out)
    print(end="", file=out, flush=True)  # what follows may take a while


def _shortened(line: str) -> str:
    """Shorten a long line by removing its middle, because its end carries information too."""
    if len(line) <= MAX_CHARS:
        return line
    half = MAX_CHARS // 2
    return f"{line[:half]}... [{len(line):,} letters] ...{line[-half:]}"


def print_json(facts: Any, indent: int | None = 2) -> None:
    """Print `facts` as ASCII-only JSON, which is also safe in a terminal."""
    print(json.dumps(facts, indent=indent, default=str), flush=True)


def print_result(args: argparse.Namespace, facts: Any, lines: Iterable[str]) -> None:
    """Print `facts` as JSON if --json was given, and otherwise print `lines`."""
    if args.json:
        print_json(facts)
    else:
        print_lines(lines)


def write_private(file: Path, text: str) -> None:
    """Write a page that only this user can read, because it has tasks or conversations."""
    with open(file, "w", encoding="utf-8", opener=partial(os.open, mode=0o600)) as out:
        if file.is_file():
            with contextlib.suppress(PermissionError):  # Some file systems have no modes.
                os.fchmod(out.fileno(), 0o600)
        out.write(text)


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


def finite_number(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a finite number")
    return number


def duration_s(text: str) -> float:
    """Parse a positive duration such as 8h. A bare number means seconds."""
    found_s = parsing.number(text) or parsing.duration_s(text)
    if found_s is None or found_s <= 0:
        examples = "500ms, 30s, 10min or 8h"
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive duration such as {examples}")
    if not MIN_DURATION_S <= found_s <= MAX_DURATION_S:
        raise argparse.ArgumentTypeError(f"{text!r} is not between a microsecond and 100 years")
    return found_s


def size_bytes(text: str) -> float:
    """Parse a positive size. It needs a unit, because a forgotten one would delete too much."""
    found = None if parsing.number(text) else parsing.size_bytes(text)
    if found is None or found < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a size such as 500MB, 20GB or 1TiB")
    return found


# -- the --key-file option -------------------------------------------------------------------------


def add_key(parser: argparse.ArgumentParser) -> None:
    """Add the --key-file option, which defaults to the signing key in the environment."""
    parser.add_argument(
        "--key-file",
        dest="key",
        type=partial(key_argument, parser),
        default=_ENVIRONMENT if KEY in os.environ or os.environ.get(KEY_FILE) else None,
        metavar="FILE",
        help=f"the file with the signing key (default: {KEY}, or else {KEY_FILE})",
    )


def key_argument(parser: argparse.ArgumentParser, file: str) -> bytes | None:
    """Load the signing key for --key-file, or exit with a usage error if it is unreadable."""
    try:
        return load_key(None if file == _ENVIRONMENT else file)
    except OSError as error:
        parser.error(f"{error.filename}: {error.strerror}")


# -- parsing, which suggests near misses but never runs them ---------------------------------------


# What other tools call our commands and options.
SYNONYMS = {
    synonym: name
    for name, synonyms in {
        "list": "snapshots",
        "show": "describe info inspect",
        "verify": "fsck validate",
        "prune": "clean cleanup delete gc purge remove rm",
        "status": "ps watch",
        "dry-run": "n noop",
        "json": "format j output",
        "keep": "keep-last keep-latest",
    }.items()
    for synonym in synonyms.split()
}


class Parser(argparse.ArgumentParser):
    """Reports a usage error in one line."""

    def error(self, message: str) -> NoReturn:
        """Print a usage error as one line, and exit with status 2."""
        with contextlib.suppress(OSError):
            print_lines([f"{self.prog}: {redacted(message)} (see {self.prog} --help)"], stderr=True)
        self.exit(USAGE)

    def options(self) -> list[str]:
        """Return the long options, without their dashes."""
        names = (action.option_strings for action in self._actions)
        return [first[2:] for first, *_ in filter(None, names) if first.startswith("--")]


def main_parser(commands: Sequence[Command]) -> Parser:
    """Return the parser that lists the subcommands in its help."""
    main = Parser(
        prog="quiesce",
        description="Run task files, and inspect and manage snapshots of unfinished rollouts.",
        epilog="Run 'quiesce help COMMAND' for the options of a command.",
    )
    main.add_argument("-V", "--version", action="store_true", help="print the version and exit")
    subparsers = main.add_subparsers(title="commands", metavar="COMMAND")
    for command in commands:
        subparsers.add_parser(command.name, aliases=command.aliases, help=command.what)
    return main


def parser_of(command: Command) -> Parser:
    """Return the parser of one subcommand."""
    parser = Parser(prog=f"quiesce {command.name}", description=command.what)
    parser.set_defaults(command=command)
    command.load().add_arguments(parser)
    if command.signed:
        add_key(parser)
    if command.json:
        parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def parse(commands: Sequence[Command], words: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments, or print help, the version or a usage error and raise SystemExit."""
    name, *rest = _command_first(words) or [""]
    command = next((each for each in commands if name in (each.name, *each.aliases)), None)
    if command is None:
        main = main_parser(commands)
        if name in HELP:
            main.print_help()
        elif name in VERSION:
            print_lines([f"quiesce {_version()}"])
        else:
            main.error(_no_command(name, commands))
        main.exit()
    parser = parser_of(command)
    # Intermixed parsing allows an option between two arguments, but mishandles "--".
    read = parser.parse_known_args if "--" in rest else parser.parse_known_intermixed_args
    args, extra = read(rest)
    if extra:
        parser.error(_unexpected(name, extra[0], parser.options()))
    return args


def _command_first(words: Sequence[str]) -> list[str]:
    """Rewrite `--json list ROOT` as `list --json ROOT`, and `help list` as `list --help`."""
    match words:
        case ["--json", *rest]:
            rest = _command_first(rest)
            return [rest[0], "--json", *rest[1:]] if rest else []
        case [first, name, *_] if first in HELP and not name.startswith("-"):
            return [name, "--help"]
    return list(words)


def _version() -> str:
    """Return the installed version of quiesce, or a note that it is not installed."""
    from importlib import metadata  # It is slow to import.

    try:
        return metadata.version("quiesce")
    except metadata.PackageNotFoundError:
        return "(version unknown: the package is not installed)"


def _no_command(typed: str, commands: Sequence[Command]) -> str:
    """Return the error message for a missing or unknown command, with a suggestion."""
    names = [command.name for command in commands]
    choose = f"choose a command: {', '.join(names)}"
    if not typed:
        return choose
    if typed in TRAINER_VERBS:
        return f"unknown command {typed!r}; the trainer calls engine.save() and engine.restore()"
    if typed.startswith("--") and "-" in typed[2:]:  # such as --dry-run, which is not `run`
        return _options_go_after(typed)
    # Destructive commands are matched but never suggested, so that a typo of one does not suggest
    # some other command.
    closest = _closest_name(typed, [*names, "help", "version"])
    if closest and closest not in {command.name for command in commands if command.destructive}:
        return f"unknown command {typed!r}; did you mean 'quiesce {closest}'?"
    if typed.startswith("-"):
        return _options_go_after(typed)
    return f"unknown command {typed!r}; {choose}"


def _options_go_after(typed: str) -> str:
    """Return the error message for an option that was typed before the command."""
    return f"options go after the command: quiesce COMMAND ... {typed.partition('=')[0]}"


def _unexpected(command: str, typed: str, options: Sequence[str]) -> str:
    """Return the error message for an extra argument or an unknown option."""
    if not typed.startswith(tuple(DASHES)):
        hint = "; to check snapshots, run 'quiesce verify ROOT'" if command == "check" else ""
        return f"unexpected argument {typed!r}{hint}"
    option = typed.partition("=")[0]
    if closest := _closest_name(option, [*options, "help"]):
        return f"unknown option {option}; did you mean --{closest}?"
    return f"unknown option {option}; choose from --{', --'.join(options)}"


def _closest_name(typed: str, names: Sequence[str]) -> str | None:
    """Return the name that `typed` is a synonym or a typo of, or None."""
    word = typed.lstrip(DASHES)
    return SYNONYMS[word] if SYNONYMS.get(word) in names else nearest(word, names)
