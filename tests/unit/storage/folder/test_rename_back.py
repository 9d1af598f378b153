"""The error for a misnamed snapshot folder recommends `quiesce adopt`, which repairs it."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from attrs import evolve

from quiesce.cli import main as cli
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.storage.folder.maintenance import RenamedBack, rename_back
from quiesce.storage.folder.reader import list_snapshots, read_manifest, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format.manifest import encode
from tests.folders import folders, newest_id, root_with

OLDER, NEWER, WRONG = "snapshot_000001-000001", "snapshot_000001-000002", "snapshot_000001-000007"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A root with two snapshots, whose controller has closed it."""

    async def main() -> None:
        await (await root_with(tmp_path / "root", 2)).close()

    asyncio.run(main())
    return tmp_path / "root"


def test_a_renamed_folder_is_refused_with_a_command_that_repairs_it(root: Path) -> None:
    (root / NEWER).rename(root / WRONG)
    with pytest.raises(SnapshotRejected) as caught:
        asyncio.run(newest_id(root))
    assert f"it belongs to '{NEWER}'" in str(caught.value)
    _, _, command = str(caught.value).partition("run: quiesce ")
    assert cli(command.split()) == 0
    assert asyncio.run(newest_id(root)) == NEWER


def test_a_copy_of_an_intact_snapshot_is_quarantined(root: Path) -> None:
    shutil.copytree(root / NEWER, root / WRONG)
    assert rename_back(root, WRONG) == RenamedBack(NEWER, aside=(WRONG, f"quarantine_{WRONG}"))
    assert folders(root, "quarantine") == [f"quarantine_{WRONG}"]
    assert asyncio.run(newest_id(root)) == NEWER


@pytest.mark.parametrize("name", [WRONG, "backup-of-friday"])
def test_a_copy_takes_the_place_of_a_damaged_snapshot(root: Path, name: str) -> None:
    shutil.copytree(root / NEWER, root / name)
    (root / NEWER / "tq/rows.jsonl").write_text("torn")
    assert rename_back(root, root / name) == RenamedBack(
        NEWER, aside=(NEWER, f"quarantine_{NEWER}")
    )
    assert not (root / name).exists()
    verify_snapshot(root / NEWER)
    assert asyncio.run(newest_id(root)) == NEWER


def test_a_snapshot_under_its_own_name_stays(root: Path) -> None:
    assert rename_back(root, NEWER) == RenamedBack(NEWER, aside=None)
    assert [summary.id for summary in list_snapshots(root)] == [OLDER, NEWER]


def test_a_quarantined_snapshot_can_be_adopted(root: Path) -> None:
    (root / NEWER).rename(root / f"quarantine_{NEWER}")
    assert rename_back(root, f"quarantine_{NEWER}").snapshot == NEWER
    assert asyncio.run(newest_id(root)) == NEWER


def refused(root: Path, folder: Path | str, why: str) -> None:
    before = sorted(root.rglob("*"))
    with pytest.raises((OSError, SnapshotRejected), match=why):
        rename_back(root, folder)
    assert sorted(root.rglob("*")) == before


def test_only_an_intact_snapshot_of_this_root_is_adopted(root: Path, tmp_path: Path) -> None:
    async def main() -> None:
        await (await root_with(tmp_path / "other", 1)).close()

    asyncio.run(main())
    shutil.copytree(tmp_path / "other" / OLDER, root / "foreign")
    refused(root, "foreign", r"foreign.*written in root [0-9a-f]+, this is root")
    shutil.copytree(root / NEWER, root / WRONG)
    (root / WRONG / "tq/loader.json").unlink()
    refused(root, WRONG, rf"{WRONG}.*tq/loader.json.*missing")
    (root / "notes").mkdir()
    refused(root, "notes", r"notes.*manifest\.json")
    (root / "link").symlink_to(NEWER)
    refused(root, "link", r"link.*manifest\.json.*open directory")
    refused(root, "nothing", "no such folder in the root")
    refused(root, tmp_path / "other" / OLDER, r"not in the root: copy it there first: cp -a ")
    refused(tmp_path, WRONG, "no such folder in the root")


async def test_nothing_is_adopted_while_a_controller_has_the_root(root: Path) -> None:
    store = FolderStore(root)
    await store.open()
    refused(root, NEWER, "in use by pid .* only one job at a time")
    await store.close()


def test_adopting_changes_no_modes(root: Path) -> None:
    """The root may be shared with a team, and `adopt` takes no access setting."""
    (root / NEWER).rename(root / WRONG)
    for path in root.rglob("*"):
        path.chmod(0o2770 if path.is_dir() else 0o660)
    rename_back(root, WRONG)
    assert {path.stat().st_mode & 0o7777 for path in root.rglob("*")} == {0o2770, 0o660}


def test_the_adopt_command_reports_its_changes(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    shutil.copytree(root / NEWER, root / WRONG)
    assert cli(["adopt", str(root), WRONG]) == 0
    said = capsys.readouterr().out
    assert (
        said
        == f"{NEWER}: intact, under its original name; {WRONG} was moved to quarantine_{WRONG}\n"
    )
    assert cli(["adopt", str(root), WRONG]) == 1
    assert "no such folder in the root" in capsys.readouterr().err


def test_a_manifest_whose_fence_contradicts_its_id_is_not_adopted(root: Path) -> None:
    manifest = read_manifest(root / NEWER)
    forged = evolve(manifest, fence=evolve(manifest.fence, sequence=9))
    (root / NEWER / "manifest.json").write_bytes(encode(forged))
    (root / NEWER).rename(root / WRONG)
    refused(root, WRONG, "fence .* 'snapshot_000001-000009'")
