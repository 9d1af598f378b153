"""The test's side of a small job (tests.kills.processes): starts it, kills it, looks at what is
left."""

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

from quiesce._monitoring.history import HISTORY
from quiesce.demo.events import LogTail
from quiesce.demo.processes import ProcessGroup, free_ports
from quiesce.demo.trainer import Anchors
from quiesce.participants.gym.protocol import wire
from quiesce.storage.folder.maintenance import read_catalog
from quiesce.storage.folder.reader import verify_snapshot
from tests.harness.job import result_of
from tests.kills.places import Places
from tests.kills.processes import GROUP, SERVERS, TOKEN, JobFolder

LOOK_EVERY_S = 0.01
MANY = 50  # attempts: what has not happened by then never will
# Nothing here ends an attempt because the machine is slow; a test that wants that says so.
PATIENT: dict[str, Any] = {
    "snapshot_attempt_interval_s": 0.1,
    "drain": "none",
    "max_consecutive_failures": 10_000,
}


class SubprocessJob:
    """Its processes are started one by one; `stop` ends those that live."""

    MODULE = "tests.kills.processes"

    def __init__(self, path: Path, **engine: Any) -> None:
        names = ["model", "sink", *SERVERS]
        ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.folder = JobFolder(path, ports, PATIENT | engine)
        said = {"ports": ports, "engine": self.folder.engine}
        (path / "job.json").write_text(json.dumps(said), encoding="utf-8")
        self.places = {name: Places(path, name) for name in ("trainer", *SERVERS)}
        self.processes = ProcessGroup(path / "logs")
        self._forkserver = self.processes.start_forkserver(
            self.MODULE, (), env={}, python=sys.executable
        )
        self._newest: str | None = None
        self._known = 0  # of when the trainer was started
        self._before_stop = 0
        self._follow, self.history = LogTail(self.folder.root / HISTORY), list[dict[str, Any]]()

    def start(self, *names: str, env: Mapping[str, str] = MappingProxyType({})) -> None:
        for name in names:
            self.processes.fork(name, self._forkserver, name, str(self.folder.path), env=env)

    def stop(self) -> None:
        """What they said is shown if the test fails."""
        self.processes.kill()
        for name in (*SERVERS, "trainer"):
            print(f"-- {name}", self.log(name)[-6000:], sep="\n")

    def log(self, name: str) -> str:
        """Nothing, of one that was never started."""
        path = self.folder.path / "logs" / f"{name}.log"
        return path.read_text(errors="replace") if path.is_file() else ""

    # -- waiting -------------------------------------------------------------------------------

    def until(self, reached: Callable[[], Any], what: str) -> None:
        """Raises AssertionError when somebody has ended whom nobody killed."""
        while not reached():
            gone = list(self.processes.exited())
            assert not gone or reached(), f"{gone} ended before {what}"
            time.sleep(LOOK_EVERY_S)

    def comes(self, name: str) -> None:
        """Until it is at the place that it is awaited at. Nobody needs many attempts for that."""
        awaited, known = self.places[name], len(self.outcomes())

        def there() -> bool:
            assert len(self.outcomes()) < known + MANY, f"{name} never comes to {awaited.place}"
            return awaited.reached

        self.until(there, f"{name} was at {awaited.place}")

    def dies(self, name: str) -> None:
        """Until it was killed at its place."""
        self.comes(name)
        self.processes.processes.pop(name).wait(timeout=60)

    def stops(self, name: str, place: str) -> None:
        """Until it stands still there, by SIGSTOP."""
        self._before_stop = len(self.outcomes())
        self.places[name].wait_for(place, signal.SIGSTOP)
        self.comes(name)

    def kill(self, name: str) -> None:
        self.processes.kill_one(name)

    def outcomes(self) -> list[str]:
        """Of the saves and restores up to now."""
        self.history += self._follow.new()
        return [entry["outcome"] for entry in self.history]

    def aborts(self) -> None:
        """The attempt in which somebody stood still."""

        def aborted() -> bool:
            since = self.outcomes()[self._before_stop :]
            assert len(since) < MANY, f"an attempt outlived its leases: {since}"
            return "aborted" in since

        self.until(aborted, "the attempt was aborted")

    def saves(self) -> None:
        """One more snapshot, of an attempt that begins from now on."""
        known = len(self.outcomes()) + 1  # the one under way may have begun before
        self.until(lambda: "saved" in self.outcomes()[known:], "another snapshot")

    def start_trainer(self) -> None:
        """Another one, after the first."""
        self._newest, self._known = self.newest(), len(self.outcomes())
        self.start("trainer")

    def restores(self) -> None:
        """The trainer, a new one if there is none, goes on from the snapshot that was the newest
        when it was started. If it cannot it ends, as it should, and there is another one."""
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
        """What a restore has to choose. Everything that is published is whole."""
        found = read_catalog(self.folder.root)
        for snapshot in found.snapshots:
            verify_snapshot(self.folder.root / snapshot.id)
        return found.newest

    def unpublished(self) -> list[str]:
        """What a dead trainer was writing."""
        return [path.name for path in self.folder.root.glob("tmp_*")]

    def leftovers(self) -> list[str]:
        """Unpublished folders and trash of trainers before this one."""
        root = self.folder.root
        now = max(path.name[-6:] for path in (root / "lineage").glob("incarnation_*"))
        found = [*root.glob("tmp_*"), *root.glob("trash_*")]
        return [path.name for path in found if f"_{now}-" not in path.name]

    def phases(self) -> dict[str, str]:
        """Of the servers' holds."""
        token = {"Authorization": f"Bearer {TOKEN}"}
        with httpx.Client(headers=token, timeout=60) as http:
            urls = {name: self.folder.url(name) + wire.CAPABILITIES for name in SERVERS}
            return {name: http.get(url).json()["phase"] for name, url in urls.items()}

    def everyone_runs(self) -> bool:
        return self.phases() == dict.fromkeys(SERVERS, "open")

    def finish(self) -> None:
        """To the end: each prompt's rollouts were trained once, and ended as if nobody had ever
        been killed, which also shows that each effect was there once."""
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
