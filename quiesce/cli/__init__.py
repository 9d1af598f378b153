"""The command `quiesce`: run task files, read rollouts, and inspect and manage snapshots."""

from __future__ import annotations

import os
import sys

from quiesce.cli.command import Command, parse, print_problem
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.running import gc_control
from quiesce.query.locations import INTERRUPTED, OK, REFUSED, Failed, explain_os_error

# The subcommands, in the order in which `quiesce --help` lists them.
COMMANDS: tuple[Command, ...] = (
    Command(
        "run", "play every task of a file; the same command continues after a crash", json=False
    ),
    Command("fork", "play new rollouts from a turn of an earlier one"),
    Command(
        "list",
        "list the snapshots of a root; * marks those that restore() chooses from",
        signed=True,
        aliases=("ls",),
        module="list_snapshots",
    ),
    Command(
        "show",
        "describe a snapshot: its contents, its writer, and which rollouts resume or start over",
        signed=True,
    ),
    Command(
        "verify",
        "check that snapshots are intact: their checksums and the references between their parts",
        signed=True,
    ),
    Command(
        "prune",
        "delete old snapshots from a root that no trainer is using",
        signed=True,
        destructive=True,
    ),
    Command(
        "adopt",
        "give a copied or renamed snapshot folder its original name, so that it can be restored",
        signed=True,
        destructive=True,
    ),
    Command(
        "sign", "verify existing snapshots, and sign them with a key", signed=True, destructive=True
    ),
    Command(
        "rollouts",
        "list saved and archived rollouts with their task, turns, tokens, reward and outcome",
        signed=True,
    ),
    Command("rollout", "show one rollout as a conversation", signed=True),
    Command("report", "write a page about a run or a job, or compare two"),
    Command(
        "replay",
        "check changed agent code against saved rollouts, without a model or tools",
        signed=True,
    ),
    Command("status", "show what the trainer is saving or waiting for"),
    Command("trace", "show the timeline of a save: its steps and its calls to servers"),
    Command("plan", "estimate how often to save and what a crash costs"),
    Command(
        "diagram",
        "for quiesce's developers: print an internal state machine as a Mermaid diagram",
        json=False,
    ),
    Command(
        "check",
        "for quiesce's developers: model-check its state machines (to check snapshots, use verify)",
    ),
    Command("demo", "run rollouts, kill them, restore them, and check the results", json=False),
)


def main(arguments: list[str] | None = None) -> int:
    """Run a subcommand and return its exit code (docs/reference/cli.md).

    Every error is printed as one line.

    Raises:
        SystemExit: For --help, --version and arguments that cannot be parsed, as in argparse.
    """
    if arguments is None:
        # The process is ours. Without this, collections and the exit would scan all our modules.
        gc_control.freeze()
    args = parse(COMMANDS, sys.argv[1:] if arguments is None else arguments)
    command: Command = args.command
    try:
        return command.load().execute(args)
    except Failed as error:
        print_problem(command.name, str(error))
        return error.code
    except SnapshotRejected as error:
        print_problem(command.name, str(error))
        return REFUSED
    except BrokenPipeError:  # the reader closed the pipe, as in `| head -1`
        _detach_broken_stdout()
        return OK
    except KeyboardInterrupt:
        print_problem(command.name, "interrupted")
        return INTERRUPTED
    except RecursionError:
        print_problem(
            command.name,
            "a file there nests lists too deeply to be shown; quiesce did not write it",
        )
        return REFUSED
    except OSError as error:
        print_problem(command.name, explain_os_error(error))
        _detach_broken_stdout()
        return REFUSED


def _detach_broken_stdout() -> None:
    """Redirect stdout to /dev/null if it is broken, so that the flush at exit does not fail."""
    try:
        print(end="", flush=True)
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


__all__ = ["COMMANDS", "main"]
