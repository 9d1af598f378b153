"""Parses the command line. A near miss gets a suggestion, and is never run."""

from __future__ import annotations

import argparse
import contextlib
import re
from collections.abc import Mapping, Sequence
from importlib import metadata
from typing import NoReturn

from quiesce.cli.command import USAGE, Command, tell
from quiesce.cli.keys import add_key
from quiesce.fsm.ports.parsing import nearest
from quiesce.fsm.ports.secrets import redacted

HELP = ("help", "--help", "-help", "-h", "-?")
VERSION = ("version", "--version", "-version", "-V", "-v")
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
DASHES = "-\N{EN DASH}\N{EM DASH}"  # chat programs turn -- into a long dash
TRAINER_VERBS = ("save", "restore", "resume")


class Parser(argparse.ArgumentParser):
    """Reports a usage error in one line."""

    def error(self, message: str) -> NoReturn:
        """Print a usage error as one line, and exit with status 2."""
        with contextlib.suppress(OSError):
            tell([f"{self.prog}: {redacted(message)} (see {self.prog} --help)"], wrong=True)
        self.exit(USAGE)

    def options(self) -> list[str]:
        """Return the long options, without their dashes."""
        return re.findall(r"--([\w-]+)", self.format_usage())


def parsers(commands: Sequence[Command]) -> tuple[Parser, Mapping[str, Parser]]:
    """Return the main parser, and the parsers of the subcommands by name and alias."""
    main = Parser(
        prog="quiesce",
        description="Run task files, and inspect and manage snapshots of unfinished rollouts.",
        epilog="Run 'quiesce help COMMAND' for the options of a command.",
    )
    main.add_argument("-V", "--version", action="store_true", help="print the version and exit")
    subparsers = main.add_subparsers(title="commands", metavar="COMMAND")
    for command in commands:
        parser = subparsers.add_parser(
            command.name, aliases=command.aliases, help=command.what, description=command.what
        )
        parser.set_defaults(command=command)
        command.arguments(parser)
        if command.signed:
            add_key(parser)
        if command.json:
            parser.add_argument("--json", action="store_true", help="print JSON")
    return main, subparsers.choices


def parse(commands: Sequence[Command], words: Sequence[str]) -> argparse.Namespace:
    """Parse the arguments, or print help, the version or a usage error and raise SystemExit."""
    main, by_name = parsers(commands)
    name, *rest = _command_first(words) or [""]
    if name in HELP:
        main.print_help()
        main.exit()
    if name in VERSION:
        tell([f"quiesce {_version()}"])
        main.exit()
    if name not in by_name:
        main.error(_no_command(name, commands))
    parser = by_name[name]
    # Intermixed parsing allows an option between two arguments, but mishandles "--".
    read = parser.parse_known_args if "--" in rest else parser.parse_known_intermixed_args
    given, extra = read(rest)
    if extra:
        parser.error(_unexpected(name, extra[0], parser.options()))
    return given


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
    meant = _meant(typed, [*names, "help", "version"])
    if meant and meant not in {command.name for command in commands if command.destructive}:
        return f"unknown command {typed!r}; did you mean 'quiesce {meant}'?"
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
    if meant := _meant(option, [*options, "help"]):
        return f"unknown option {option}; did you mean --{meant}?"
    return f"unknown option {option}; choose from --{', --'.join(options)}"


def _meant(typed: str, names: Sequence[str]) -> str | None:
    """Return the name that `typed` is a synonym or a typo of, or None."""
    word = typed.lstrip(DASHES)
    return SYNONYMS[word] if SYNONYMS.get(word) in names else nearest(word, names)
