"""If the newest snapshot was deleted by hand, falling back to an older one is reported (R2)."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from quiesce import Config, Engine, FolderStore, Saved
from quiesce.checks.memory import MemoryParticipant
from quiesce.cli import main
from quiesce.storage.disk import durable

LOGGED = "was deleted by something other than quiesce, so this restore went back to"


def lived(root: Path, *, saves: int = 0, to: str | None = None) -> list[str]:
    """Restore, then save `saves` times. Return the restored id, followed by the saved ids."""

    async def life() -> list[str]:
        engine = Engine(Config(keep_latest=3), FolderStore(root), [MemoryParticipant("sandboxes")])
        had = [str((await engine.restore(snapshot=to, if_none="start")).snapshot)]
        for _ in range(saves):
            saved = await engine.save()
            assert isinstance(saved, Saved)
            had.append(saved.snapshot)
        await engine.close()
        return had

    return asyncio.run(life())


def test_a_restore_that_falls_back_logs_the_deleted_snapshot_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, older, newest = lived(tmp_path, saves=2)
    shutil.rmtree(tmp_path / newest)
    assert lived(tmp_path) == [older]
    assert f"{newest}, {LOGGED} {older}" in caplog.text
    caplog.clear()
    assert lived(tmp_path) == [older]
    assert LOGGED not in caplog.text


def test_a_fresh_start_also_logs_the_deleted_snapshot(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    _, only = lived(tmp_path, saves=1)
    shutil.rmtree(tmp_path / only)
    assert lived(tmp_path) == ["None"]
    assert f"{only}, {LOGGED} nothing" in caplog.text


@pytest.mark.parametrize(("command", "code"), [("verify", 1), ("show", 0), ("list", 0)])
def test_verify_show_and_list_report_the_deleted_snapshot(
    command: str, code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The remaining snapshots may be intact, but the root is incomplete."""
    _, older, newest = lived(tmp_path, saves=2)
    assert main([command, str(tmp_path)]) == 0
    assert capsys.readouterr().err == ""
    shutil.rmtree(tmp_path / newest)
    assert main([command, str(tmp_path)]) == code
    said = capsys.readouterr()
    assert f"{newest}, the last snapshot saved" in said.err
    assert older in said.out


def goes_back(root: Path, had: list[str]) -> None:
    lived(root, to=had[-2])


def puts_aside(root: Path, had: list[str]) -> None:
    (root / had[-1]).rename(root / f"quarantine_{had[-1]}")


def deletes_an_older_one(root: Path, had: list[str]) -> None:
    shutil.rmtree(root / had[-2])


def loses_the_history(root: Path, had: list[str]) -> None:
    shutil.rmtree(root / had[-1])
    durable.remove_file(root / "attempts.jsonl")


@pytest.mark.parametrize("what", [goes_back, puts_aside, deletes_an_older_one, loses_the_history])
def test_other_changes_to_the_root_are_not_reported_as_a_deleted_snapshot(
    what: Callable[[Path, list[str]], None],
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    capsys: pytest.CaptureFixture[str],
) -> None:
    what(tmp_path, lived(tmp_path, saves=5))
    assert main(["verify", str(tmp_path)]) == 0
    assert capsys.readouterr().err == ""
    lived(tmp_path)
    assert LOGGED not in caplog.text
