"""A log that many processes write without a lock loses no line that it has accepted (F12)."""

import errno
import multiprocessing
import os
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.storage.parts.shared_log import LogReader, LogWriter, read_lines


def writer_in(root, segment_bytes=200):
    return LogWriter(root / "logs", "log", segment_bytes)


def new_lines(reader):
    found = []
    reader.read_new(lambda *line: found.append(line))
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
                accepted.append((*writers[action].append([b"x" * size]), b"x" * size))
        assert found + new_lines(reader) == accepted
        reader.close()
        assert not any(root.iterdir())


def append_many(writer, name):
    lines = [b"%b %d" % (name * 5000, number) for number in range(300)]
    return list(zip(writer.append(lines), lines, strict=True))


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
    assert len(found) == 900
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
        writer.append([b"this does not fit"])
    [position] = writer.append([b"next"])
    assert new_lines(LogReader(writer)) == [(position, b"next")]


def test_a_damaged_line_is_an_error_and_never_content(tmp_path):
    writer = writer_in(tmp_path)
    positions = writer.append([b"reward 1"])
    [path] = segments_in(tmp_path)
    path.write_bytes(path.read_bytes().replace(b"reward 1", b"reward 0"))
    with pytest.raises(OSError, match="no longer holds"):
        list(read_lines(LogReader(writer).open_segment, positions))
