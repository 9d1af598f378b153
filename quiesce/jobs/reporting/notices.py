"""What a job tells the person who runs it when it continues, and when Ctrl-C stops it."""

from __future__ import annotations

import logging
import sys
from collections import Counter
from pathlib import Path
from types import TracebackType

from quiesce.monitoring.restarts import RestartAccount
from quiesce.participants.gym.protocol.log_keys import SlowReason
from quiesce.util.logs import logger, plain

log = logger("quiesce.job")

_FOLDER = "_quiesce_folder"  # an attribute of the error with which a job's block has ended
_SLOW_REASONS = {
    SlowReason.CONNECTION: "with a connection that is not logged",
    SlowReason.REPEATED_CALLS: "with steps or tool calls that run again",
    SlowReason.PROCESS: "with a live process",
    SlowReason.THREAD: "with a thread or task that works beside model calls",
    SlowReason.OWN_WORK: "with computations or commands that run again",
}


def describe_slow(slow: Counter[SlowReason], option: str) -> str:
    """Return what a restart's line adds about slow rollouts. `option` turns on `fast_restore`."""
    if not slow:
        return ""
    reasons = ", ".join(f"{count:,} {_SLOW_REASONS[why]}" for why, count in slow.most_common())
    text = f" {slow.total():,} will catch up in real time: {reasons}."
    if slow.keys() - {SlowReason.OWN_WORK}:
        text += f" If your rewards ignore time, {option} skips their waits for the model."
    return text


def report_restart(root: Path, restart: RestartAccount, slow: Counter[SlowReason]) -> None:
    """Log what a restore has brought back. It is printed if the trainer has not set up logging."""
    line = f"Continuing {root} after step {restart.step}, with {restart.describe()}"
    line += describe_slow(slow, 'agent_options={"fast_restore": True}')
    level = logging.WARNING if restart.totals()["reasons"] else logging.INFO
    if log.hasHandlers():
        log.log(level, "%s", line)
    elif log.level <= level:
        print(plain(line), file=sys.stderr)


def shorten_traceback(root: Path, error: BaseException) -> None:
    """If Ctrl-C has caused this error and nobody catches it, print a line and no traceback."""
    setattr(error, _FOLDER, root)
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = _print_uncaught


def _print_uncaught(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    # `asyncio.run` cancels its task, and raises KeyboardInterrupt while it handles that.
    root = getattr(error, _FOLDER, None) or getattr(error.__context__, _FOLDER, None)
    if kind is KeyboardInterrupt and root:
        print(f"Stopped. Start it again to continue {root}.\nKeyboardInterrupt", file=sys.stderr)
    else:
        sys.__excepthook__(kind, error, traceback)
