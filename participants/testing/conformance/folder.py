"""Tests that a part is durable once committed, complete, and never changed (specs/folder.md)."""

from __future__ import annotations

import errno
import hashlib
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from quiesce.fsm.ports.outcome import Aborted, SnapshotRejected
from quiesce.fsm.ports.participant import Attempt
from quiesce.fsm.ports.store import PartWriter
from quiesce.participants.testing.conformance import rules
from quiesce.participants.testing.conformance.bench import Bench, Benches, on_bench, on_disk
from quiesce.participants.testing.conformance.plugin import Plugin
from quiesce.storage.folder.reader import opened, read_manifest, verify_snapshot


class FolderRules(Plugin):
    @on_disk
    async def test_the_part_is_on_the_disk_when_it_is_answered(self, benches: Benches) -> None:
        bench, unsynced = await benches.start(), list[str]()
        await bench.work(1)
        with _fsyncs() as synced:

            async def look() -> None:
                """Collect the participant's files and folders that have not been fsynced."""
                (draft,) = self.root.glob("tmp_*")
                part = draft / bench.participant.name
                below = [part, *part.rglob("*")] if part.is_dir() else []
                unsynced.extend(str(p.relative_to(draft)) for p in below if not synced.has(p))

            bench.relay.after[_writes(bench)] = look
            await bench.saved()
        rules.FSYNC.must(not unsynced, ", ".join(unsynced))

    @on_disk
    async def test_the_manifest_describes_its_files(self, benches: Benches) -> None:
        snapshot = await self._snapshot(await benches.start())
        try:
            manifest = verify_snapshot(snapshot)
        except SnapshotRejected as error:
            rules.DIGESTS.must(False, error)
            raise
        prefix = f"{self._name}/"
        inside = [entry.path for entry in manifest.files if entry.path.startswith(prefix)]
        rules.INSIDE.must(bool(inside), [entry.path for entry in manifest.files])

    @on_disk
    async def test_a_snapshot_stays_as_it_was_published(self, benches: Benches) -> None:
        bench = await benches.start()
        snapshot = await self._snapshot(bench)
        before = _content(snapshot)
        await bench.work(2)
        await bench.saved()
        changed = sorted(dict(before.items() ^ _content(snapshot).items()))
        rules.STAYS.must(not changed, ", ".join(changed))

    @on_bench
    async def test_a_full_disk_is_no_snapshot(self, benches: Benches) -> None:
        bench, asked, part = await benches.start(), list[str](), Attempt.part

        def full(attempt: Attempt) -> PartWriter:
            """Replace `Attempt.part`, raising ENOSPC for the participant under test."""
            if attempt.participant != bench.participant.name:
                return part(attempt)
            asked.append(attempt.participant)
            raise OSError(errno.ENOSPC, "the suite fills the disk")

        await bench.work(1)
        with patch.object(Attempt, "part", full):
            outcome = await bench.save()
        if not asked:
            pytest.skip("others write its part: it does not ask for `attempt.part()`")
        rules.SAID.must(isinstance(outcome, Aborted), outcome)
        await bench.must_go_on(2)

    @on_disk
    async def test_a_restore_leaves_the_snapshot_untouched(self, benches: Benches) -> None:
        snapshot = await self._snapshot(await benches.start())
        before = _content(snapshot)
        for _ in range(2):
            bench = await benches.replace()
            await bench.restored()
            await bench.work(2)
            changed = sorted(dict(before.items() ^ _content(snapshot).items()))
            rules.UNTOUCHED.must(not changed, ", ".join(changed))

    @on_disk
    async def test_inspect_understands_the_part(self, benches: Benches) -> None:
        bench = await benches.start()
        snapshot = await self._snapshot(bench)
        before = _content(snapshot)
        part = opened(read_manifest(snapshot), snapshot.parent).part(self._name)
        try:
            said = type(bench.participant).inspect(part)
            json.dumps({key: said[key] for key in said if not key.startswith("_")})
        except Exception as error:  # noqa: BLE001  any such error violates the rule
            rules.INSPECTED.must(False, repr(error))
        rules.UNTOUCHED.must(_content(snapshot) == before, "after `inspect`")

    async def _snapshot(self, bench: Bench) -> Path:
        """Do some work, save, and return the new snapshot's folder."""
        self._name: str = bench.participant.name
        await bench.work(1)
        return self.root / (await bench.saved()).snapshot


def _writes(bench: Bench) -> str:
    """Return the name of the hook that writes the participant's files, or skip the test."""
    hook = bench.relay.writes_in
    if not bench.relay.has(hook):
        pytest.skip("it writes nothing: it has neither `commit` nor `cut`")
    return hook


def _content(folder: Path) -> dict[str, str]:
    """Return the SHA-256 of each file below the folder, by relative path."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    return {
        path.relative_to(folder).as_posix(): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in files
    }


class _Synced:
    """The files that this process has fsynced, with their size and mtime at that moment.

    Other processes that write files are responsible for their own fsyncs.
    """

    def __init__(self) -> None:
        self._states: set[tuple[int, ...]] = set()

    def add(self, fd: Any) -> None:
        """Record that this descriptor's file was just fsynced."""
        self._states.add(_state(os.fstat(fd)))

    def has(self, path: Path) -> bool:
        """Return whether the file was fsynced and has not changed since."""
        return _state(path.stat()) in self._states


def _state(status: os.stat_result) -> tuple[int, ...]:
    """Return the file's identity, size and mtime, which change if it is written or replaced."""
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


@contextmanager
def _fsyncs() -> Iterator[_Synced]:
    """Patch `os.fsync` inside the block, and yield the record of the files that it synced."""
    synced, fsync = _Synced(), os.fsync

    def noted(fd: Any) -> None:
        """Call the real `os.fsync`, and record the file as synced."""
        fsync(fd)
        synced.add(fd)

    with patch.object(os, "fsync", noted):
        yield synced
