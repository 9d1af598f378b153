"""`quiesce list` and `show --why-not`: the current line, and why other snapshots are not on it."""

from __future__ import annotations

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from quiesce.cli import list_snapshots, main
from quiesce.storage.folder.store import FolderStore
from tests.folders import root_with, save, went_back


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A root with two snapshots, and a third from a controller that went back to the first."""

    async def main() -> None:
        await (await root_with(tmp_path, 2)).close()
        await went_back(tmp_path, FIRST)

    asyncio.run(main())
    return tmp_path


FIRST, LEFT, NEWEST = (
    f"snapshot_{name}" for name in ("000001-000001", "000001-000002", "000002-000004")
)


def listed(root: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    assert main(["list", str(root), "--json"]) == 0
    return {snapshot["id"]: snapshot for snapshot in json.loads(capsys.readouterr().out)}


def test_list_marks_the_current_line(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", str(root)]) == 0
    first, left, newest, legend = capsys.readouterr().out.splitlines()
    assert first.startswith(f"* {FIRST}  step 0  ")
    assert left.startswith(f"  {LEFT}  step 1  ")
    assert f"left by going back to {FIRST} on " in left
    assert newest.startswith(f"* {NEWEST}  step 0  ")
    assert newest.endswith("<- restore() takes this one")
    assert legend.startswith("* the current line")


def test_list_prints_json(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    found = listed(root, capsys)
    assert [snapshot["on_line"] for snapshot in found.values()] == [True, False, True]
    assert [snapshot["newest_on_line"] for snapshot in found.values()] == [False, False, True]
    assert found[FIRST]["counts"] == {"tq.rows": 3}
    assert found[FIRST]["files"] == 3
    assert found[LEFT]["left"]["reason"] == "went_back"
    assert found[LEFT]["left"]["to"] == FIRST


def test_list_infers_which_snapshots_are_durable_and_verified(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A snapshot is durable if a later controller fsynced the root or the history records it."""
    assert [snapshot["durable"] for snapshot in listed(root, capsys).values()] == [True, None, None]
    lines = [
        {"outcome": "saved", "snapshot": LEFT, "durable": False},
        {"outcome": "saved", "snapshot": NEWEST, "durable": True},
        {"outcome": "restored", "snapshot": FIRST, "at": 0},
    ]
    history = "".join(json.dumps(line) + "\n" for line in lines)
    (root / "attempts.jsonl").write_text(history + '{"snapshot": torn\n["snapshot"]\n')
    found = listed(root, capsys)
    assert [snapshot["durable"] for snapshot in found.values()] == [True, None, True]
    assert found[FIRST]["restored_at"] == "1970-01-01T00:00:00+00:00"
    assert main(["list", str(root)]) == 0
    assert "verified and restored 1970-01-01" in capsys.readouterr().out


def test_list_marks_a_damaged_newest_snapshot_as_refused(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    part = root / NEWEST / "tq" / "loader.json"
    part.write_bytes(part.read_bytes().replace(b"3", b"4"))
    assert main(["list", str(root)]) == 0
    line = capsys.readouterr().out.splitlines()[2]
    assert line.startswith(
        f"* {NEWEST}  refused: tq/loader.json: its SHA-256 is not the manifest's"
    )
    assert "restore() refuses this one" in line
    assert listed(root, capsys)[NEWEST]["problem"].startswith("tq/loader.json")
    assert listed(root, capsys)[FIRST]["problem"] is None


def test_list_does_not_check_the_files_of_a_large_snapshot(
    root: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_snapshots, "CHECKED_BYTES", 0)
    monkeypatch.delattr(list_snapshots, "check_files")
    assert main(["list", str(root)]) == 0
    assert "takes this one, if it is intact (quiesce verify)" in capsys.readouterr().out


def test_list_accepts_a_snapshot_of_which_only_the_manifest_is_local(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for part in ("tq", "gym"):
        shutil.rmtree(root / NEWEST / part)
    assert main(["list", str(root)]) == 0
    line = capsys.readouterr().out.splitlines()[2]
    assert line.endswith("<- restore() takes this one, if it is intact (quiesce verify)")


async def test_list_reports_that_a_root_has_no_snapshots(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store = FolderStore(tmp_path)
    await store.open()
    await store.close()
    assert main(["list", str(tmp_path)]) == 0
    assert "no published snapshot" in capsys.readouterr().out
    assert listed(tmp_path, capsys) == {}


def test_list_follows_a_symlink_to_a_root(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    link = root.parent / f"{root.name}-link"
    link.symlink_to(root)
    assert list(listed(link, capsys)) == [FIRST, LEFT, NEWEST]


@pytest.mark.parametrize(
    ("snapshot", "why"),
    [
        (NEWEST, "the newest of the current line: restore() takes it"),
        (FIRST, f"on the current line, 1 before the newest, {NEWEST}"),
        (LEFT, f"left by going back to {FIRST} on "),
    ],
)
def test_why_not_explains_whether_restore_would_use_a_snapshot(
    snapshot: str, why: str, root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A root with an id, a path after the option and a path before it give the same answer."""
    for arguments in (
        ["show", str(root), "--why-not", snapshot],
        ["show", "--why-not", str(root / snapshot)],
        ["show", str(root / snapshot), "--why-not"],
    ):
        assert main(arguments) == 0
        assert capsys.readouterr().out.startswith(f"{snapshot}: {why}")
    assert main(["show", str(root), "--why-not", snapshot, "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    assert (said["id"], said["why_not"].startswith(why)) == (snapshot, True)


def test_why_not_explains_a_refused_snapshot(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (root / NEWEST / "manifest.json").write_text("{}")
    assert main(["show", str(root), "--why-not", NEWEST]) == 0
    assert "but refused: manifest.json" in capsys.readouterr().out


def test_why_not_explains_a_quarantined_snapshot(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    aside = (root / NEWEST).rename(root / f"quarantine_{NEWEST}")
    ask = ["show", str(root), "--why-not", aside.name]
    assert main(ask) == 0
    assert (
        f"put aside: it is intact; to use it, run quiesce adopt {root}" in capsys.readouterr().out
    )
    (aside / "tq" / "loader.json").write_text("{}")
    assert main(ask) == 0
    assert "put aside: tq/loader.json: 2 bytes; the manifest says" in capsys.readouterr().out


async def test_signed_snapshots_are_read_with_their_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    root, key = tmp_path / "root", tmp_path / "key"
    key.write_bytes(b"secret\n")
    key.chmod(0o600)

    store = await root_with(root, 1, key=b"secret")
    await save(store, 1)
    await store.close()
    assert main(["verify", str(root)]) == 1
    assert "--key-file" in capsys.readouterr().err
    with_key = ["--key-file", str(key)]
    assert main(["verify", str(root), *with_key]) == 0
    assert main(["show", str(root), *with_key]) == 0
    assert main(["prune", str(root), "--keep", "1", *with_key]) == 0
    capsys.readouterr()
    assert main(["list", str(root), *with_key]) == 0
    assert "refused" not in capsys.readouterr().out
