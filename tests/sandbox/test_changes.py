"""An incremental scan, which relies on its cache and on inotify, matches a full scan."""

import contextlib
import mmap
import os
import random
import tempfile
from pathlib import Path

import pytest

from quiesce.sandboxes.backends import hints
from quiesce.sandboxes.backends.inside import events, files, image, scanner
from tests.sandbox import operations
from tests.sandboxes import check_saves_of_many_files, needs_bubblewrap

PATHS = ["a", "b", "x/a", "x/b", "y/a", "y/b", "x/deep/a", "x/deep", "y", "n", "n/a"]


class Scans:
    """Scans the current folder in this process."""

    def __init__(self, folder):
        top = {"path": str(folder), "upper": "", "lower": "", "watched": False}
        self.request = {"tops": [top], "baseline": "", "ignored": [], "cleared": [], "known": {}}
        self.request |= {"max_watches": 0, "upper_folders": None}
        image.begin({**self.request, "image_digest": "x", "read_only": []}, b"")
        self.scanner, self.pages = scanner.ChangeScanner(), {}

    def incremental(self):
        known = {number: digest for number, (digest, _) in self.pages.items()}
        pages = self.scanner.scan({**self.request, "known": known, "max_watches": 99}, b"")[0]
        self.pages = {n: page if page[1] else self.pages[n] for n, page in pages["pages"].items()}
        return nodes(self.pages)

    def first(self):
        return nodes(scanner.ChangeScanner().scan(self.request, b"")[0]["pages"])


def nodes(pages):
    return {path: seen["node"] for _, page in pages.values() for path, seen in page.items()}


def let_the_clock_tick(folder):
    """Wait until a change would get a new timestamp, which `is_fresh` normally ensures."""
    os.utime(folder)
    began_ns = folder.stat().st_ctime_ns
    while folder.stat().st_ctime_ns == began_ns:
        os.utime(folder)


@pytest.fixture
def scans(tmp_path, monkeypatch):
    for name in ("a", "x/a", "x/deep/a", "y/b"):
        (tmp_path / "top" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "top" / name).write_text(name)
    monkeypatch.chdir(tmp_path / "top")
    os.link("x/deep/a", "b")
    monkeypatch.setattr(files, "is_fresh", lambda *_: False)
    monkeypatch.setattr(files, "mounts", lambda: {b"/": b"ext4"})
    # The real function would return the folders of all open files on the host.
    monkeypatch.setattr(events, "_folders_of_open_files", set)
    scans = Scans(tmp_path / "top")
    scans.incremental()
    let_the_clock_tick(tmp_path)
    yield scans
    os.close(scans.scanner._watch._fd)


@pytest.mark.parametrize("seed", range(300))
@pytest.mark.sampled(12)
def test_random_operations_give_the_same_listing(scans, tmp_path, seed):
    rng, names = random.Random(seed), [*operations.OPERATIONS, "append", "link", "unlink"]
    for _ in range(40):
        for _ in range(rng.randint(0, 5)):
            operations.outcome(rng.choice(names), rng.choice(PATHS), rng.choice(PATHS))
        assert scans.incremental() == scans.first()
        let_the_clock_tick(tmp_path)


def test_a_write_through_a_since_deleted_hard_link_is_detected(scans):
    os.link("x/a", "y/link")
    Path("y/link").write_text("changed")
    os.unlink("y/link")
    assert list(scans.incremental()) == [os.path.abspath("x/a")]


def test_a_write_to_a_closed_mapping_is_seen(scans):
    with open("x/a", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapped:
        mapped[0] = 0
    assert list(scans.incremental()) == [os.path.abspath("x/a")]


def test_only_folders_with_events_are_listed(scans, monkeypatch):
    listed, entries_of = [], files.entries_of
    monkeypatch.setattr(files, "entries_of", lambda at, x: listed.append(at) or entries_of(at, x))
    scans.incremental()
    Path("y/new").write_text("edited")
    os.replace("y/new", "y/b")
    assert list(scans.incremental()) == [os.path.abspath("y/b")]
    assert listed == [os.path.abspath(b"y")]


@needs_bubblewrap
@pytest.mark.parametrize("kind", ["overlay", "layered"])
async def test_a_sandbox_with_many_files_saves_every_change(lab):
    await check_saves_of_many_files(lab.sandbox, lab.python, "old/deep/b")


async def test_sandboxes_leave_half_of_the_watches_to_agents(tmp_path, monkeypatch):
    (tmp_path / "max_user_instances").write_text("8")
    (tmp_path / "max_user_watches").write_text("800")
    monkeypatch.setattr(hints, "INOTIFY", tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    async with contextlib.AsyncExitStack() as outer:
        late = hints.WatchQuota(outer)
        async with contextlib.AsyncExitStack() as inner:
            assert hints.WatchQuota(inner).reserve(250) == 300
            assert late.reserve(200) == 0
            assert hints.WatchQuota(inner).reserve(1) == 100
        assert late.reserve(400) == 400
