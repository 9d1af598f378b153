"""Starts servers beside those of a job, whose runs no snapshot sees."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

from attrs import evolve

from quiesce.jobs.launching.local_launcher import LocalLauncher
from quiesce.jobs.launching.servers import ServerSpec
from quiesce.jobs.sandboxes import SAVE_POINTS
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.replay.temporary_files import PLACE_FILE, place_of


@contextlib.asynccontextmanager
async def scratch_servers(
    folder: Path, specs: Sequence[ServerSpec], plane: MemoryDataPlane, *, rescores: bool = False
) -> AsyncIterator[LocalLauncher]:
    """Start servers that share the retained sandbox states with the run in `folder`.

    With `rescores`, the code that they load counts as that run's.
    """
    specs = [evolve(spec, private_paths=(*spec.private_paths, folder)) for spec in specs]
    with tempfile.TemporaryDirectory(prefix="quiesce-fork-") as root:
        _share_sandbox_states(folder, Path(root))
        _share_temporary_paths(folder, Path(root))
        launcher = LocalLauncher(specs, Path(root), job_folder=folder if rescores else None)
        async with launcher.connected(plane) as servers:
            await servers.start()
            yield servers


def _share_temporary_paths(folder: Path, root: Path) -> None:
    """Give servers with another root the temporary paths that the run's saved states name."""
    with contextlib.suppress(OSError):
        (root / PLACE_FILE).write_bytes(bytes(place_of(folder)))


def _share_sandbox_states(folder: Path, root: Path) -> None:
    """Let servers with another root use the sandbox states that the run has retained."""
    if (folder / SAVE_POINTS).is_dir():
        (root / SAVE_POINTS).symlink_to(folder.absolute() / SAVE_POINTS)
