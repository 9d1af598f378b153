"""A root sees thousands of saves and starts, and a part may have thousands of files. A store's work
for them must be constant or linear."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce.monitoring import history
from quiesce.storage.folder.root import Root
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format.lineage import LineageRecord, abandoned_snapshots
from quiesce.storage.parts import part
from tests.folders import body, went_back
from tests.growth.cpu_time import assert_linear


def calls(work: Callable[[], Any]) -> int:
    """Count the Python and C calls that `work` makes. Unlike time, this does not vary with load."""
    count = 0

    def called(_frame: object, event: str, _function: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    sys.setprofile(called)
    try:
        work()
    finally:
        sys.setprofile(None)
    return count


def snapshot(incarnation: int) -> str:
    return f"snapshot_{incarnation:06}-000002"


def started(times: int) -> list[LineageRecord]:
    """Return a lineage where each start continues from the one before, but the last goes back."""
    records = [LineageRecord((1, 0), None)]
    records += [LineageRecord((n, 1), snapshot(n - 1)) for n in range(2, times)]
    return [*records, LineageRecord((times, 1), snapshot(1), on_purpose=True)]


def test_abandoned_snapshots_are_found_in_one_pass_over_the_lineage() -> None:
    def looking(starts: int) -> int:
        there, records = list(map(snapshot, range(1, starts + 1))), started(starts)
        return calls(lambda: abandoned_snapshots(there, records))

    assert looking(2000) < 15 * looking(200)


async def test_lineage_records_are_read_only_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every save needs them to find the snapshots on the current line."""
    await went_back(tmp_path, None)
    for number in range(2, 100):
        (tmp_path / f"lineage/restored_{number:06}-000001_000001-000002").touch()
    root = Root(tmp_path)
    assert len(root.records()) == 99
    monkeypatch.delattr("quiesce.storage.disk.durable.read_file")
    assert root.eligible() == ["snapshot_000001-000002"]
    root.left()


def test_the_latest_history_entry_is_read_from_the_end_of_the_file(tmp_path: Path) -> None:
    (tmp_path / "root.json").touch()

    def looking(saves: int) -> int:
        with (tmp_path / history.HISTORY).open("w") as file:
            for number in range(saves):
                line = {"outcome": "saved", "snapshot": snapshot(number), "trace": ["x" * 1000]}
                file.write(json.dumps(line) + "\n")
        assert history.deleted_latest_snapshot(tmp_path) == snapshot(saves - 1)
        return calls(
            lambda: (history.deleted_latest_snapshot(tmp_path), history.save_entry(tmp_path, None))
        )

    assert looking(3000) == looking(300)


def test_a_long_record_is_joined_in_linear_time() -> None:
    """The record arrives in many pieces, and appending them one by one would copy it each time."""

    def read(pieces: int) -> None:
        assert [len(line) for line in part._lines([b"x" * 50] * pieces)] == [pieces * 50]

    assert_linear(read)


async def test_records_that_are_no_longer_saved_keep_no_file_open(tmp_path: Path) -> None:
    """A participant that names its records after rollouts uses new names in each snapshot."""
    store, open_files = FolderStore(tmp_path), []
    await store.open()
    for number in range(12):
        draft = await store.begin(await store.fence())
        async with draft.part("tq") as writer:
            (key,), write = writer.keyed(f"rollout-{number}", {"turns": 1})
            write(key, "x" * 200_000)
        await store.seal(draft, body())
        await store.publish(draft)
        open_files.append(len(os.listdir("/proc/self/fd")))
    await store.close()
    assert open_files[-1] == open_files[3]
