"""A file of lines loses none and doubles none, whenever the disk reports its errors (F13)."""

import contextlib
import errno
import os
import tempfile
from pathlib import Path
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from quiesce.storage.disk import appender
from quiesce.storage.disk.line_file import LineFile

FULL = OSError(errno.ENOSPC, "full")


@given(st.lists(st.sets(st.sampled_from(["write", "fsync", "ftruncate"]))))
def test_each_line_is_stored_once_and_can_be_read_meanwhile(failing_calls):
    with tempfile.TemporaryDirectory() as folder:
        file = LineFile(Path(folder, "lines"))
        file.open()
        lines = {}
        for number, failing in enumerate([*failing_calls, set()]):
            line = b"line %d\n" % number
            lines[file.append(line)] = line
            with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
                for name in failing:
                    stack.enter_context(mock.patch.object(os, name, side_effect=FULL))
                file.sync()
                assert not failing & {"write", "fsync"}
            assert all(file.read(offset, len(line)) == line for offset, line in lines.items())
        assert list(file.lines()) == list(lines.values())
        file.close()


async def test_a_flush_waits_until_the_disk_has_room(tmp_path, monkeypatch):
    monkeypatch.setattr(appender, "RETRY_EVERY_S", 0)
    (tmp_path / "lines").write_bytes(b"old\n")
    with contextlib.closing(LineFile(tmp_path / "lines")) as file:
        file.open()
        file.append(b"new\n")
        with mock.patch.object(os, "fsync", side_effect=[FULL, FULL, None]) as fsync:
            await file.flush()
    assert (fsync.call_count, file.path.read_bytes()) == (3, b"old\nnew\n")
