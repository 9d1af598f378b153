"""The test's side of the job on real Ray and TransferQueue (tests.kills.on_ray)."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any

from quiesce.demo.processes import MARK, ProcessGroup
from tests.kills.job import SubprocessJob
from tests.kills.on_ray import ADDRESS, QUEUE

# What is in each one's command line, and whom nobody can use any more without it.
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
        self._short = Path(tempfile.mkdtemp(prefix="quiesce-ray-"))  # sockets have short paths
        (path / "ray").symlink_to(self._short)
        self._rays = ProcessGroup(path / "logs")  # what Ray starts carries a mark of its own

    def start_cluster(self) -> None:
        """What of it does not run."""
        for name, up in (("ray", ADDRESS), ("queue", QUEUE)):
            if name not in self.processes.processes:
                is_up = self.folder.path / up
                is_up.unlink(missing_ok=True)
                self.start(name, env={MARK: self._rays.mark})
                self.until(is_up.exists, f"{name} was up")

    def loses(self, victim: str, place: str) -> None:
        """It is killed when the trainer comes to that place. What nobody can use any more ends,
        and is started anew."""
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
