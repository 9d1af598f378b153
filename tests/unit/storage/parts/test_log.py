"""Records that snapshots share. Each snapshot is complete on its own, regardless of what happens
to other snapshots or to the process (F8)."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.disk import durable
from quiesce.storage.parts import log, log_index
from quiesce.storage.parts.log import MAX_SEGMENTS, RecordBatch, RecordLog
from quiesce.storage.parts.part import PartFolder, SavedFolder

PART = "gym/agent/a0"
SAVES = 400


class Writer:
    """Saves a dictionary repeatedly, as a Gym server does. With `small_bytes=0`, even small
    segments are carried over to the next snapshot."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.log = RecordLog(root)
        self.saves = 0

    def ahead(self, records: dict[str, int]) -> None:
        self._write(records, compact=True)

    def save(self, records: dict[str, int]) -> str:
        self.saves += 1
        snapshot, draft = (f"{kind}_000001-{self.saves:06}" for kind in ("snapshot", "tmp"))
        (self.root / f"{draft}_abcdef01").mkdir()
        with PartFolder(self.root, f"{draft}_abcdef01", PART) as part:
            self._write(records)
            self.log.link_into(part, ["turns"])
        (self.root / f"{draft}_abcdef01").rename(self.root / snapshot)
        self.files = part.files
        return snapshot

    def _write(self, records: dict[str, int], *, compact: bool = False) -> None:
        self.log.plan(compact=compact)
        self.written = self.log.collection("turns", small_bytes=0).stale(records)
        batch = RecordBatch()
        for key in self.written:
            batch.add(key, records[key], _line(key, records[key]))
        self.log.append("turns", batch)

    def read(self, snapshot: str) -> dict[str, int]:
        saved = SavedFolder(self.root, snapshot, PART, self.files)
        found = [(record["key"], record["value"]) for record in saved.records("turns")]
        assert len(dict(found)) == len(found)
        return dict(found)


def _line(key: str, value: int) -> bytes:
    return json.dumps({"key": key, "value": value}).encode() + b"\n"


@pytest.fixture
def writer(tmp_path, monkeypatch):
    monkeypatch.setattr(log, "SLACK_BYTES", 0)
    monkeypatch.setattr(log, "SEGMENT_BYTES", 1000)
    return Writer(tmp_path)


def test_only_changed_records_are_written_and_all_records_are_read(writer):
    records = {f"r{n}": n for n in range(100)}
    writer.save(records)
    assert len(writer.written) == 100
    records |= {"r3": 33, "new": 1}
    del records["r7"]
    snapshot = writer.save(records)
    assert writer.written == ["r3", "new"]
    assert writer.read(snapshot) == records


def test_a_collection_may_be_empty(writer):
    snapshot = writer.save({})
    assert writer.read(snapshot) == {}


def test_snapshots_share_unchanged_records_but_do_not_depend_on_each_other(writer, tmp_path):
    records = {f"r{n}": n for n in range(10)}
    first = writer.save(records)
    second = writer.save(records | {"r1": 0})
    old, shared = (tmp_path / first / writer.files[0].path, tmp_path / second / PART)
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
        (tmp_path / snapshot / writer.files[0].path).stat().st_ino for snapshot in (second, third)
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
    size_bytes = sum(file.stat().st_size for file in folder.glob("*.log"))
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
    assert sorted(writer.written) == list(records)


def test_damage_to_a_shared_segment_is_found_in_each_snapshot(writer, tmp_path):
    saved = [(writer.save({"r1": 1, "r2": r2}), writer.files) for r2 in (2, 3)]
    file = tmp_path / saved[-1][0] / writer.files[0].path
    file.write_bytes(file.read_bytes().replace(b"1}", b"7}"))
    for snapshot, files in saved:
        with pytest.raises(SnapshotRejected, match=r"000001.log: its SHA-256"):
            list(SavedFolder(tmp_path, snapshot, PART, files).records("turns"))


def test_the_records_of_a_truncated_segment_are_written_again(writer, tmp_path):
    records = {f"r{n}": n for n in range(10)}
    (tmp_path / writer.save(records) / writer.files[0].path).write_bytes(b"")
    writer.ahead(records)
    assert writer.read(writer.save(records)) == records


def test_writing_ahead_creates_no_named_file_that_a_crash_could_leave_behind(writer, tmp_path):
    writer.ahead({"r1": 1})
    assert list(tmp_path.iterdir()) == []


def test_a_closed_log_keeps_its_file_open_until_a_write_has_ended(writer, monkeypatch):
    """Otherwise another file could reuse the descriptor's number and receive the write."""
    descriptors = []

    def write(fd: int, data: bytes, path: object) -> None:
        writer.log.close()  # Another thread does this when a deadline passes.
        descriptors.append(Path(f"/proc/self/fd/{fd}"))
        assert descriptors[0].exists()

    monkeypatch.setattr(durable, "write_all", write)
    writer.ahead({"r1": 1})
    assert not descriptors[0].exists()


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans())), st.integers(1, 30))
def test_the_live_lines_are_found_wherever_chunks_end(lines, chunk_bytes):
    data, edges, live = b"", set(), []
    for length, is_live in lines:
        line = b"x" * length + b"\n"
        if is_live:
            edges ^= {len(data), len(data + line)}
            live.append((len(data), line))
        data += line
    chunks = [data[at : at + chunk_bytes] for at in range(0, len(data), chunk_bytes)]
    assert list(log_index.lines_in(chunks, sorted(edges))) == live


@pytest.mark.parametrize("edges", [[0], [0, 2], [0, 9], [6, 9]])
def test_an_index_that_does_not_fit_its_file_is_refused(edges):
    with pytest.raises(ValueError, match="its index"):
        list(log_index.lines_in([b"{}\n{}\n"], edges))


def test_a_record_that_was_written_ahead_may_be_gone_at_the_save(writer):
    writer.save({"stays": 1})
    writer._write({"stays": 1, "goes": 2})
    assert writer.read(writer.save({"stays": 1})) == {"stays": 1}


def test_saves_that_fail_after_their_precopy_do_not_pile_up_files(writer):
    for turn in range(50):
        writer.ahead(records := {f"r{n}": turn for n in range(100)})
    links = [fd.resolve() for fd in Path("/proc/self/fd").iterdir()]
    assert sum(link.parent == writer.root for link in links) <= 2
    assert writer.read(writer.save(records)) == records


def test_a_head_that_was_cut_off_is_not_appended_to(writer):
    (head,) = (writer.root / writer.save({"a": 1})).rglob("*.log")
    backup = head.read_bytes()
    writer.save({"a": 1, "b": 2})
    head.write_bytes(backup)
    with pytest.raises(OSError, match="truncated"):
        writer.save({"a": 1, "b": 2, "c": 3})
