"""`quiesce replay`: run saved histories through the current agent code, without model or tools."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import inspect
import os
import shutil
import sys
from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any

from quiesce.cli.command import OK, REFUSED, USAGE, Command, Failed, answer, duration_s, say
from quiesce.cli.finding import add_source, search
from quiesce.fsm.ports.extras import missing_extra
from quiesce.fsm.ports.importing import imported
from quiesce.fsm.ports.logs import logger

if TYPE_CHECKING:
    from quiesce.cli.replay_report import Report
    from quiesce.participants.histories.found import StoredHistory

PROGRESS_EVERY = 500  # rollouts
MAX_TIMEOUTS = 3  # a loop that hangs in one rollout may hang in thousands


def _arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `quiesce replay` to its parser."""
    add_source(parser)
    parser.add_argument(
        "ids", nargs="*", metavar="ID", help="only these rollouts; a pattern such as 'p7_*' works"
    )
    parser.add_argument(
        "--loop",
        required=True,
        metavar="MODULE:NAME",
        help="the agent's loop or its AgentServer; also path/to/file.py:NAME",
    )
    parser.add_argument("--agent", metavar="NAME", help="only the rollouts of this agent server")
    parser.add_argument(
        "--unfinished", action="store_true", help="only the rollouts that a restore would continue"
    )
    parser.add_argument(
        "--timeout",
        type=duration_s,
        default=30.0,
        metavar="TIME",
        help="give up on a rollout after this long (default: 30s)",
    )
    parser.add_argument("--all", action="store_true", help="show every cause, and every rollout")


def _run(given: argparse.Namespace) -> int:
    """Run `quiesce replay`, and return its exit code."""
    try:
        from quiesce.participants.testing.replay_check.dry import is_any_left_behind
    except ModuleNotFoundError as error:
        raise Failed(str(missing_extra("quiesce replay", "server", error)), USAGE) from None
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        with _loops_output_aside():
            report = runner.run(_replayed(given, _loop_of(given.loop)))
        width = shutil.get_terminal_size((100, 24)).columns
        answer(given, report.facts(), report.lines(given.loop, width, every=given.all))
        if not report.replayed:
            raise Failed(f"nothing was replayed, so nothing is known about {given.loop}")
        code = REFUSED if report.findings else OK
        if is_any_left_behind():
            os._exit(code)
        return code


def _loop_of(name: str) -> Any:
    """Import the agent loop or agent server that --loop names. Raises `Failed`."""
    from quiesce.jobs.agents import loop_of
    from quiesce.participants.testing.replay_check.check import loop_or_server

    try:
        found = imported(name)
    except ValueError as error:
        raise Failed(str(error), USAGE) from None
    try:
        return loop_or_server(found)
    except TypeError as error:
        if inspect.isfunction(found):
            with contextlib.suppress(ValueError):
                return loop_of(found)  # a function of only the task, as `Job` accepts
        raise Failed(f"{name}: {error}", USAGE) from None


async def _replayed(given: argparse.Namespace, loop: Any) -> Report:
    """Replay each selected rollout through the agent loop, and return the report."""
    from quiesce.cli.replay_report import Report
    from quiesce.participants.testing.replay_check.check import replay, skipped

    report = Report()
    for found in _selected(given):
        why = _why_not(found)
        if why is None and report.counts["timed_out"] >= MAX_TIMEOUTS:
            why = f"{MAX_TIMEOUTS} others timed out", "Fix the loop, or raise --timeout."
        if why is None:
            verdict = await replay(found.history, loop, limit_s=given.timeout)
        else:
            verdict = skipped(found.history, *why)
        report.add(verdict, finished=found.history.finished)
        if report.counts.total() % PROGRESS_EVERY == 0 and sys.stderr.isatty():
            say("replay", f"{report.counts.total():,} rollouts so far")
    return report


def _selected(given: argparse.Namespace) -> Iterator[StoredHistory]:
    """Yield the selected rollouts. Raises `Failed` if some exist but none match."""
    agents, any_selected = set[str](), False
    for found in _unfinished_then_finished(given):
        agent = found.history.agent or ""
        agents.add(agent)
        named = not given.ids or any(fnmatchcase(found.history.rollout_id, at) for at in given.ids)
        if named and given.agent in (None, agent):
            any_selected = True
            yield found
    known = ", ".join(sorted(agents - {""}))
    if agents and not any_selected:
        hint = f"its agents are: {known}" if given.agent and known else "see quiesce rollouts"
        raise Failed(f"no rollout there matches; {hint}", USAGE)
    if given.agent is None and len(agents - {""}) > 1 and not given.ids:
        say("replay", f"these rollouts are of several agents ({known}); --agent selects one")


def _unfinished_then_finished(given: argparse.Namespace) -> Iterator[StoredHistory]:
    """Yield the snapshot's unfinished rollouts and then, without --unfinished, the finished ones.

    A rollout may appear twice, because a restore continues it from the snapshot even if it has
    finished since.
    """
    there = search(given)
    yield from (found for found in there.saved if not found.history.finished)
    if not given.unfinished:
        yield from (found for found in there.newest() if found.history.finished)


def _why_not(found: StoredHistory) -> tuple[str, str] | None:
    """Return a reason and advice if the rollout's kind or state rules out a replay."""
    from quiesce.participants.testing.replay_check.causes import PROGRAM

    if found.kind == "program":
        return PROGRAM
    if found.kind == "local":
        return "played in the trainer's process", "Test by restoring a copy of the root."
    if found.state in ("starts_over", "dropped") and not found.history.finished:
        return "not continued by a restore, with any code", "quiesce show says why."
    return None


@contextlib.contextmanager
def _loops_output_aside() -> Iterator[None]:
    """Redirect the loop's stdout to stderr, and silence the agent server's log.

    That log would only repeat the report, once for each rollout.
    """
    log = logger("quiesce.gym.agent")
    disabled, log.disabled = log.disabled, True
    sys.stdout.flush()
    own = os.dup(1)
    os.dup2(2, 1)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            yield
    finally:
        sys.stdout.flush()
        os.dup2(own, 1)
        os.close(own)
        log.disabled = disabled


REPLAY = Command(
    "replay",
    "check changed agent code against saved rollouts, without a model or tools",
    _arguments,
    _run,
    signed=True,
)
