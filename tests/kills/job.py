"""Starts a small job (tests.kills.processes), kills its processes, and checks what remains."""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

import httpx

from quiesce.demo.processes import free_ports
from quiesce.monitoring.history import HISTORY
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.maintenance import read_catalog
from quiesce.storage.folder.reader import verify_snapshot
from tests.assembled.events import LogTail
from tests.assembled.trainer import Anchors
from tests.harness.job import result_of
from tests.kills.forkserver import ForkingGroup
from tests.kills.places import Places
from tests.kills.processes import GROUP, SERVERS, TOKEN, JobFolder

LOOK_EVERY_S = 0.01
MANY = 50  # What has not happened after this many save attempts never will.
# With these defaults, a slow machine does not abort a save. A test that needs that overrides them.
PATIENT: dict[str, Any] = {
    "snapshot_attempt_interval_s": 0.1,
    "drain": "none",
    "max_consecutive_failures": 10_000,
}


class SubprocessJob:
    """A job whose processes are started one by one. `stop` kills those that are still running."""

    MODULE = "tests.kills.processes"

    def __init__(self, path: Path, **engine: Any) -> None:
        names = ["model", "sink", *SERVERS]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.folder = JobFolder(path, ports, PATIENT | engine)
        said = {"ports": ports, "engine": self.folder.engine}
        (path / "job.json").write_text(json.dumps(said), encoding="utf-8")
        self.places = {name: Places(path, name) for name in ("trainer", *SERVERS)}
        self.processes = ForkingGroup(path / "logs")
        self._forkserver = self.processes.start_forkserver(
            self.MODULE, (), env={}, python=sys.executable
        )
        self._newest: str | None = None
        self._known = 0  # The number of outcomes when the trainer was started.
        self._before_stop = 0
        self._follow, self.history = LogTail(self.folder.root / HISTORY), list[dict[str, Any]]()

    def start(self, *names: str, env: Mapping[str, str] = MappingProxyType({})) -> None:
        for name in names:
            self.processes.fork(name, self._forkserver, name, str(self.folder.path), env=env)

    def stop(self) -> None:
        """Kill all processes and print their logs, which pytest shows if the test fails."""
        self.processes.kill()
        for name in (*SERVERS, "trainer"):
            print(f"-- {name}", self.log(name)[-6000:], sep="\n")

    def log(self, name: str) -> str:
        """Return a process's log, or an empty string if it was never started."""
        path = self.folder.path / "logs" / f"{name}.log"
        return path.read_text(errors="replace") if path.is_file() else ""

    # -- waiting -------------------------------------------------------------------------------

    def until(self, reached: Callable[[], Any], what: str) -> None:
        """Wait for `reached`. Raise AssertionError if a process exits unexpectedly."""
        while not reached():
            gone = list(self.processes.exited())
            assert not gone or reached(), f"{gone} ended before {what}"
            time.sleep(LOOK_EVERY_S)

    def comes(self, name: str) -> None:
        """Wait until the process reaches its awaited place. Fail after `MANY` save attempts."""
        awaited, known = self.places[name], len(self.outcomes())

        def there() -> bool:
            assert len(self.outcomes()) < known + MANY, f"{name} never comes to {awaited.place}"
            return awaited.reached

        self.until(there, f"{name} was at {awaited.place}")

    def dies(self, name: str) -> None:
        """Wait until the process has been killed at its awaited place."""
        self.comes(name)
        self.processes.processes.pop(name).wait(timeout=60)

    def stops(self, name: str, place: str) -> None:
        """Wait until the process has been stopped by SIGSTOP at `place`."""
        self._before_stop = len(self.outcomes())
        self.places[name].wait_for(place, signal.SIGSTOP)
        self.comes(name)

    def kill(self, name: str) -> None:
        self.processes.kill_one(name)

    def outcomes(self) -> list[str]:
        """Return the outcomes of all saves and restores so far."""
        self.history += self._follow.new()
        return [entry["outcome"] for entry in self.history]

    def aborts(self) -> None:
        """Wait until the save during which a process was stopped is aborted."""

        def aborted() -> bool:
            since = self.outcomes()[self._before_stop :]
            assert len(since) < MANY, f"an attempt outlived its leases: {since}"
            return "aborted" in since

        self.until(aborted, "the attempt was aborted")

    def saves(self) -> None:
        """Wait for a snapshot from a save that begins after this call."""
        known = len(self.outcomes()) + 1  # Skip the save that may already be in flight.
        self.until(lambda: "saved" in self.outcomes()[known:], "another snapshot")

    def start_trainer(self) -> None:
        """Start a replacement trainer, and record which snapshot it must restore."""
        self._newest, self._known = self.newest(), len(self.outcomes())
        self.start("trainer")

    def restores(self) -> None:
        """Wait until the trainer restores the snapshot that was the newest when it started.

        Start a trainer if there is none. A trainer that exits with RestoreFailed is replaced.
        """
        if "trainer" not in self.processes.processes:
            self.start_trainer()
        while "restored" not in self.outcomes()[self._known :]:
            if "trainer" in self.processes.exited():
                assert "RestoreFailed" in self.log("trainer")[-3000:]
                self.start_trainer()
            time.sleep(LOOK_EVERY_S)
        restored = next(
            entry for entry in self.history[self._known :] if entry["outcome"] == "restored"
        )
        assert restored["snapshot"] == self._newest
        assert self.leftovers() == []

    # -- what must hold ------------------------------------------------------------------------

    def newest(self) -> str | None:
        """Verify every published snapshot, and return the one that a restore must choose."""
        found = read_catalog(self.folder.root)
        for snapshot in found.snapshots:
            verify_snapshot(self.folder.root / snapshot.id)
        return found.newest

    def unpublished(self) -> list[str]:
        """Return the unpublished snapshot folders, such as those that a dead trainer left."""
        return [path.name for path in self.folder.root.glob("tmp_*")]

    def leftovers(self) -> list[str]:
        """Return the unpublished and trash folders of earlier trainers."""
        root = self.folder.root
        now = max(path.name[-6:] for path in (root / "lineage").glob("incarnation_*"))
        found = [*root.glob("tmp_*"), *root.glob("trash_*")]
        return [path.name for path in found if f"_{now}-" not in path.name]

    def phases(self) -> dict[str, str]:
        """Return the phase of each server's hold."""
        token = {"Authorization": f"Bearer {TOKEN}"}
        with httpx.Client(headers=token, timeout=60) as http:
            urls = {name: self.folder.url(name) + wire.CAPABILITIES for name in SERVERS}
            return {name: http.get(url).json()["phase"] for name, url in urls.items()}

    def everyone_runs(self) -> bool:
        return self.phases() == dict.fromkeys(SERVERS, "open")

    def finish(self) -> None:
        """Run the job to its end, and check that each rollout was trained exactly once.

        The results must match an undisturbed job's, which shows that each tool effect was applied
        exactly once.
        """
        self.folder.enough.touch()
        self.until(self.folder.ended.exists, "the end")
        anchors = Anchors(self.folder.anchors)
        rows = [row for step in anchors.steps() for row in anchors.read(step)["rows"].items()]
        found = {name: row["result"] for name, row in rows}
        drawn = range(int(self.folder.ended.read_text(encoding="utf-8")))
        assert len(rows) == len(found), "a rollout was trained twice"
        assert found == {f"p{n}_g{g}": result_of(n) for n in drawn for g in range(GROUP)}
        assert self.everyone_runs()
        assert self.leftovers() == []
