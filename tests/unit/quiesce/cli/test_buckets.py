"""`quiesce list`, `show` and `verify` read a root by URL, without claiming it or writing to it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import obstore
import pytest
from obstore.store import LocalStore

from quiesce.cli import main
from quiesce.storage.bucket.store import BucketStore
from tests.folders import save

OLDER, NEWER = "snapshot_000001-000001", "snapshot_000001-000002"


@pytest.fixture
def url(tmp_path: Path) -> str:
    """The URL of a root with two snapshots, whose controller has not closed it."""

    async def controller() -> None:
        store = BucketStore(LocalStore(tmp_path / "bucket", mkdir=True), tmp_path / "staging")
        await store.open()
        await save(store, 1)
        await save(store, 2)

    asyncio.run(controller())
    return f"file://{tmp_path}/bucket"


def objects(url: str) -> list[str]:
    store = LocalStore(url.removeprefix("file://"))
    return sorted(file["path"] for chunk in obstore.list(store) for file in chunk)


def test_list_prints_the_snapshots_and_leaves_the_bucket_unchanged(
    url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    before = objects(url)
    assert main(["list", url]) == 0
    older, newer, _ = capsys.readouterr().out.splitlines()
    assert older.startswith(f"* {OLDER}  step 1")
    assert newer.startswith(f"* {NEWER}  step 2")
    assert objects(url) == before


def test_show_prints_the_newest_snapshot(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["show", url]) == 0
    assert capsys.readouterr().out.startswith(NEWER)


def test_verify_reads_everything(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["verify", url]) == 0
    assert [line.split(":")[0] for line in capsys.readouterr().out.splitlines()] == [OLDER, NEWER]
    obstore.delete(LocalStore(url.removeprefix("file://")), objects(url)[0])
    assert main(["verify", url]) == 1
    assert ": missing" in capsys.readouterr().err


def test_a_url_that_is_not_a_root_is_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["list", f"file://{tmp_path}"]) == 1
    assert "no snapshot root there" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


def test_prune_rejects_a_url(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["prune", url, "--keep", "1"]) == 1
    assert "this command takes no URL" in capsys.readouterr().err
