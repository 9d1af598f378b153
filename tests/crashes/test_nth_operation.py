"""Fails the Nth file operation of a save, a restore and a prune, for each N and each kind of fault.
Faults are injected below storage/. The Gym servers, data plane and controller are real."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import (
    RestoreFailed,
    Saved,
    SnapshotRejected,
)
from quiesce.storage.disk import durable
from quiesce.storage.folder.maintenance import Pruned, PruneRule, prune
from quiesce.storage.folder.reader import verify_snapshot
from quiesce.storage.folder.store import FolderStore
from tests.cluster import ROLLOUTS, TURNS, JobAttempt
from tests.crashes.support import (
    Sample,
    disturbed_save,
    on,
    says_what_failed,
)
from tests.crashes.trainer import SERVERS, DiskFaultTrainer, content_of
from tests.faults.disk import FOR_EVER, Fault, FaultyDisk, descriptors
from tests.folders import folders, newest_id, root_with
from tests.harness.processes import run
from tests.sampling import numbers

STRIDE = 100  # The distance between sampled operations. A save has about 560.
ERRORS = (
    errno.EIO,
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EMFILE,
    errno.EROFS,
    errno.ESTALE,
    errno.EXDEV,
    errno.EACCES,
)
FAULTS = {
    **{f"{errno.errorcode[code]} once": Fault(code) for code in ERRORS},
    **{f"{errno.errorcode[code]} from then on": Fault(code, FOR_EVER) for code in ERRORS},
    "EINTR once": Fault(errno.EINTR),
    "EMFILE for a while": Fault(errno.EMFILE, 40),
    "a short write": Fault(),
    "short writes from then on": Fault(lasting=FOR_EVER),
    "ESTALE once, but the rename happened": Fault(errno.ESTALE, lying=True),
}
# The timeout allows for running all cases.
pytestmark = [pytest.mark.timeout(3600), pytest.mark.usefixtures("quickly")]


@pytest.mark.tries("the Nth file operation of a save fails")
@pytest.mark.sampled(4)
@pytest.mark.parametrize("kind", FAULTS)
def test_a_save_handles_a_failure_of_any_file_operation(
    tmp_path: Path, kind: str, sample: Sample, tried: Callable[[], None]
) -> None:
    async def main() -> None:
        trainer = DiskFaultTrainer(tmp_path / "root")
        await trainer.begin()
        for number in numbers(sample, STRIDE):
            disk = FaultyDisk(number, FAULTS[kind])
            outcome = await disturbed_save(trainer, disk)
            if not disk.reached:
                break
            tried()
        assert isinstance(outcome, Saved)
        assert outcome.durable

    run(main(), seed=1)


@pytest.mark.parametrize("is_new_file", [False, True])
def test_only_an_fsync_of_the_same_unnamed_file_is_a_retry(tmp_path, monkeypatch, is_new_file):
    folder = os.open(tmp_path, os.O_RDONLY)
    disk = FaultyDisk(FOR_EVER, Fault(errno.EIO))
    disk.install(monkeypatch)
    fd = durable.unnamed_file(folder, tmp_path)
    disk.fail_at = disk.count + 1
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        durable.os.fsync(fd)
    if is_new_file:
        os.close(fd)
        fd = durable.unnamed_file(folder, tmp_path)
    durable.os.fsync(fd)
    os.close(fd)
    os.close(folder)
    assert len(disk.synced_again()) == (0 if is_new_file else 1)


@pytest.mark.tries("the Nth file operation of a restore fails")
@pytest.mark.sampled(4)
@pytest.mark.parametrize("kind", FAULTS)
def test_a_restore_handles_a_failure_of_any_file_operation(
    tmp_path: Path, kind: str, sample: Sample, tried: Callable[[], None]
) -> None:
    """The trainer is starting up, and has a draft and trash to clean up. It must never mistake an
    error for an empty root, because it would then start from nothing."""

    async def main() -> None:
        saved, root = tmp_path / "saved", tmp_path / "root"
        trainer = DiskFaultTrainer(saved)
        await trainer.begin()
        newest, applied = folders(saved, "snapshot")[-1], trainer.cluster.applied()
        shutil.copytree(saved / newest, saved / "tmp_000001-000009_0123abcd")
        shutil.copytree(saved / newest, saved / "trash_snapshot_000001-000001_0123abcd")
        for number in numbers(sample, STRIDE):
            shutil.copytree(saved, root)
            disk, life = FaultyDisk(number, FAULTS[kind]), JobAttempt(root, SERVERS)
            try:
                restored = await on(disk, life.engine.restore(if_none="start"))
            except (OSError, RestoreFailed, SnapshotRejected) as error:
                assert disk.reached
                says_what_failed(str(error), disk)
                restored = await life.engine.restore(if_none="start")
            assert restored.snapshot == newest
            assert content_of(root, newest) == trainer.reference
            await life.play()
            assert Counter(applied + life.applied()) == dict.fromkeys(ROLLOUTS, TURNS)
            await life.engine.close()
            assert descriptors(root) == []
            shutil.rmtree(root)
            if not disk.reached:
                break
            tried()

    run(main(), seed=1)


@pytest.mark.tries("the Nth file operation of a prune by hand fails")
@pytest.mark.parametrize("kind", FAULTS)
def test_a_prune_handles_a_failure_of_any_file_operation(
    tmp_path: Path, kind: str, sample: Sample, tried: Callable[[], None]
) -> None:
    """Snapshots reported as deleted are gone, and the rest are intact or in the trash. The next
    prune finishes the work."""
    saved, root = tmp_path / "saved", tmp_path / "root"
    asyncio.run(close(root_with(saved, 3)))
    newest = folders(saved, "snapshot")[-1]
    for number in numbers(sample, stride=25):
        shutil.copytree(saved, root)
        disk, pruned = FaultyDisk(number, FAULTS[kind]), list[Pruned]()
        with pytest.MonkeyPatch.context() as patch:
            disk.install(patch)
            try:
                pruned = prune(root, PruneRule(keep=1), now_s=0.0)
            except (OSError, SnapshotRejected) as error:
                says_what_failed(str(error), disk)
        there = folders(root, "snapshot")
        for snapshot in there:
            verify_snapshot(root / snapshot)
        for entry in pruned:
            left = [name for name in os.listdir(root) if entry.seen.id in name]
            assert (entry.problem is None) == (left == []), (entry, left)
        prune(root, PruneRule(keep=1), now_s=0.0)
        assert asyncio.run(newest_id(root)) == newest
        assert folders(root, "snapshot") == [newest]
        assert folders(root, "trash") == descriptors(root) == []
        shutil.rmtree(root)
        if not disk.reached:
            break
        tried()
    assert len(pruned) == 2


async def close(opening: Awaitable[FolderStore]) -> None:
    await (await opening).close()
