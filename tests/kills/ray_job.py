"""Controls the job on real Ray and TransferQueue (tests.kills.on_ray) from a test."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any

from quiesce.demo.processes import MARK, ProcessGroup
from tests.kills.job import SubprocessJob
from tests.kills.on_ray import ADDRESS, QUEUE

# For each victim: a part of its command line, and the processes that are unusable without it.
VICTIMS: dict[str, tuple[str, tuple[str, ...]]] = {
    "coordinator": ("ray::GymCoordinator", ()),
    "TransferQueue's controller": ("ray::TransferQueueController", ("queue",)),
    "TransferQueue's storage unit": ("ray::SimpleStorageUnit", ("queue",)),
    "raylet": ("/raylet/raylet ", ("queue", "ray")),
    "GCS": ("/gcs/gcs_server ", ("queue", "ray")),
}


class RayJob(SubprocessJob):
    MODULE = "tests.kills.on_ray"

    def __init__(self, path: Path, **engine: Any) -> None:
        super().__init__(path, **engine)
        self._short = Path(tempfile.mkdtemp(prefix="quiesce-ray-"))  # Socket paths must be short.
        (path / "ray").symlink_to(self._short)
        self._rays = ProcessGroup(path / "logs")  # Ray's child processes get a separate mark.

    def start_cluster(self) -> None:
        """Start Ray and TransferQueue, unless they are already running."""
        for name, up in (("ray", ADDRESS), ("queue", QUEUE)):
            if name not in self.processes.processes:
                is_up = self.folder.path / up
                is_up.unlink(missing_ok=True)
                self.start(name, env={MARK: self._rays.mark})
                self.until(is_up.exists, f"{name} was up")

    def loses(self, victim: str, place: str) -> None:
        """Kill the victim when the trainer reaches `place`.

        Then kill the trainer and the processes that depend on the victim, and restart the cluster.
        """
        command, useless = VICTIMS[victim]
        self.places["trainer"].wait_for(place, whom=(self._rays.mark, command))
        if "trainer" not in self.processes.processes:
            self.start_trainer()
        self.comes("trainer")
        for name in ("trainer", *useless):
            self.kill(name)
        if "ray" in useless:
            self._rays.kill()
        self.start_cluster()

    def stop(self) -> None:
        super().stop()
        self._rays.kill()
        shutil.rmtree(self._short)
