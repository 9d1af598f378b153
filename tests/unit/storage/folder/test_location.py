"""Roots and ids as people type them."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from quiesce import FolderStore
from quiesce.fsm.ports.store import SnapshotSelector
from quiesce.object_store import BucketStore
from tests.crashes.saved_job import run_cli
from tests.folders import FORMATS, TOPOLOGY, fill, newest, root_with, times

FIRST, SECOND = "snapshot_000001-000001", "snapshot_000001-000002"
MISTAKES = {
    "": "the path is empty",
    " \n": "the path is empty",
    "$ROOT": "unexpanded variable $ROOT",
    "run_${JOB}/snapshots": "unexpanded variable ${JOB}",
    "run7\r": "blanks or quotes",
    '"run7"': "blanks or quotes",
}


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A root at ~/run7/snapshots, with an empty folder as the working directory."""
    for name in ("run7", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path / "work")
    store = FolderStore(tmp_path / "run7/snapshots")
    fill(store, 2)
    return store.root


@pytest.fixture
def url(root: Path, tmp_path: Path) -> str:
    (tmp_path / "bucket/run7").mkdir(parents=True)
    store = BucketStore("file://~/bucket/run7", "~/staging")
    fill(store, 2)
    return f"file://{tmp_path}/bucket/run7"


async def found_by(store: FolderStore) -> str | None:
    await store.open()
    saved = await newest(store)
    await store.close()
    return saved and saved.id


def test_a_folder_inside_a_root_is_refused_with_the_correct_call(root: Path) -> None:
    Path("latest").symlink_to(root / FIRST)
    (root / SECOND).rename(root / "best")
    before = times(root)
    inside = (FIRST, f"{FIRST}/tq", f"{FIRST}/new", SECOND, "best", "lineage")
    for path in ("latest", *(root / name for name in inside)):
        with pytest.raises(ValueError, match=re.escape(f"use FolderStore('{root}')")):
            FolderStore(path)
    assert times(root) == before


def test_a_folder_with_another_programs_manifest_is_not_a_snapshot(tmp_path: Path) -> None:
    (tmp_path / "manifest.json").write_text("{}")
    assert FolderStore(tmp_path / "root").root == tmp_path / "root"


def test_a_mistyped_path_is_refused_by_both_stores(root: Path) -> None:
    urls = dict.fromkeys(("s3://me:secret@b/run7", Path("gs://b/run7")), "is a URL")
    for given, why in (MISTAKES | urls).items():
        for store in (FolderStore, lambda path: BucketStore("memory:///", path)):
            with pytest.raises(ValueError, match=re.escape(why)) as refused:
                store(given)
            assert "secret" not in str(refused.value)


@pytest.mark.parametrize(
    "command", ["list", "show", "verify", "trace", "status", "sign", "prune --keep=1", "adopt 1-1"]
)
def test_no_command_takes_a_mistyped_path_for_the_current_folder(
    command: str, root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(root)
    monkeypatch.setenv("QUIESCE_KEY", "key")
    (name, *rest), before = command.split(), times(root)
    for given, why in MISTAKES.items():
        code, output = run_cli([name, given, *rest])
        assert (code, why in output) == (2, True), output
    assert f"{root} is one" in run_cli([name, "~", *rest])[1]
    assert times(root) == before


@pytest.mark.parametrize("given", ["", "$ROOT", "~/other", "s3://b/run7", f"outer/{FIRST}"])
def test_a_job_with_snapshots_at_a_mistyped_path_keeps_them(
    given: str, root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fill(FolderStore("outer"), 1)
    Path(given).mkdir(parents=True, exist_ok=True)
    for path in list(root.iterdir()):
        path.rename(Path(given, path.name))
    assert asyncio.run(found_by(FolderStore(given))) == SECOND
    assert any(record.levelname == "WARNING" for record in caplog.records)


@pytest.mark.parametrize("given", ["~", "~/run7", "~/run7/snapshots/1-2"])
async def test_an_empty_root_suggests_an_existing_root_below_or_above_it(
    given: str, root: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert await found_by(FolderStore(given)) is None
    assert f"starts from nothing. Did you mean the folder {root}?" in caplog.text


async def test_a_roots_path_is_resolved_when_the_store_is_created(
    root: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    stores = [FolderStore("../run7/snapshots"), FolderStore(Path("~/run7/snapshots"))]
    monkeypatch.chdir(root)
    assert [await found_by(store) for store in stores] == [SECOND, SECOND]
    assert not caplog.messages


async def test_a_mistyped_url_does_not_silently_create_a_root(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    for last, why in {FIRST: f"use {url},", "snapshots": f"use {url}", "$RUN": "$RUN: put"}.items():
        folder = Path(url.removeprefix("file://")) / last
        folder.mkdir(exist_ok=True)
        with pytest.raises(OSError, match=re.escape(why)):
            await BucketStore(f"{url}/{last}", "staging").open()
        assert not (folder / "root.json").exists()
    for given, why in {" ": "is empty", "run7": "FolderStore", "s3://$B/x": "unexpanded"}.items():
        with pytest.raises(ValueError, match=why):
            BucketStore(given, "staging")
    parent = url.removesuffix("run7")
    assert f"{url} is one" in run_cli(["list", parent])[1]
    assert await found_by(BucketStore(parent, "staging")) is None
    assert f"Did you mean the folder {url}?" in caplog.text


async def test_a_restore_takes_a_short_id(root: Path) -> None:
    store = await root_with(root, 0)
    for given in ("1-1", "000001-000001", "snapshot_1-1", f"{FIRST}\n", "~/run7/snapshots/1-1"):
        saved = await store.newest(
            TOPOLOGY, FORMATS, if_bad="raise", wanted=SnapshotSelector(snapshot=given)
        )
        assert saved is not None
        assert saved.id == FIRST
    await store.close()


def test_commands_take_a_short_id(url: str) -> None:
    for where in ("~/run7/snapshots", url):
        for command in (["show", where], ["verify", where], ["show", where, "--why-not"]):
            code, output = run_cli([*command, "1-1"])
            assert (code, output.startswith(FIRST), "refused" in output) == (0, True, False)
            assert f"the newest there is {SECOND}" in run_cli([*command, "2-5"])[1]
    for path in ("~/run7/snapshots/1-1", f"{url}/{FIRST}", f"{url}/snapshots/{FIRST}.json"):
        assert run_cli(["verify", path])[1].startswith(f"{FIRST}: intact")
    assert f"no trace of {FIRST}" in run_cli(["trace", "~/run7/snapshots", "1-1"])[1]
    assert "name the root first" in run_cli(["show", "--why-not", "1-1"])[1]
