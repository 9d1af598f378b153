"""Closing waits a bounded time for parts being written, and logs work still running."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce import Attempt, Config, Engine
from quiesce.checks.memory import MemoryParticipant
from quiesce.fsm.running import locks
from quiesce.storage.disk import durable
from quiesce.storage.folder import store
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.parts.part import PartFolder
from tests.folders import PART, folders, root_with

REPO = Path(__file__).parents[4]
DRAFT = "tmp_000001-000002_0123abcd"
WHOLE = {"row": "x" * (1 << 20)}  # This record fills the buffer, so each one causes a write.


class SlowDisk:
    """Writes wait until `go` is set."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.reached, self.go = threading.Event(), threading.Event()
        self.fds: list[int] = []
        write = durable.write_all

        def slow(fd: int, data: Any, path: object) -> None:
            self.fds.append(fd)
            self.reached.set()
            self.go.wait()
            write(fd, data, path)

        patch.setattr(durable, "write_all", slow)


class Writer(threading.Thread):
    """A thread that writes records until a write fails."""

    def __init__(self, write: Callable[[Any], None]) -> None:
        super().__init__(daemon=True)
        self._write = write
        self.records, self.began = 0, threading.Event()
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            while True:
                self._write(WHOLE)
                self.records += 1
                self.began.set()
        except OSError as error:
            self.error = error


async def writing(made: FolderStore) -> Writer:
    """Start a thread that writes a part of a save that never ends."""
    draft = await made.begin(await made.fence())
    part = draft.part("tq")
    await part.__aenter__()
    writer = Writer(part.records("rows"))
    writer.start()
    return writer


async def test_close_ends_a_thread_that_writes_a_part(tmp_path: Path) -> None:
    made = await root_with(tmp_path, 1)
    writer = await writing(made)
    await asyncio.to_thread(writer.began.wait)
    await made.close()
    (draft,) = folders(tmp_path, "tmp")
    size_bytes = (tmp_path / draft / "tq/rows.jsonl").stat().st_size
    await asyncio.to_thread(writer.join)
    assert isinstance(writer.error, OSError)
    assert writer.error.errno == errno.ECANCELED
    assert (tmp_path / draft / "tq/rows.jsonl").stat().st_size == size_bytes


async def test_close_waits_for_a_write_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = await root_with(tmp_path, 1)
    disk = SlowDisk(monkeypatch)
    writer = await writing(made)
    await asyncio.to_thread(disk.reached.wait)
    closing = asyncio.create_task(made.close())
    with pytest.raises(BlockingIOError):
        await FolderStore(tmp_path).open()
    assert not closing.done()
    disk.go.set()
    await closing
    await asyncio.to_thread(writer.join)
    assert len(disk.fds) == 1, "no write began after it"


def test_close_logs_work_that_is_still_running_and_releases_the_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        monkeypatch.setattr(store, "CLOSE_WAIT_S", 0.05)
        made = await root_with(tmp_path, 1)
        with monkeypatch.context() as patch:
            disk = SlowDisk(patch)
            writer = await writing(made)
            await asyncio.to_thread(disk.reached.wait)
            await made.close()
        assert f"still running: writing {tmp_path}/tmp_" in caplog.text
        other = FolderStore(tmp_path)
        await other.open()  # This also sweeps the draft folder.
        await other.close()
        disk.go.set()
        await asyncio.to_thread(writer.join)
        assert folders(tmp_path, "tmp") == []

    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        asyncio.run(main())


