"""Ways to lose a snapshot, or to learn too late that none exists (F1, F3, F4, F6, S2)."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest

from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.fsm.ports.store import Publication
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder import draft as publish
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format import manifest
from tests.folders import (
    FORMATS,
    body,
    folders,
    gone_on,
    newest,
    root_with,
    save,
    sealed,
)


async def test_a_controller_that_was_replaced_deletes_nothing(tmp_path: Path) -> None:
    """It was suspended between publishing and pruning, and wakes after its successor has started
    (F4.2)."""
    store = await root_with(tmp_path, 3, keep_latest=1)
    (tmp_path / "lineage/incarnation_000002").touch()
    with pytest.raises(BlockingIOError, match=r"2\) has taken this folder over"):
        await store.prune()
    assert len(folders(tmp_path, "snapshot")) == 3
    await store.close()


async def test_restoring_a_snapshot_does_not_make_it_count_as_durable(tmp_path: Path) -> None:
    """The fsync after the newest rename fails, and then the process restores and prunes (F4.1)."""

    def failing(path: Path) -> None:
        raise OSError(errno.EIO, "injected")

    await (await root_with(tmp_path, 1)).close()
    store = await gone_on(tmp_path, keep_latest=1)
    draft = await sealed(store)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(durable, "fsync_root", failing)
        assert await store.publish(draft) == Publication(published=True, durable=False)
    again = await newest(store)
    await store.begin_restore(None)
    await store.restored(again)
    await store.prune()
    assert len(folders(tmp_path, "snapshot")) == 2
    await store.close()


async def test_a_start_fsyncs_the_root_before_it_empties_the_trash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process that moved a snapshot to the trash may have been killed before its fsync, so a
    power cut could undo the rename (F4.2)."""
    await (await root_with(tmp_path, 2)).close()
    old = folders(tmp_path, "snapshot")[0]
    (tmp_path / old).rename(tmp_path / f"trash_{old}_0123abcd")
    steps: list[str] = []
    for module, name in ((durable, "fsync_root"), (tree, "remove_tree")):
        monkeypatch.setattr(module, name, lambda path, name=name: steps.append(name))
    await (await gone_on(tmp_path)).close()
    assert steps == ["fsync_root", "remove_tree", "remove_tree", "fsync_root"]


@pytest.mark.parametrize("key", ["topology", "config"])
async def test_a_snapshot_with_integer_keys_in_its_manifest_can_be_restored(
    tmp_path: Path, key: str
) -> None:
    """Integer keys sort differently as strings, which must not make a restore refuse them."""
    schedule = {"rate": {2: 0.1, 10: 0.01}}
    given = body(**{key: schedule})

    store = await root_with(tmp_path, 0)
    draft = await store.begin(await store.fence())
    await store.seal(draft, given)
    assert (await store.publish(draft)).published
    await store.close()
    store = FolderStore(tmp_path)
    await store.open()
    assert await store.newest(given["topology"], FORMATS, if_bad="raise") is not None
    with pytest.raises(SnapshotRejected, match=r"refused: topology: "):
        await store.newest({"rate": {2: 0.1, 10: 0.5}}, FORMATS, if_bad="raise")
    await store.close()


UNREADABLE: dict[str, tuple[dict[str, Any], str]] = {
    "too large": ({"config": {"all": "x" * 3_000}}, "[0-9]+ bytes, and most of it is"),
    "one key twice": ({"config": {"all": {1: "a", "1": "b"}}}, "the same key twice: 1"),
}


@pytest.mark.parametrize("case", UNREADABLE)
async def test_a_manifest_that_could_not_be_read_back_fails_the_seal(
    tmp_path: Path, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    given, says = UNREADABLE[case]
    monkeypatch.setattr(manifest, "LIMIT_BYTES", 2000)

    store = await root_with(tmp_path, 0)
    draft = await store.begin(await store.fence())
    with pytest.raises(ValueError, match=says):
        await store.seal(draft, body(**given))
    await store.close()


async def test_the_outcome_of_a_publish_is_unknown_while_the_root_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The volume is lost after the rename and returns. The snapshot is still published (S2)."""
    root, away = tmp_path / "root", tmp_path / "away"
    monkeypatch.setattr(publish, "POLL_EVERY_S", 0.0)
    rename, outcome = durable.rename_noreplace, publish.Publisher._outcome
    answers: list[bool | None] = []

    def renamed(source: Path, target: Path) -> None:
        rename(source, target)
        if target.name.startswith("snapshot"):
            root.rename(away)

    def looked(publisher: publish.Publisher, draft: Any) -> bool | None:
        answers.append(outcome(publisher, draft))
        if away.exists():
            away.rename(root)
        return answers[-1]

    store = await root_with(root, 1)
    draft = await sealed(store)
    monkeypatch.setattr(durable, "rename_noreplace", renamed)
    monkeypatch.setattr(publish.Publisher, "_outcome", looked)
    assert await store.publish(draft) == Publication(published=True, durable=True)
    assert answers == [None, True]
    await store.close()


async def test_retention_keeps_a_snapshot_whose_anchor_cannot_be_read(tmp_path: Path) -> None:
    """One failed read must not cost a checkpoint its only snapshot (F4.1)."""
    store = await root_with(tmp_path, 0, keep_latest=1)
    first, second, third = [await save(store, step) for step in (1, 2, 3)]
    os.truncate(tmp_path / second / "manifest.json", 10)
    await store.prune(frozenset({1}))
    assert folders(tmp_path, "snapshot") == [first, second, third]
    await store.prune(frozenset({3}))
    assert folders(tmp_path, "snapshot") == [third]
    await store.close()


async def test_a_closed_store_has_no_file_open(tmp_path: Path) -> None:
    """Files that snapshots share stay open as long as the store, which keeps their volume busy."""

    async def begun(store: FolderStore) -> None:
        draft = await store.begin(await store.fence())
        async with draft.part("shared") as part:
            _, write = part.keyed("journals", {"one": 1})
            write("one", "x" * 200_000)

    store = await root_with(tmp_path, 1)
    await begun(store)
    assert opened_below(tmp_path)
    await store.close()
    assert opened_below(tmp_path) == []


def opened_below(root: Path) -> list[str]:
    names = []
    for fd in os.listdir("/proc/self/fd"):
        try:
            names.append(os.readlink(f"/proc/self/fd/{fd}"))
        except FileNotFoundError:  # The listing's own descriptor is already closed.
            continue
    return [name for name in names if name.startswith(str(root))]
