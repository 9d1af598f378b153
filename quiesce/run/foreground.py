"""`quiesce run --foreground`: plays one task, with the terminal as the agent's standard input."""

from __future__ import annotations

import contextlib
import tempfile
import termios
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from attrs import evolve

from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.playing.controllers import (
    ControllerSettings,
    ResultSink,
)
from quiesce.jobs.playing.side_rollouts import SideRollouts
from quiesce.jobs.results import Rollout
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.run.agent_errors import AgentErrors
from quiesce.run.fork import scratch_controller
from quiesce.run.settings import BatchSettings

STDIN = 0
NO_TIME_LIMIT_S = 365 * 86_400.0  # None would leave a Harbor task its own limit.


class _LastReply(ResultSink):
    reply: RunReply | None = None

    def after_archive(self, reply: RunReply) -> None:
        self.reply = reply


async def play_in_foreground(name: str, task: dict[str, Any], settings: BatchSettings) -> Rollout:
    """Play one rollout on the usual servers, but without saves, health checks or a time limit.

    Its traceback, if it has one, is printed under `name`.

    Raises:
        JobError: The servers cannot start, or the model cannot be called.
    """
    if settings.agent is not None:
        settings = evolve(settings, timeout_s=NO_TIME_LIMIT_S)
    plane = MemoryDataPlane()
    sink = _LastReply()
    with tempfile.TemporaryDirectory(prefix="quiesce-run-") as root, _restoring_terminal():
        launcher = LocalLauncher(settings.specs(1), Path(root), is_interactive=True)
        async with launcher.connected(plane):
            await launcher.start()
            # A rollout that started over would pay again, and stop at each breakpoint again.
            limits = ControllerSettings(max_start_overs=0, max_outages=0)
            rl = scratch_controller(plane, launcher, sink, limits)
            [[rollout]] = await SideRollouts(rl, 1).evaluate([task], 1, {}, raises=False)
    if sink.reply is not None:
        AgentErrors().add(evolve(sink.reply, rollout_id=name))
    return rollout


@contextlib.contextmanager
def _restoring_terminal() -> Iterator[None]:
    """Put the terminal's modes back, because a debugger that is killed leaves the echo off."""
    try:
        modes = termios.tcgetattr(STDIN)
    except termios.error:  # Standard input is not a terminal.
        modes = None
    try:
        yield
    finally:
        if modes is not None:
            with contextlib.suppress(termios.error):
                termios.tcsetattr(STDIN, termios.TCSANOW, modes)
