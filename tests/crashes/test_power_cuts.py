"""Cuts the power at every write to a root. Nothing is torn, nothing reported as durable is lost, no
number is issued twice, and the next controller can continue.

To show that it can fail, the same search must also detect an fsync that is left out.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import re
import stat
from collections.abc import Callable, Sequence

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable
from quiesce.storage.folder.root import Root
from quiesce.storage.parts.part import HashingWriter
from quiesce.storage.parts.shared_log import SYNC, LogPosition, LogWriter, line_of, lines_after
from tests import sampling
from tests.crashes.block_log import REFUSED
from tests.crashes.disk import Disk, State
from tests.crashes.file_systems import on_each
from tests.crashes.store_workload import Step, StoreWorkload, check

pytestmark = pytest.mark.timeout(3600)  # This allows for running all cases.

LIVES = {
    "saves": "open restore save save prune discard hand_over save",
    "reused folders": "open restore save save prune save prune save prune",
    "died in between": "open restore save save die open restore save prune",
    "went back": "open restore save save go_back save prune",
}


def neighbour(disk: Disk, chance: random.Random) -> Callable[[str], None]:
    """Simulate another writer on the disk, whose fsync makes pending writes durable. It acts at
    only half of the crash points, because more data is unflushed at once without it."""

    def come(_: str) -> None:
        if chance.random() < 0.5:
            durable.write_file(disk.live / f"neighbour{chance.random()}", b"his")

    return come


def strictest(states: Sequence[State], steps: Sequence[Step]) -> list[State]:
    """Return the states with the least data that the disk could have had as each step returned."""
    moments = {min(state.at for state in states if state.at >= step.end) for step in steps}
    return [state for state in states if state.at in moments]


def wrong(disk: Disk, steps: Sequence[Step], state: State) -> str:
    """Describe what is broken after this power cut, or return "" if nothing is."""
    try:
        with disk.after(state) as live:
            asyncio.run(check(live / "root", steps, state.at))
    except (AssertionError, OSError, SnapshotRejected, ValueError) as error:
        return f"{state}: {error!r}"
    return ""


@on_each("power cuts")
@pytest.mark.parametrize("life", LIVES)
def test_snapshots_are_complete_or_absent_and_durable_ones_survive(
    disk: Disk,
    life: str,
    sample: Callable[[Sequence[State], int], list[State]],
    tried: Callable[[], None],
) -> None:
    chance = random.Random(sampling.name())
    with disk:
        lived = StoreWorkload(disk.live / "root", disk.now)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(durable, "crash_point", neighbour(disk, chance))
            asyncio.run(lived.live(LIVES[life]))
        disk.unplug()
        states = list(disk.states(chance))
        for state in {*strictest(states, lived.steps), *sample(states, 20)}:
            tried()
            assert wrong(disk, lived.steps, state) == ""


# -- what the search must find ---------------------------------------------------------------------

fsync = os.fsync


def no_fsync_of_files(patch: pytest.MonkeyPatch) -> None:
    def directories_only(fd: int) -> None:
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            fsync(fd)

    patch.setattr(os, "fsync", directories_only)


def no_fsync_of_the_root(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(durable, "fsync_root", lambda path: None)


def no_fsync_at_the_start(patch: pytest.MonkeyPatch) -> None:
    begin = Root._begin_incarnation

    def hasty(root: Root) -> None:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(os, "fsync", lambda fd: None)
            begin(root)

    patch.setattr(Root, "_begin_incarnation", hasty)


def a_buffer_is_flushed_after_the_fsync(patch: pytest.MonkeyPatch) -> None:
    finish = HashingWriter.finish

    def hasty(file: HashingWriter) -> object:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(durable, "fsync_and_close", lambda fd, path: os.close(fd))
            fsync(file._fd)
            return finish(file)

    patch.setattr(HashingWriter, "finish", hasty)


def the_disk_ignores_flushes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Disk, "unplug", lambda disk: (unplug(disk), disk.forget_flushes()))


unplug = Disk.unplug
Omission = Callable[[pytest.MonkeyPatch], None]
LEFT_OUT: dict[Omission, str] = {
    no_fsync_of_files: "refused",
    no_fsync_of_the_root: "lost",
    no_fsync_at_the_start: "given twice",
    a_buffer_is_flushed_after_the_fsync: "refused",
    the_disk_ignores_flushes: "lost|mount",
}


@on_each("fsyncs left out")
@pytest.mark.parametrize("left_out", LEFT_OUT)
def test_the_search_detects_a_missing_fsync(
    disk: Disk, left_out: Omission, tried: Callable[[], None]
) -> None:
    with disk:
        lived = StoreWorkload(disk.live / "root", disk.now)
        with pytest.MonkeyPatch.context() as patch:
            left_out(patch)
            asyncio.run(lived.live("open restore save"))
            disk.unplug()
        states = strictest(list(disk.states(random.Random(0))), lived.steps)
        found = [wrong(disk, lived.steps, state) for state in states]
        tried()
        assert re.search(LEFT_OUT[left_out], "\n".join(found)), found


@on_each("power cuts after a failed fsync")
def test_the_log_has_the_lines_whose_first_fsync_has_failed(disk, tried):
    contents = [b"before", *(b"%d %b" % (n, REFUSED * 500) for n in range(4)), b"after"]
    with disk:
        writer = LogWriter(disk.live / "logs", "a")
        writer.append([line_of(contents[0]), SYNC])
        with disk.failing():
            writer.append(list(map(line_of, contents[1:-1])))
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                writer.append([SYNC])
        writer.append([line_of(contents[-1]), SYNC])
        synced_at = disk.now()
        writer.close()
        disk.unplug()
        tried()
        with disk.after(disk.worst_at(synced_at)) as live:
            assert [it for _, it in lines_after(live / "logs", LogPosition("a"), None)] == contents
