"""A stray file does not make a snapshot unusable, and is never loaded (F3.10)."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from unittest import mock

import pytest

from quiesce import FolderStore, SnapshotRejected
from quiesce.query import inspection
from tests.crashes.saved_job import run_cli
from tests.folders import fill, newest_id, root_with


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    fill(FolderStore(tmp_path / "root"), 2)
    return tmp_path / "root/snapshot_000001-000002"


async def test_a_participant_finds_only_the_files_that_it_saved(
    snapshot: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved = sorted(os.listdir(snapshot / "tq"))
    for folder in (snapshot, snapshot / "tq"):
        (folder / ".DS_Store").write_text("mine")
        (folder / "link").symlink_to(snapshot)
        os.mkfifo(folder / "pipe")
    assert await newest_id(snapshot.parent) == snapshot.name
    assert sorted(os.listdir(snapshot / "tq")) == saved
    assert [file.read_text() for file in (snapshot / ".strays").glob("*/tq/.DS_Store")] == ["mine"]
    (warning,) = caplog.messages
    assert "not in the manifest: .DS_Store, link, pipe, tq/.DS_Store, tq/link and 1 more" in warning


async def test_a_snapshot_is_refused_if_a_stray_file_cannot_be_moved_away(snapshot: Path) -> None:
    (snapshot / "tq/more.pkl").touch()
    (snapshot / ".strays").symlink_to("tq")
    with pytest.raises(SnapshotRejected, match=r"tq/more\.pkl: .* remove that file"):
        await newest_id(snapshot.parent)


def test_no_plugin_inspects_a_folder_with_strays(snapshot: Path) -> None:
    (snapshot / "tq/more.pkl").touch()
    inspect = mock.Mock(return_value={})
    with mock.patch.object(inspection, "inspector", return_value=inspect):
        assert inspection.verify(snapshot)["strays"] == ["tq/more.pkl"]
        assert inspection.show(snapshot)["parts"]["tq"]["note"] == inspection.NOT_INSPECTED
    inspect.assert_not_called()


def test_commands_name_strays_and_succeed(snapshot: Path) -> None:
    root = str(snapshot.parent)
    for folder in snapshot.parent.glob("*/"):
        if folder.is_dir():
            (folder / "link").symlink_to("nowhere")
    for command in ("verify", "show"):
        code, output = run_cli([command, root])
        assert (code, "not in the manifest: link" in output) == (0, True)
    assert "takes this one" in run_cli(["list", root])[1]
    assert run_cli(["prune", root, "--keep=1"])[0] == 0


async def test_a_snapshot_that_was_once_opened_as_a_root_is_restored(
    snapshot: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await (await root_with(tmp_path / "inner", 0)).close()
    shutil.copytree(tmp_path / "inner", snapshot, dirs_exist_ok=True)
    with pytest.raises(ValueError, match="is a snapshot"):
        FolderStore(snapshot)
    assert await newest_id(snapshot.parent) == snapshot.name
    assert "a job used this snapshot as its root" in caplog.text
