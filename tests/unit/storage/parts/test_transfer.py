"""Snapshot files are transferred between roots by digest."""

import hashlib
import shutil

import pytest
from attrs import evolve

from quiesce.fsm.ports.store import FileEntry
from quiesce.storage.disk import durable
from quiesce.storage.parts import transfer
from quiesce.storage.parts.transfer import CACHES, FileCache

CONTENTS = {"a/long": bytes(range(250)), "a/empty": b"", "b/empty": b"", "b/short": b"12345"}


class TwoRoots:
    def __init__(self, folder):
        self.source, self.target = folder / "source", folder / "target"
        self.sender, self.receiver = FileCache(self.source, "x"), FileCache(self.target, "x")

    def write(self, folder, contents):
        (self.target / folder).mkdir(parents=True)
        for path, data in contents.items():
            (self.source / folder / path).parent.mkdir(parents=True, exist_ok=True)
            (self.source / folder / path).write_bytes(data)
        return [FileEntry(k, len(v), hashlib.sha256(v).hexdigest()) for k, v in contents.items()]

    def copy(self, folder, files):
        """Return how many bytes were sent."""
        sent_bytes = 0
        while ranges := self.receiver.missing(files):
            self.receiver.store(ranges, self.sender.read(folder, ranges))
            sent_bytes += sum(each.size_bytes for each in ranges)
        self.receiver.link_into(folder, files)
        for path in (f"{folder}/{file.path}" for file in files):
            assert (self.target / path).read_bytes() == (self.source / path).read_bytes()
        return sent_bytes


@pytest.fixture
def roots(tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "BATCH_BYTES", 100)
    return TwoRoots(tmp_path)


@pytest.mark.parametrize("has_links", [True, False])
def test_only_changed_files_are_transferred(roots, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(durable, "link", lambda *_: False)
    assert roots.copy("one", roots.write("one", CONTENTS)) == 255
    shutil.rmtree(roots.target / "one")
    files = roots.write("two", CONTENTS | {"b/short": b"678"})
    roots.receiver.retain(files)
    assert roots.copy("two", files) == 3
    assert {it.name for it in roots.target.glob(f"{CACHES}/x/*")} == {it.sha256 for it in files}


def test_files_are_not_transferred_back_to_their_source(roots):
    roots.sender.add_from("one", files := roots.write("one", CONTENTS))
    assert roots.sender.missing(files) == []


def test_an_interrupted_transfer_continues_in_the_next_save(roots):
    ranges = roots.receiver.missing(roots.write("one", CONTENTS))
    for _ in range(2):  # The thread of a cancelled transfer may deliver its bytes late.
        roots.receiver.store(ranges, roots.sender.read("one", ranges))
    files = roots.write("two", CONTENTS)
    with pytest.raises(FileNotFoundError):
        roots.receiver.link_into("two", files)
    roots.receiver.retain(files)
    assert roots.copy("two", files) == 155


@pytest.mark.parametrize(
    "damaged", [bytes(250), CONTENTS["a/long"][:120]], ids=["changed", "short"]
)
def test_a_damaged_file_is_refused_and_not_retained(roots, damaged):
    files = roots.write("one", CONTENTS)
    (roots.source / "one/a/long").write_bytes(damaged)
    with pytest.raises(OSError, match="a/long"):
        roots.copy("one", files)
    assert roots.copy("two", roots.write("two", CONTENTS)) >= 250


def test_a_deleted_cache_costs_one_transfer(roots):
    roots.copy("one", roots.write("one", CONTENTS))
    shutil.rmtree(roots.target / CACHES)
    with pytest.raises(FileNotFoundError):
        roots.copy("two", roots.write("two", CONTENTS))
    assert roots.copy("three", roots.write("three", CONTENTS)) == 255


def test_a_late_transfer_does_not_recreate_a_discarded_draft(roots):
    files = roots.write("one", CONTENTS)
    (roots.target / "one").rmdir()
    with pytest.raises(FileNotFoundError):
        roots.copy("one", files)
    assert not (roots.target / "one").exists()


@pytest.mark.parametrize("change", [{"path": "../one/f"}, {"sha256": "../f"}, {"size_bytes": -1}])
def test_an_invalid_entry_writes_nothing(roots, change):
    [file] = roots.write("one", {"f": b"data"})
    with pytest.raises(OSError, match="Errno 22"):
        roots.copy("one", [evolve(file, **change)])
    assert not [path for path in roots.target.rglob("*") if path.is_file()]


@pytest.mark.parametrize("has_links", [True, False])
def test_only_the_new_end_of_a_log_is_transferred(roots, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(durable, "link", lambda *_: False)
    one, other = (f"{part}/records-0123456789ab-000001.log" for part in "ab")
    data = bytes(range(250))
    assert roots.copy("0", roots.write("0", {one: data, other: data})) == 250
    for save, sent_bytes in enumerate([252, 2, 2], start=1):  # At first, both are one cached file.
        files = roots.write(str(save), {one: data + b"a" * save, other: data + b"b" * save})
        roots.receiver.retain(files)
        assert roots.copy(str(save), files) == sent_bytes
    assert (roots.target / "0" / one).read_bytes().startswith(data)
    assert len(list(roots.target.glob(f"{CACHES}/x/*"))) == 2