def test_a_stuck_disk_does_not_block_close(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    go, reached, rename = threading.Event(), threading.Event(), durable.rename_noreplace

    def stuck(source: Path, target: Path) -> None:
        reached.set()
        go.wait()
        rename(source, target)

    async def main() -> None:
        monkeypatch.setattr(store, "CLOSE_WAIT_S", 0.05)
        made = await root_with(tmp_path, 1)
        draft = await made.begin(await made.fence())
        monkeypatch.setattr(durable, "rename_noreplace", stuck)
        discarding = asyncio.create_task(made.discard(draft))
        await asyncio.to_thread(reached.wait)
        await made.close()
        go.set()
        await discarding
        assert "still running: discard" in caplog.text

    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        asyncio.run(main())


def test_work_that_ends_in_time_is_not_logged_as_still_running(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """This holds for any result. Here it is False, because the folder to claim is already gone."""

    async def main() -> None:
        made = await root_with(tmp_path, 1)
        draft = await made.begin(await made.fence())
        await made.discard(draft)
        again = asyncio.create_task(made.discard(draft))
        await asyncio.sleep(0)
        await made.close()
        await again
        assert "still running" not in caplog.text

    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        asyncio.run(main())


def test_a_descriptor_is_not_closed_during_a_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next file would reuse its number and receive the rest of the write."""
    (tmp_path / DRAFT).mkdir()
    disk = SlowDisk(monkeypatch)
    part = PartFolder(tmp_path, DRAFT, PART)
    part.open()
    writer = Writer(part.records("rows"))
    writer.start()
    disk.reached.wait()
    part.drop()
    assert not part.idle(0)
    (fd,) = disk.fds
    assert os.readlink(f"/proc/self/fd/{fd}").endswith("rows.jsonl")
    disk.go.set()
    writer.join()
    assert part.idle(0)
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


# In this script, the trainer's `main` returns while one fsync of a save hangs forever.
ENDS = """
import asyncio, os, sys, threading
from quiesce.storage.folder.store import FolderStore
from tests.folders import save

async def main():
    store = FolderStore(sys.argv[1])
    await store.open()
    fsync, reached = os.fsync, threading.Event()

    def hangs(fd):
        if os.readlink(f"/proc/self/fd/{fd}").endswith(sys.argv[2]):
            reached.set()
            threading.Event().wait()
        fsync(fd)

    os.fsync = hangs
    saving = asyncio.create_task(save(store))
    while not reached.is_set():
        await asyncio.sleep(0.01)

asyncio.run(main())
"""


@pytest.mark.parametrize("at", ["lineage", "/rows.jsonl", "/tq", "/manifest.json"])
def test_a_hanging_disk_does_not_keep_the_process_from_exiting(tmp_path: Path, at: str) -> None:
    command = [sys.executable, "-c", ENDS, str(tmp_path), at]
    done = subprocess.run(command, cwd=REPO, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert folders(tmp_path, "snapshot") == []


class Threaded(MemoryParticipant):
    """A participant whose commit thread keeps running after the save is cancelled."""

    def __init__(self) -> None:
        super().__init__("one")
        self.reached, self.go, self.ended = (threading.Event() for _ in range(3))

    async def commit(self, attempt: Attempt) -> Any:
        await attempt.in_thread(self._work)
        return await super().commit(attempt)

    def _work(self) -> None:
        self.reached.set()
        self.go.wait()
        self.ended.set()


@pytest.mark.parametrize("in_time", [True, False])
def test_engine_close_waits_a_bounded_time_for_threads_of_cancelled_saves(
    tmp_path: Path,
    in_time: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        writer = Threaded()
        engine = Engine(Config(), FolderStore(tmp_path), [writer])
        saving = asyncio.create_task(engine.save())
        await asyncio.to_thread(writer.reached.wait)
        saving.cancel()
        await asyncio.wait({saving})
        if not in_time:
            monkeypatch.setattr(locks, "CLOSE_WAIT_S", 0.05)
        closing = asyncio.create_task(engine.close())
        if in_time:
            with pytest.raises(BlockingIOError):
                await FolderStore(tmp_path).open()
            writer.go.set()
        await closing
        assert writer.ended.is_set() == in_time
        left = "still running: a thread of a saved component"
        assert (left in caplog.text) == (not in_time)
        writer.go.set()
        await asyncio.to_thread(writer.ended.wait)

    with caplog.at_level(logging.WARNING, "quiesce.engine"):
        asyncio.run(main())
