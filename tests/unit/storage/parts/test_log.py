"""Records that snapshots share. Each snapshot is complete on its own, regardless of what happens
to other snapshots or to the process (F8)."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable
from quiesce.storage.parts.log import MAX_SEGMENTS, SegmentedRecords
from quiesce.storage.parts.part import PartFolder, SavedFolder

PART = "gym/agent/a0"
SAVES = 400


class Writer:
    """Saves a dictionary repeatedly, as a Gym server does. With `small_bytes=0`, even small
    segments are carried over to the next snapshot."""

    def __init__(self, root: Path) -> None:
        self.root, self.log, self.saves = root, SegmentedRecords("turns", small_bytes=0), 0

    def ahead(self, records: dict[str, int]) -> None:
        directory_fd = durable.open_below(self.root, ())
        self._write(records, durable.unnamed_file(directory_fd, self.root), compact=True)
        durable.close(directory_fd)

    def save(self, records: dict[str, int]) -> str:
        self.saves += 1
        snapshot, draft = (f"{kind}_000001-{self.saves:06}" for kind in ("snapshot", "tmp"))
        (self.root / f"{draft}_abcdef01").mkdir()
        with PartFolder(self.root, f"{draft}_abcdef01", PART) as part:
            self._write(records, part.unnamed())
            self.log.link_into(part)
        (self.root / f"{draft}_abcdef01").rename(self.root / snapshot)
        self.files = part.files
        return snapshot

    def _write(self, records: dict[str, int], fd: int, *, compact: bool = False) -> None:
        self.written = self.log.stale(records, compact=compact)
        writing = self.log.writing(fd)
        try:
            for key in self.written:
                writing.add(key, records[key], _line(key, records[key]))
            writing.end()
        finally:
            writing.drop()

    def read(self, snapshot: str) -> dict[str, int]:
        saved = SavedFolder(self.root, snapshot, PART, self.files)
        found = [(record["key"], record["value"]) for record in saved.records("turns")]
        assert len(dict(found)) == len(found)
        return dict(found)


def _line(key: str, value: int) -> bytes:
    return json.dumps({"key": key, "value": value}).encode() + b"\n"


@pytest.fixture
def writer(tmp_path):
    return Writer(tmp_path)


def test_only_changed_records_are_written_and_all_records_are_read(writer):
    records = {f"r{n}": n for n in range(100)}
    writer.save(records)
    assert len(writer.written) == 100
    assert [entry.path for entry in writer.files] == [f"{PART}/turns.jsonl"]
    records |= {"r3": 33, "new": 1}
    del records["r7"]
    snapshot = writer.save(records)
    assert writer.written == ["r3", "new"]
    assert writer.read(snapshot) == records


def test_saving_no_records_writes_an_empty_file(writer):
    snapshot = writer.save({})
    assert writer.read(snapshot) == {}
    assert [entry.path for entry in writer.files] == [f"{PART}/turns.jsonl"]


def test_snapshots_share_unchanged_records_but_do_not_depend_on_each_other(writer, tmp_path):
    records = {f"r{n}": n for n in range(10)}
    first = writer.save(records)
    second = writer.save(records | {"r1": 0})
    old, shared = (tmp_path / first / PART / "turns.jsonl", tmp_path / second / PART)
    assert old.stat().st_ino in {file.stat().st_ino for file in shared.iterdir()}
    shutil.rmtree(tmp_path / first)
    assert writer.read(second) == records | {"r1": 0}


def test_records_written_ahead_are_not_written_again_in_the_pause(writer):
    records = {f"r{n}": n for n in range(10)}
    writer.ahead(records)
    records["r4"] = 44
    snapshot = writer.save(records)
    assert writer.written == ["r4"]
    assert writer.read(snapshot) == records


def test_a_save_is_complete_after_an_aborted_save_deleted_the_only_links(writer, tmp_path):
    """The aborted save's folder is gone. A file with no name cannot be linked, so it is copied."""
    records = {f"r{n}": n for n in range(10)}
    shutil.rmtree(tmp_path / writer.save(records))
    second = writer.save(records)
    assert writer.written == []
    assert writer.read(second) == records
    third = writer.save(records)  # This save links to the copy.
    inodes = [
        (tmp_path / snapshot / PART / "turns.jsonl").stat().st_ino for snapshot in (second, third)
    ]
    assert inodes[0] == inodes[1]


