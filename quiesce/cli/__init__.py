"""The command `quiesce`: run task files, read rollouts, and inspect and manage snapshots."""

from __future__ import annotations

import os
import sys

from quiesce.cli.adopt import ADOPT
from quiesce.cli.command import Command, parse, print_problem
from quiesce.cli.demo import DEMO
from quiesce.cli.list_snapshots import LIST
from quiesce.cli.plan import PLAN
from quiesce.cli.prune import PRUNE
from quiesce.cli.replay import REPLAY
from quiesce.cli.report import REPORT
from quiesce.cli.rollout import ROLLOUT
from quiesce.cli.rollouts import ROLLOUTS
from quiesce.cli.run import FORK, RUN
from quiesce.cli.show import SHOW
from quiesce.cli.sign import SIGN
from quiesce.cli.state_machines import CHECK, DIAGRAM
from quiesce.cli.status import STATUS
from quiesce.cli.trace import TRACE
from quiesce.cli.verify import VERIFY
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.running import gc_control
from quiesce.query.locations import INTERRUPTED, OK, REFUSED, Failed, explain_os_error

# The subcommands, in the order in which `quiesce --help` lists them.
COMMANDS: tuple[Command, ...] = (
    RUN,
    FORK,
    LIST,
    SHOW,
    VERIFY,
    PRUNE,
    ADOPT,
    SIGN,
    ROLLOUTS,
    ROLLOUT,
    REPORT,
    REPLAY,
    STATUS,
    TRACE,
    PLAN,
    DIAGRAM,
    CHECK,
    DEMO,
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
        return command.run(args)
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
