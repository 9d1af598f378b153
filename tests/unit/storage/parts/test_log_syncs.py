"""When the row log is synced, and what a power cut or a failed fsync leaves of it (F13.2)."""

import errno
import os
import tempfile
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.storage.parts import shared_log
from quiesce.storage.parts.shared_log import SYNC, LogPosition, LogWriter, line_of, lines_after
from quiesce.util import portable
from tests.jobs.model import wait_until


class Disk:
    """Knows what an fsync has covered. One that fails drops the rest, as Linux does."""

    def __init__(self, root):
        self.folder = root / "logs"
        self.synced = {}
        self.is_failing = False
        self.writers = []

    def writer(self):
        self.writers.append(LogWriter(self.folder, "a", 400))
        return self.writers[-1]

    def fsync(self, fd):
        path = Path(portable.path_to(fd)).resolve()
        if path.parent.parent != self.folder:  # Another test has left this sync behind.
            return
        if self.is_failing:
            path.write_bytes(self.synced.get(path, b"").ljust(path.stat().st_size, b"\0"))
            raise OSError(errno.EIO, "bad disk")
        self.synced[path] = path.read_bytes()

    def after_power_cut(self, kept_block=None):
        """Return the log's lines. Of the unsynced blocks, at most one has reached the disk."""
        for writer in self.writers:
            writer.close()
        for path in self.folder.glob("a/*"):
            kept = self.synced.get(path, b"")
            if kept_block is not None:
                start = len(kept) + 100 * kept_block
                if block := path.read_bytes()[start : start + 100]:
                    kept = kept.ljust(start, b"\0") + block
            path.write_bytes(kept)
        return [content for _, content in lines_after(self.folder, LogPosition("a"), None)]


@pytest.fixture(autouse=True)
def no_background_syncs(monkeypatch):
    monkeypatch.setattr(portable, "is_on_local_disk", lambda _: True)
    monkeypatch.setattr(shared_log, "DAEMONS", mock.Mock())


@pytest.fixture
def disk(tmp_path, monkeypatch):
    disk = Disk(tmp_path)
    monkeypatch.setattr(os, "fsync", disk.fsync)
    return disk


@pytest.mark.parametrize("is_local", [False, True])
def test_an_append_waits_for_its_fsync_unless_the_disk_is_local(is_local, disk, monkeypatch):
    monkeypatch.setattr(portable, "is_on_local_disk", lambda _: is_local)
    disk.writer().append([line_of(b"turn")])
    assert disk.after_power_cut() == ([] if is_local else [b"turn"])


def test_an_append_waits_for_its_fsync_if_the_file_lacks_its_write(disk):
    writer = disk.writer()
    writer.append([line_of(b"first")])
    disk.is_failing = True
    with (
        mock.patch("os.write", lambda fd, data: os.lseek(fd, len(data), os.SEEK_END) and len(data)),
        pytest.raises(OSError, match="bad disk"),
    ):
        writer.append([line_of(b"dropped")])
    disk.is_failing = False
    writer.append([line_of(b"second")])
    assert disk.after_power_cut() == [b"first", b"second"]


def test_lines_are_synced_in_the_background(tmp_path, monkeypatch):
    monkeypatch.undo()
    disk = Disk(tmp_path)
    monkeypatch.setattr(os, "fsync", disk.fsync)
    monkeypatch.setattr(shared_log, "SYNC_DELAY_S", 0.01)
    writer = disk.writer()
    for turn in (b"first", b"second"):
        writer.append([line_of(turn)])
        wait_until(lambda turn=turn: turn in b"".join(disk.synced.values()))
    assert disk.after_power_cut() == [b"first", b"second"]


steps = st.lists(st.tuples(st.integers(0, 2), st.none() | st.integers(1, 300)), max_size=20)


@given(steps, st.none() | st.integers(0, 4))
def test_a_power_cut_leaves_a_prefix_with_all_lines_before_a_sync(steps, kept_block):
    with tempfile.TemporaryDirectory() as folder:
        disk = Disk(Path(folder))
        writers = [disk.writer() for _ in range(3)]
        accepted = []
        synced = 0
        with mock.patch("os.fsync", disk.fsync):
            for writer, size in steps:
                if size is None:
                    writers[writer].append([SYNC])
                    synced = len(accepted)
                else:
                    accepted.append(b"%d%b" % (len(accepted), b"x" * size))
                    writers[writer].append([line_of(accepted[-1])])
        found = disk.after_power_cut(kept_block)
    assert found == accepted[: max(len(found), synced)]


def test_lines_keep_their_places_if_their_fsync_fails_later(disk):
    writers = [disk.writer(), disk.writer()]
    for number in range(4):
        writers[number % 2].append([line_of(b"%d" % number)])
    disk.is_failing = True
    for writer in writers:
        for line in (SYNC, line_of(b"refused")):
            with pytest.raises(OSError, match="bad disk"):
                writer.append([line])
    disk.is_failing = False
    for writer in writers:
        writer.append([SYNC])
    writers[0].append([line_of(b"4"), SYNC])
    assert disk.after_power_cut() == [b"0", b"1", b"2", b"3", b"4"]
