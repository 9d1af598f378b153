"""`quiesce fork`: plays forks of a saved rollout on servers of its own."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.launching.scratch import scratch_servers
from quiesce.jobs.playing.controllers import (
    ControllerSettings,
    JobController,
    ResultSink,
    TaskSource,
)
from quiesce.jobs.playing.side_rollouts import SideRollouts, saved_history
from quiesce.jobs.results import Group
from quiesce.participants.controller.loader import StepLoader
from quiesce.participants.data_plane.barrier import AsyncBarrier
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.histories.archive import FOLDER
from quiesce.participants.histories.forking import ForkPoint
from quiesce.query.bucket_archive import BucketArchive
from quiesce.run.settings import BatchSettings


async def fork(
    folder: Path,
    rollout_id: str,
    settings: BatchSettings,
    *,
    turn: int | None,
    actions: Sequence[str | None],
    archive_url: str | None = None,
) -> Group:
    """Play new rollouts that branch from a saved one at `turn`, then archive and return them.

    Each item of `actions` is one fork's next model reply, or None to let the model generate it.

    This is safe while the job that writes to `folder` is running.

    Raises:
        ValueError: There is no such rollout or turn.
        Refused: The rollout cannot be forked.
        JobError: The servers cannot start, or the agent has failed.
    """
    bucket = None if archive_url is None else BucketArchive(archive_url)
    parent, plane = await saved_history(folder, rollout_id, bucket), MemoryDataPlane()
    ForkPoint.of(parent, turn, actions)  # raises before any server starts
    async with scratch_servers(folder, settings.specs(1), plane) as servers:
        rl = scratch_controller(
            plane, servers, ResultSink(), ControllerSettings(archive=folder / FOLDER)
        )
        return await SideRollouts(rl, len(actions)).fork(parent, turn, None, actions, raises=True)


def scratch_controller(
    plane: MemoryDataPlane, servers: LocalLauncher, sink: ResultSink, settings: ControllerSettings
) -> JobController:
    """Return a controller that is never saved, for evaluations and forks."""
    source = TaskSource(StepLoader())
    rl = JobController(
        plane, AsyncBarrier(), servers.gym, source=source, sink=sink, settings=settings
    )
    rl.open_dispatch(frozenset())
    return rl
