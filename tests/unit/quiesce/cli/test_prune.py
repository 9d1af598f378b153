"""`quiesce prune` needs an unused root, and keeps the newest snapshot of the current line (F4)."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from quiesce.cli import main
from quiesce.cli import prune as command
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder.maintenance import (
    Abandonment,
    AbandonReason,
    Catalog,
    CatalogEntry,
    PruneRule,
)
from quiesce.storage.folder.reader import SnapshotSummary
from quiesce.storage.folder.store import FolderStore
from tests.folders import folders, gone_on, newest, root_with, save, times, went_back

DAY_S = 86400.0


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A root with three snapshots on the current line."""
    path = tmp_path / "root"

    async def main() -> None:
        await (await root_with(path, 3)).close()

    asyncio.run(main())
    return path


def prune(root: Path, *arguments: str) -> int:
    return main(["prune", str(root), *arguments])


def snapshots(root: Path) -> list[str]:
    return folders(root, "snapshot")


def test_prune_keeps_the_newest_and_reports_the_freed_space(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second, third = snapshots(root)
    size_bytes = sum(tree.files_below(root / first).values())
    assert prune(root, "--keep", "2") == 0
    told = capsys.readouterr().out
    assert f"deleted {first}, {size_bytes / 1000:.3g} kB" in told
    assert f"freed {size_bytes / 1000:.3g} kB" in told
    assert snapshots(root) == [second, third]
    assert folders(root, "trash") == []


def test_prune_prints_json(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    first, second, _ = snapshots(root)
    assert prune(root, "--keep", "1", "--json") == 0
    told = json.loads(capsys.readouterr().out)
    assert [snapshot["id"] for snapshot in told["deleted"]] == [first, second]
    assert told["freed_bytes"] == sum(snapshot["size_bytes"] for snapshot in told["deleted"]) > 0
    assert not told["dry_run"]


async def test_a_dry_run_changes_nothing_and_works_while_a_trainer_runs(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store = await gone_on(root)
    before = times(root)
    assert prune(root, "--keep", "1", "--dry-run") == 0
    assert times(root) == before
    await store.close()
    told = capsys.readouterr().out
    assert told.count("would delete snapshot_") == 2
    assert "would free " in told


async def test_prune_is_refused_while_a_trainer_has_the_root(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A restore also holds the root, because the snapshot being restored is in use."""

    before = snapshots(root)
    store = FolderStore(root)
    await store.open()
    await newest(store)
    assert prune(root, "--keep", "1") == 1
    await store.close()
    told = capsys.readouterr().err
    assert "in use by pid " in told
    assert "stop that process first" in told
    assert told.count("\n") == 1
    assert snapshots(root) == before


async def test_a_split_restore_continues_after_a_prune_between_its_two_processes(
    root: Path,
) -> None:
    """Neither process holds the lock at that point. The snapshot being restored is the newest of
    the current line, and pruning does not begin a new incarnation (F6.6)."""

    first = FolderStore(root)
    await first.open()
    fence = await first.fence()
    saved = await newest(first)
    assert saved is not None
    await first.close()
    assert prune(root, "--keep", "1") == 0
    second = FolderStore(root)
    taken = await second.take_over(fence, saved.id)
    assert taken is not None
    assert list(taken.part("tq").records("rows"))
    await second.close()


def test_nothing_is_deleted_while_the_newest_snapshot_is_damaged(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = snapshots(root)
    (root / before[-1] / "tq" / "rows.jsonl").write_text("")
    for arguments in ([], ["--dry-run"]):
        assert prune(root, "--keep", "1", *arguments) == 1
        told = capsys.readouterr().err
        assert "nothing is deleted" in told
        assert "rows.jsonl" in told
    assert snapshots(root) == before


def test_abandoned_snapshots_are_deleted_only_on_request(
    root: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second, third = snapshots(root)
    (fourth,) = asyncio.run(went_back(root, first))
    assert prune(root, "--keep", "1") == 0
    assert snapshots(root) == [second, third, fourth]
    assert prune(root, "--left", "1d") == 0
    assert snapshots(root) == [second, third, fourth]
    assert "nothing to delete" in capsys.readouterr().out
    assert prune(root, "--left", "0s") == 0
    assert snapshots(root) == [fourth]
    assert f"deleted {second}" in (told := capsys.readouterr().out)
    assert f"left by going back to {first}" in told


def test_older_than_spares_recent_snapshots(root: Path) -> None:
    before = snapshots(root)
    assert prune(root, "--keep", "1", "--older-than", "1d") == 0
    assert snapshots(root) == before
    assert prune(root, "--keep", "1", "--older-than", "0s") == 0
    assert snapshots(root) == before[-1:]


def test_unknown_folders_stay(root: Path) -> None:
    for name in ("mine", "quarantine_snapshot_000001-000009", "snapshot_000009-000001"):
        (root / name).mkdir()
    assert prune(root, "--keep", "1", "--left", "0s") == 0
    assert (root / "mine").exists()
    assert (root / "quarantine_snapshot_000001-000009").exists()
    assert (root / "snapshot_000009-000001").exists(), "nobody knows where it came from"


def test_a_snapshot_that_cannot_be_deleted_does_not_block_the_others(
    root: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    first, _, third = snapshots(root)
    rename = durable.rename_noreplace

    def stuck(source: Path, target: Path) -> None:
        if source.name == first:
            raise PermissionError(1, "Operation not permitted", str(source))
        rename(source, target)

    monkeypatch.setattr(durable, "rename_noreplace", stuck)
    assert prune(root, "--keep", "1", "--json") == 1
    told = capsys.readouterr()
    assert f"{first}: [Errno 1] Operation not permitted" in told.err
    assert json.loads(told.out)["deleted"][0]["size_bytes"] == 0
    assert snapshots(root) == [first, third]


def test_each_step_is_durable_before_the_next(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Prune makes the newest snapshot's name durable, then the rename to trash, and only then
    deletes anything (F4.2)."""
    first = snapshots(root)[0]
    steps = []
    for module, name in (
        (durable, "fsync_root"),
        (durable, "rename_noreplace"),
        (tree, "remove_tree"),
    ):
        monkeypatch.setattr(module, name, noted(steps, getattr(module, name)))
    assert prune(root, "--keep", "2") == 0
    (trash,) = {path.name for name, path in steps if name == "remove_tree"}
    assert trash.startswith(f"trash_{first}_")
    assert [(name, path.name) for name, path in steps] == [
        ("fsync_root", "root"),
        ("rename_noreplace", first),
        ("fsync_root", "root"),
        ("remove_tree", trash),
    ]


def noted(steps: list[tuple[str, Path]], step: Callable[..., None]) -> Callable[..., None]:
    def note(path: Path, *rest: Path) -> None:
        steps.append((step.__name__, path))
        step(path, *rest)

    return note


def test_files_left_in_the_trash_are_not_reported_as_freed(
    root: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def stuck(path: Path) -> None:
        raise OSError(16, "Device or resource busy", str(path))

    monkeypatch.setattr(tree, "remove_tree", stuck)
    assert prune(root, "--keep", "2") == 1
    told = capsys.readouterr()
    assert "next start deletes" in told.err
    assert "freed 0 B" in told.out


def test_an_interrupted_prune_advises_running_it_again(
    root: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(command, "prune", interrupted)
    assert prune(root, "--keep", "1") == 130
    assert "run the command again" in capsys.readouterr().err


# -- the rule alone ----------------------------------------------------------------------------


def seen(number: int, days_old: float | None, left: Abandonment | None = None) -> CatalogEntry:
    at = None if days_old is None else f"2026-01-{31 - days_old:02.0f}T00:00:00+00:00"
    return CatalogEntry(SnapshotSummary(f"snapshot_000001-{number:06}", at), left, None)


NOW_S = 1769817600.0  # 2026-01-31
OLD, YOUNG, DAMAGED, NEW = seen(1, 9), seen(2, 2), seen(3, None), seen(4, 0)
WENT_BACK = seen(5, 9, Abandonment(AbandonReason.WENT_BACK, NOW_S - 3 * DAY_S, OLD.id))
LATE = seen(6, 1, Abandonment(AbandonReason.REPLACED, NOW_S - 3 * DAY_S))
COPIED = seen(7, 9, Abandonment(AbandonReason.UNKNOWN))
FOUND = Catalog(
    Path("root"),
    (OLD, YOUNG, DAMAGED, NEW, WENT_BACK, LATE, COPIED),
    (NEW.id, DAMAGED.id, YOUNG.id, OLD.id),
)


@pytest.mark.parametrize(
    ("rule", "gone"),
    [
        (PruneRule(), []),
        (PruneRule(keep=9), []),
        (PruneRule(keep=1), [OLD, YOUNG, DAMAGED]),
        (PruneRule(keep=2), [OLD, YOUNG]),
        (PruneRule(keep=1, older_than_s=2 * DAY_S), [OLD, YOUNG]),
        (PruneRule(keep=1, older_than_s=3 * DAY_S), [OLD]),
        (PruneRule(left_s=0), [WENT_BACK, LATE]),
        (PruneRule(left_s=2 * DAY_S), [WENT_BACK]),
        (PruneRule(left_s=4 * DAY_S), []),
        (PruneRule(keep=3, older_than_s=20 * DAY_S, left_s=3 * DAY_S), [WENT_BACK]),
    ],
)
def test_a_rule_selects_the_snapshots_to_delete(rule: PruneRule, gone: list[CatalogEntry]) -> None:
    assert rule.select(FOUND, NOW_S) == gone


def test_a_rule_keeps_at_least_one() -> None:
    with pytest.raises(ValueError, match="at least 1, not 0"):
        PruneRule(keep=0)


def test_after_a_fresh_start_nothing_is_pruned_until_a_new_snapshot_exists(root: Path) -> None:
    before = snapshots(root)
    asyncio.run(went_back(root, None, saves=0))
    assert prune(root, "--keep", "1", "--left", "0s") == 0
    assert snapshots(root) == before
    new = asyncio.run(went_back(root, None))
    assert prune(root, "--keep", "1", "--left", "0s") == 0
    assert snapshots(root) == new


async def test_a_trainer_can_restore_and_save_after_a_prune(root: Path) -> None:
    assert prune(root, "--keep", "1") == 0
    store = await gone_on(root)
    await save(store, 3)
    await store.close()
    assert len(snapshots(root)) == 2
