"""`summary.json`."""

import errno
import json
from pathlib import Path

import pytest

from quiesce.run.summary import SUMMARY_FILE, BatchSummary


def test_a_full_disk_leaves_the_earlier_summary(tmp_path, monkeypatch):
    def write_nothing(path, _):
        path.write_bytes(b"")
        raise OSError(errno.ENOSPC, "No space left on device")

    BatchSummary(samples=1).write(tmp_path, {})
    monkeypatch.setattr(Path, "write_text", write_nothing)
    with pytest.raises(OSError, match="No space"):
        BatchSummary(samples=1).write(tmp_path, {})
    assert json.loads((tmp_path / SUMMARY_FILE).read_text())["tasks"] == 0