def test_without_links_everything_is_copied(writer, monkeypatch):
    monkeypatch.setattr(durable, "link", lambda *_: False)
    for value in range(3):
        records = {"r1": value, "r2": 0}
        assert writer.read(writer.save(records)) == records


def test_the_number_of_segments_and_their_wasted_space_stay_bounded(writer, tmp_path):
    """Disk usage is bounded by the size of the live records, however many saves there are."""
    records = {f"r{n}": 0 for n in range(64)}
    for turn in range(1, 60):
        records[f"r{turn % 64}"] = turn
        writer.ahead(records)
        records[f"r{(turn * 7) % 64}"] = -turn
        snapshot = writer.save(records)
        folder = tmp_path / snapshot / PART
        assert len(list(folder.iterdir())) <= MAX_SEGMENTS + 2
        assert writer.read(snapshot) == records
    size_bytes = sum(file.stat().st_size for file in folder.glob("turns-*"))
    assert size_bytes < 3 * sum(len(_line(*item)) for item in records.items())


def test_unchanged_records_are_rewritten_only_a_few_times_on_average(writer):
    records: dict[str, int] = {}
    written = 0
    for number in range(SAVES):
        records[f"{number:04}"] = number
        writer.ahead(records)
        written += len(writer.written)
    assert written < 6 * SAVES


def test_the_live_records_of_a_mostly_stale_segment_are_rewritten(writer):
    records = {f"r{n}": 0 for n in range(10)}
    writer.save(records)
    writer.save(records | {f"r{n}": 1 for n in range(6)})
    writer.ahead(records | {f"r{n}": 1 for n in range(6)})
    assert writer.written == ["r6", "r7", "r8", "r9"]


def test_damage_to_a_shared_segment_is_found_in_each_snapshot(writer, tmp_path):
    saved = [(writer.save({"r1": 1, "r2": r2}), writer.files) for r2 in (2, 3)]
    file = tmp_path / saved[-1][0] / PART / "turns-000001.jsonl"
    file.write_bytes(file.read_bytes().replace(b"1}", b"7}"))
    for snapshot, files in saved:
        with pytest.raises(SnapshotRejected, match=r"turns(-000001)?.jsonl: its SHA-256"):
            list(SavedFolder(tmp_path, snapshot, PART, files).records("turns"))


def test_a_segment_whose_fsync_failed_is_never_used(writer, monkeypatch):
    """The next save writes the segment's records again (F1.4)."""
    records = {"r1": 1}

    def fail(fd: int, path: object) -> None:
        durable.close(fd)
        raise OSError(5, "as the test ordered")

    with monkeypatch.context() as patched:
        patched.setattr(durable, "fsync_and_close", fail)
        with pytest.raises(OSError, match="as the test ordered"):
            writer.save(records)
    assert writer.read(writer.save(records)) == records
    assert writer.written == ["r1"]


def test_writing_ahead_creates_no_named_file_that_a_crash_could_leave_behind(writer, tmp_path):
    writer.ahead({"r1": 1})
    assert list(tmp_path.iterdir()) == []


def test_a_dropped_segment_is_not_closed_during_a_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise another file could reuse the descriptor's number and receive the write."""
    directory_fd = durable.open_below(tmp_path, ())
    fd = durable.unnamed_file(directory_fd, tmp_path)
    durable.close(directory_fd)
    writing, open_then = SegmentedRecords("turns").writing(fd), list[bool]()

    def write(fd: int, data: bytes, path: object) -> None:
        writing.drop()  # The event loop does this when a deadline passes.
        open_then.append(Path(f"/proc/self/fd/{fd}").exists())

    monkeypatch.setattr(durable, "write_all", write)
    writing.add("r1", 1, b"x" * (1 << 20))
    assert open_then == [True]
    assert not Path(f"/proc/self/fd/{fd}").exists()
    with pytest.raises(OSError, match="cancelled"):
        writing.add("r2", 1, b"x")
