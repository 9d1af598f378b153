"""Shows that each check in `disturbed_save` can fail, by planting the bug that the check is meant
to catch."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from attrs import frozen

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable
from quiesce.storage.folder.draft import Publisher
from quiesce.storage.folder.root import Root
from quiesce.storage.parts import part
from tests.crashes.support import disturbed_save
from tests.crashes.trainer import DiskFaultTrainer
from tests.faults.disk import FOR_EVER, Fault, FaultyDisk
from tests.harness.processes import run

pytestmark = pytest.mark.usefixtures("quickly")


@frozen
class Planted:
    """A planted bug that replaces `owner.name` with `instead`. Given the names of all operations in
    a save, `at` returns the number of the one that fails."""

    owner: Any
    name: str
    instead: Any
    at: Callable[[Sequence[str]], int]
    fault: Fault


def first(name: str, after: str = "mkdir") -> Callable[[Sequence[str]], int]:
    """Select the first `name` operation after `after`. Like `FaultyDisk`, count from 1."""
    return lambda names: names.index(name, names.index(after)) + 1


def last_before_publish(names: Sequence[str]) -> int:
    """Return the number of the seal's last fsync, whose failure always aborts the save."""
    before = names[: names.index("renameat2")]
    return max(number for number, name in enumerate(before, 1) if name == "fsync")


def again(path: Path) -> None:
    try:
        fsync_directory(path)
    except OSError:
        fsync_directory(path)


def write_once(fd: int, data: bytes, _: object) -> None:
    durable.os.write(fd, data)


@contextlib.contextmanager
def silent(*_: object) -> Any:
    yield


fsync_directory = durable.fsync_directory
EIO = Fault(errno.EIO)
PLANTED = {
    "a failed fsync is tried again": Planted(
        durable, "fsync_directory", again, lambda names: names.index("renameat2") - 5, EIO
    ),
    "durable is said without knowing": Planted(
        Publisher, "_make_durable", lambda *_: True, first("fsync", "renameat2"), EIO
    ),
    "an error of the rename is believed": Planted(
        Publisher,
        "_outcome",
        lambda *_: False,
        first("renameat2"),
        Fault(errno.ESTALE, lying=True),
    ),
    "a short write is taken for a whole one": Planted(
        durable, "write_all", write_once, first("write"), Fault()
    ),
    "a part stays open": Planted(part.PartFolder, "drop", lambda _: None, first("fsync"), EIO),
    "nothing is swept": Planted(
        Root, "_sweep", lambda _: None, first("fsync"), Fault(errno.EIO, FOR_EVER)
    ),
    "an error does not say what failed": Planted(
        durable, "error_context", silent, last_before_publish, EIO
    ),
}


@pytest.mark.tries("a planted fault is found")
@pytest.mark.parametrize("what", PLANTED)
def test_a_planted_bug_is_detected(tmp_path: Path, what: str, tried: Callable[[], None]) -> None:
    planted = PLANTED[what]

    async def main() -> None:
        trainer = DiskFaultTrainer(tmp_path / "root")
        await trainer.begin()
        whole = FaultyDisk(0, Fault())
        await disturbed_save(trainer, whole)
        disk = FaultyDisk(planted.at(whole.names), planted.fault)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(planted.owner, planted.name, planted.instead)
            with pytest.raises((AssertionError, SnapshotRejected)):
                await disturbed_save(trainer, disk)
        assert disk.failed
        tried()

    run(main(), seed=1)
