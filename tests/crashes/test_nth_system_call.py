"""A real process gets an error or SIGKILL at its Nth system call while it saves or restores."""

from __future__ import annotations

import logging
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Restored, RestoreFailed, Saved
from tests.cluster import JobAttempt
from tests.crashes.traced import WORKS, Call, Ended, calls_on, traced
from tests.crashes.trainer import SERVERS, DiskFaultTrainer, content_of
from tests.folders import folders
from tests.harness.processes import run

ERRORS = ("EIO", "ENOSPC", "EDQUOT", "EMFILE", "EROFS", "ESTALE")
SAMPLE = 4  # The number of system calls tried for each kind of fault and operation.
Sample = Callable[[Sequence[Any], int], list[Any]]
pytestmark = [pytest.mark.timeout(3600), pytest.mark.xdist_group("system calls")]


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DiskFaultTrainer]:
    """Save two snapshots, and yield the closed trainer that took them."""
    if not can_trace():
        pytest.skip("needs strace, and leave to trace other processes (ptrace)")
    logging.disable()
    trainer = DiskFaultTrainer(tmp_path_factory.mktemp("saved") / "root")

    async def main() -> None:
        await trainer.begin()
        await trainer.cluster.engine.close()

    run(main(), seed=1)
    yield trainer
    logging.disable(logging.NOTSET)


def can_trace() -> bool:
    if shutil.which("strace") is None:
        return False
    return subprocess.run(["strace", "-qq", "-o", "/dev/null", "true"], check=False).returncode == 0


class Root:
    """Makes a fresh copy of the saved root for each run, always at the same path. `reference` is
    the expected content of a snapshot taken in such a copy."""

    def __init__(self, saved: DiskFaultTrainer, folder: Path) -> None:
        self.saved, self.path, self._log = saved, folder / "root", folder / "strace"
        self.known = folders(saved.root, "snapshot")

    def traced(self, work: str, inject: str = "") -> Ended:
        shutil.rmtree(self.path, ignore_errors=True)
        shutil.copytree(self.saved.root, self.path)
        return traced(work, self.path, self._log, inject)

    def calls(self, work: str) -> list[Call]:
        found = calls_on(self.path, self.traced(work).log)
        assert {"openat", "fsync", "renameat2", "write"} <= {call.name for call in found}
        self.reference = content_of(self.path, folders(self.path, "snapshot")[-1])
        return found

    def check(self) -> None:
        """Check each snapshot, and that a new trainer restores the newest, cleans up and saves."""
        there = folders(self.path, "snapshot")
        assert len(there) >= len(self.known), "retention keeps two"
        for snapshot in there:
            known = snapshot in self.known
            assert content_of(self.path, snapshot) == (self.saved if known else self).reference

        async def main() -> None:
            cluster = JobAttempt(self.path, SERVERS, answers=0)
            assert (await cluster.engine.restore()).snapshot == there[-1]
            assert folders(self.path, "tmp") == folders(self.path, "trash") == []
            await cluster.play()
            assert isinstance(await cluster.engine.save(), Saved)
            await cluster.engine.close()

        run(main(), seed=1)


@pytest.fixture
def root(saved: DiskFaultTrainer, tmp_path: Path) -> Root:
    return Root(saved, tmp_path)


@pytest.mark.tries("the Nth system call fails")
@pytest.mark.parametrize("work", WORKS)
def test_a_failed_system_call_leaves_the_root_usable(
    root: Root, work: str, sample: Sample, tried: Callable[[], None]
) -> None:
    """The reported outcome is accurate, and the next attempt in the same process succeeds."""
    for call, error in sample([*zip(root.calls(work), cycle(ERRORS), strict=False)], SAMPLE):
        ended = root.traced(work, f"{call.name}:error={error}:when={call.number}")
        assert ended.reached, (call, error)
        new = set(folders(root.path, "snapshot")) - set(root.known)
        if work == "save":
            assert len(new) == 1 + (ended.label is Saved), (call, error, ended.label)
        else:
            assert ended.label in (Restored, RestoreFailed)
            assert not new
        root.check()
        tried()


@pytest.mark.tries("SIGKILL at the Nth system call")
@pytest.mark.parametrize("work", WORKS)
def test_a_kill_at_a_system_call_leaves_the_root_usable(
    root: Root, work: str, sample: Sample, tried: Callable[[], None]
) -> None:
    for call in sample(root.calls(work), SAMPLE):
        ended = root.traced(work, f"{call.name}:signal=SIGKILL:when={call.number}")
        assert ended.label is None, call
        assert len(folders(root.path, "tmp")) <= 1
        root.check()
        tried()


def test_a_fault_that_never_fires_is_not_counted_as_reached(root: Root) -> None:
    """Otherwise the two tests above could pass without ever injecting a fault."""
    fsyncs = sum(call.name == "fsync" for call in root.calls("restore"))
    assert not root.traced("restore", f"fsync:error=EIO:when={fsyncs + 1}").reached
    assert root.traced("restore", f"fsync:error=EIO:when={fsyncs}").reached
