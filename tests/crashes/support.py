"""Disturbs one disk operation of a save, and checks what remains."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import Aborted, Saved, SaveOutcome, Skipped
from tests.crashes.trainer import DiskFaultTrainer
from tests.faults.disk import FaultyDisk
from tests.folders import folders

Sample = Callable[[Sequence[Any], int], list[Any]]
Tried = Callable[[], None]
HEALS_AFTER_S = 200.0  # This is longer than every deadline.


async def disturbed_save(trainer: DiskFaultTrainer, disk: FaultyDisk) -> SaveOutcome:
    """Save on the faulty disk, and check everything that must hold afterwards."""
    known = folders(trainer.root, "snapshot")
    outcome = await on(disk, trainer.cluster.engine.save())
    await trainer.check(outcome, known)
    assert not getattr(outcome, "unreleased", {})
    check_durable(disk, outcome, trainer.root)
    if isinstance(outcome, Aborted):
        says_what_failed(outcome.cause.detail, disk)
    elif isinstance(outcome, Skipped):
        says_what_failed(outcome.detail, disk)
    await trainer.save_well()
    await trainer.check_start()
    return outcome


async def on[T](disk: FaultyDisk, work: Awaitable[T]) -> T:
    """Await `work` with the faulty disk installed. The disk is healthy again afterwards."""
    healing = asyncio.get_running_loop().call_later(HEALS_AFTER_S, disk.heal)
    with pytest.MonkeyPatch.context() as patch:
        disk.install(patch)
        try:
            return await work
        finally:
            healing.cancel()


def check_durable(disk: FaultyDisk, outcome: SaveOutcome, root: Path) -> None:
    """Check that a snapshot relies on no fsync that was retried after a failure. After one server's
    fsync fails, another may still fsync their shared parent folder. For the root, the first fsync
    after the rename decides whether the snapshot is durable."""
    if isinstance(outcome, Saved):
        assert disk.synced_again() == []
        published = disk.log.index(("rename", str(root / outcome.snapshot), True))
        of_root = [fine for what, path, fine in disk.log[published:] if path == str(root)]
        assert outcome.durable == (of_root[:1] == [True])


def says_what_failed(text: str, disk: FaultyDisk) -> None:
    """Check that the message names the operation, the reason for its failure, and the path."""
    assert re.search(rf"\w[\w ]+: {os.strerror(disk.fault.code)}.*: '.+'", text), text
