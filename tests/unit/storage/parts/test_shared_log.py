"""A log that many processes write without a lock loses no line that it has accepted (F12)."""

import contextlib
import errno
import multiprocessing
import os
import tempfile
from collections import defaultdict
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quiesce.storage.parts.shared_log import (
    LogPosition,
    LogReader,
    LogWriter,
    key_of_log,
    line_of,
    lines_after,
    read_lines,
)
from quiesce.util import portable


def writer_in(root, segment_bytes=200):
    return LogWriter(root / "logs", "log", segment_bytes)


def new_lines(reader):
    found = []
    reader.read_new(lambda _, content, place: found.append(content))
    return found


def segments_in(root):
    return sorted(root.glob("logs/log/*"))


@given(st.lists(st.tuples(st.sampled_from([0, 1, 2, "tear", "read"]), st.integers(1, 210))))
def test_the_reader_gets_exactly_the_accepted_lines_in_order(steps):
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        writers = [writer_in(root) for _ in range(3)]
        reader = LogReader(writers[0])
        accepted = []
        found = []
        for action, size in [(0, 1), *steps]:
            if action == "read":
                found += new_lines(reader)
                assert found == accepted
                assert len(segments_in(root)) == 1
            elif action == "tear":
                with segments_in(root)[-1].open("ab") as file:
                    file.write(b"\n12345678 ".ljust(size, b"t")[:size])
            else:
                writers[action].append([line_of(b"x" * size)])
                accepted.append(b"x" * size)
        assert found + new_lines(reader) == accepted
        reader.close()
        assert not any(root.iterdir())


def append_many(writer, name):
    lines = [b"%b %d" % (name * 5000, number) for number in range(100)]
    for line in lines:
        writer.append([line_of(line)])
    return lines


def test_processes_append_while_the_reader_deletes_segments(tmp_path):
    writer = writer_in(tmp_path, 20_000)
    reader = LogReader(writer)
    found = []
    with multiprocessing.get_context("spawn").Pool(3) as pool:
        work = pool.starmap_async(append_many, [(writer, name) for name in (b"a", b"b", b"c")])
        while not work.ready():
            found += new_lines(reader)
            work.wait(0.001)
    found += new_lines(reader)
    assert len(set(found)) == 300
    assert set(found) == {line for lines in work.get() for line in lines}
    reader.close()


def test_a_short_write_on_a_full_disk_harms_no_other_line(tmp_path, monkeypatch):
    writer = writer_in(tmp_path)
    write = os.write
    room = [15]

    def write_some(fd, data):
        if not room:
            raise OSError(errno.ENOSPC, "full")
        return write(fd, data[: room.pop()])

    with monkeypatch.context() as patch, pytest.raises(OSError, match="full"):
        patch.setattr(os, "write", write_some)
        writer.append([line_of(b"this does not fit")])
    writer.append([line_of(b"next")])
    assert new_lines(LogReader(writer)) == [b"next"]


def places_in(reader):
    places = {}
    reader.read_new(lambda line_id, _, place: places.update({line_id: place}))
    return places


def contents(reader, places):
    return {content for _, content in read_lines(reader.open_segment, places)}


def test_a_damaged_line_is_never_content(tmp_path):
    reader = LogReader(writer := writer_in(tmp_path))
    writer.append([line_of(b"reward 1"), line_of(b"reward 2"), line_of(b"intact")])
    places = places_in(reader)
    [path] = segments_in(tmp_path)
    flipped = path.read_bytes().replace(b"reward 1", b"reward 0")
    path.write_bytes(flipped.replace(line_of(b"reward 2"), line_of(b"reward 3")))
    assert contents(reader, places) == {b"intact"}


def test_an_unreadable_block_costs_only_its_lines(tmp_path, monkeypatch):
    reader = LogReader(writer := writer_in(tmp_path, 1 << 20))
    writer.append(list(map(line_of, [b"before", b"x" * 9000, b"after"])))
    pread = os.pread

    def fail_at_bad_sector(fd, size, offset):
        if offset <= 5000 < offset + size:
            raise OSError(errno.EIO, "bad sector")
        return pread(fd, size, offset)

    monkeypatch.setattr(os, "pread", fail_at_bad_sector)
    assert new_lines(reader) == [b"before", b"after"]


batches = st.lists(st.sampled_from([b"a", b"b", b"c", b"d" * 150]), min_size=1, max_size=3)


@mock.patch.object(portable, "is_on_local_disk", mock.Mock(return_value=False))
@given(st.lists(st.tuples(st.integers(0, 1), batches, st.none() | st.integers(0, 100))))
@example([(0, [b"a", b"b"], 0), (0, [b"c", b"b"], None)])
@example([(0, [b"a", b"a"], 0), (0, [b"a"], None)])
def test_lines_that_disappear_after_they_were_read_hide_no_later_line(steps):
    """As on NFS, an fsync fails, and the file keeps only some bytes of that write."""
    with tempfile.TemporaryDirectory() as folder:
        writers = [writer_in(Path(folder)) for _ in range(2)]
        reader = LogReader(writers[0])
        places = {}
        accepted = set()
        synced = defaultdict(int)

        def fsync(kept_bytes, fd):
            path = os.readlink(f"/proc/self/fd/{fd}")
            if kept_bytes is not None:
                places.update(places_in(reader))
                os.ftruncate(fd, min(os.fstat(fd).st_size, synced[path] + kept_bytes))
                raise OSError(errno.ENOSPC, "full")
            synced[path] = os.fstat(fd).st_size

        for writer, batch, kept_bytes in steps:
            lines = [b"%b%d" % (line, len(accepted)) for line in batch]
            with mock.patch("os.fsync", partial(fsync, kept_bytes)), contextlib.suppress(OSError):
                writers[writer].append(list(map(line_of, lines)))
                assert kept_bytes is None
                accepted.update(lines)
        assert contents(reader, places | places_in(reader)) >= accepted
        reader.close()


@pytest.mark.parametrize("root_key", [None, b"k" * 32])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_the_tail_passes_a_line_that_was_cut_off_only_if_it_was_repeated(
    tmp_path, root_key, is_repeated
):
    writer = LogWriter(tmp_path, "a", key=key_of_log(root_key, "a"))
    writer.append([line_of(b"cut off")])
    [segment] = tmp_path.glob("a/*")
    attempt = segment.read_bytes()
    for size_bytes in range(2, len(attempt) - 1):
        segment.write_bytes(attempt[:size_bytes])
        writer.append([line_of(b"of another writer")])
        writer.append([line_of(b"cut off")] * is_repeated + [line_of(b"last")])
        found = [content for _, content in lines_after(tmp_path, LogPosition("a"), root_key)]
        if is_repeated:
            assert found == [b"of another writer", b"cut off", b"last"]
        elif size_bytes > 2 + 32:  # A shorter fragment is no trace of a line that has counted.
            assert found == []
    writer.close()
