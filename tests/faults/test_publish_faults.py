"""Publishing on a disk that fails, and in a process that is killed: whole, or absent."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from quiesce.fsm.ports.store import Publication
from quiesce.storage.disk import durable, tree
from quiesce.storage.folder import draft
from quiesce.storage.folder.reader import list_snapshots, verify_snapshot
from quiesce.storage.folder.store import FolderStore
from tests.faults.disk import COUNTED
from tests.folders import body, folders, gone_on, newest_id, root_with, save, sealed

OLD, NEW = "snapshot_000001-000001", "snapshot_000002-000002"


async def one_saved(root: Path) -> None:
    await (await root_with(root, 1)).close()


@pytest.fixture(autouse=True)
def _look_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "POLL_EVERY_S", 0.0)


def test_no_operation_escapes_the_shim() -> None:
    """A call that nobody counts would never fail here."""
    text = "".join(Path(module.__file__).read_text() for module in (durable, tree))
    called = set(re.findall(r"\bos\.([a-z_0-9]+)\(", text))
    assert "fsync" in called
    hints = {"posix_fadvise"}  # Their errors are ignored.
    assert called - COUNTED - hints <= {
        "fsencode",
        "fspath",
        "geteuid",
        "getpid",
        "kill",
        "strerror",
    }


def test_a_failed_fsync_of_data_ends_the_draft(tmp_path: Path) -> None:
    """F1.4: NOT PUBLISHED; the file is not synced again, the folder not used again."""

    async def main() -> None:
        store = await root_with(tmp_path, 1)
        draft = await store.begin(await store.fence())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(durable.os, "fsync", _raise)
            with pytest.raises(OSError, match=r"fsync file: .*tq/rows\.jsonl"):
                async with draft.part("tq") as part:
                    part.records("rows")({"row": 1})
        for _ in range(2):
            with pytest.raises(OSError, match=r"cannot be sealed.*fsync file"):
                await store.seal(draft, {})
        await store.discard(draft)
        assert folders(tmp_path, "tmp") == []
        await store.close()

    asyncio.run(main())


def test_a_failed_seal_is_not_tried_again(tmp_path: Path) -> None:
    """F1: the second fsync would succeed, and the data may be gone."""

    async def main() -> None:
        store = await root_with(tmp_path, 1)
        draft = await store.begin(await store.fence())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(tree, "fsync_tree", _raise)
            with pytest.raises(OSError, match="injected"):
                await store.seal(draft, body())
        (tmp_path / draft.name / "manifest.json").unlink()
        with pytest.raises(OSError, match=r"for publishing: sealing ended with .*injected"):
            await store.seal(draft, body())
        with pytest.raises(OSError, match="cannot be sealed"):
            await store.publish(draft)
        await store.close()

    asyncio.run(main())


def _raise(*_: object) -> None:
    raise OSError(errno.EIO, "injected")


def test_a_failed_fsync_of_the_parent_is_published_but_not_durable(tmp_path: Path) -> None:
    """F1.6: the name is there, so it is published; nothing is pruned for it (F4)."""

    async def main() -> None:
        store = await root_with(tmp_path, 2, keep_latest=1)
        draft = await sealed(store)
        parent_synced: list[Path] = []

        def failing(path: Path) -> None:
            parent_synced.append(path)
            _raise()

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(durable, "fsync_root", failing)
            for _ in range(2):
                assert await store.publish(draft) == Publication(published=True, durable=False)
        assert parent_synced == [tmp_path]
        await store.prune()
        there = folders(tmp_path, "snapshot")
        assert there == ["snapshot_000001-000002", draft.id]  # the newest durable one stays
        await save(store)
        await store.prune()
        assert folders(tmp_path, "snapshot") == ["snapshot_000001-000004"]
        await store.close()

    asyncio.run(main())


THINGS: dict[str, Callable[[Path], object]] = {
    "empty directory": lambda path: path.mkdir(),
    "full directory": lambda path: (path / "inside").mkdir(parents=True),
    "file": lambda path: path.write_text("mine"),
    "dangling link": lambda path: path.symlink_to("nowhere"),
    "foreign manifest": lambda path: (path.mkdir(), (path / "manifest.json").write_text("{}")),
}


@pytest.mark.parametrize("thing", THINGS)
def test_a_name_that_is_taken_is_left_alone(tmp_path: Path, thing: str) -> None:
    """F1.3: NOT PUBLISHED; what is there is untouched."""

    async def main() -> None:
        store = await root_with(tmp_path, 1)
        draft = await sealed(store)
        taken = tmp_path / draft.id
        THINGS[thing](taken)
        before = os.lstat(taken)
        assert await store.publish(draft) == Publication(published=False)
        assert os.lstat(taken) == before
        assert folders(tmp_path, "tmp") == folders(tmp_path, "trash") == []
        await store.close()

    asyncio.run(main())


def test_a_rename_that_lands_late_is_seen(tmp_path: Path) -> None:
    """S2: a network file system reports an error, and renames between our look and our claim."""

    async def main() -> None:
        store = await root_with(tmp_path, 1)
        draft = await sealed(store)
        rename = durable.rename_noreplace
        asked: list[tuple[Path, Path]] = []

        def late(source: Path, target: Path) -> None:
            asked.append((source, target))
            if len(asked) == 1:
                raise OSError(errno.ESTALE, "injected")
            rename(*asked[0])
            rename(source, target)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(durable, "rename_noreplace", late)
            assert await store.publish(draft) == Publication(published=True, durable=True)
        assert [target.name[:5] for _, target in asked] == ["snaps", "trash"]
        await store.close()
        assert await newest_id(tmp_path) == draft.id

    asyncio.run(main())


def test_publish_looks_until_it_knows(tmp_path: Path) -> None:
    """S2: while the disk cannot be seen there is no answer; closing does not wait for one."""

    async def main() -> None:
        store = await root_with(tmp_path, 1)
        draft = await sealed(store)
        loop, looked = asyncio.get_running_loop(), asyncio.Event()
        looks = 0

        def blind(*_: object, **__: object) -> int:
            nonlocal looks
            looks += 1
            if looks > 3:
                loop.call_soon_threadsafe(looked.set)
            raise OSError(errno.EIO, "injected")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(durable, "open_below", blind)
            publishing = asyncio.ensure_future(store.publish(draft))
            await looked.wait()
            assert not publishing.done()
            await store.close()
            with pytest.raises(asyncio.CancelledError):
                await publishing
        assert await newest_id(tmp_path) is not None

    asyncio.run(main())
    assert asyncio.run(newest_id(tmp_path)) == "snapshot_000001-000002"  # the rename was done


BEFORE_RENAME = ["begun", "file_written", "sealed_file", "manifest_written", "sealed"]
AFTER_RENAME = ["renamed", "parent_synced", "claimed", "pruned_to_trash"]


@pytest.mark.integration
@pytest.mark.sampled(3)
@pytest.mark.parametrize("point", BEFORE_RENAME + AFTER_RENAME)
def test_killed_at_every_point(tmp_path: Path, point: str) -> None:
    """F1: at most one unpublished folder, no torn name; the next start goes on."""
    asyncio.run(one_saved(tmp_path))
    child = subprocess.run(
        [sys.executable, "-m", "tests.faults.publisher", str(tmp_path)],
        env=os.environ | {"QUIESCE_CRASH_AT": point},
        check=False,
        timeout=60,
    )
    assert child.returncode == -signal.SIGKILL, f"{point} was never reached"
    assert len(folders(tmp_path, "tmp")) == (point in BEFORE_RENAME)
    for summary in list_snapshots(tmp_path):
        verify_snapshot(tmp_path / summary.id)
    assert asyncio.run(newest_id(tmp_path)) == (OLD if point in BEFORE_RENAME else NEW)
    assert folders(tmp_path, "tmp") == folders(tmp_path, "trash") == []
    asyncio.run(_goes_on(tmp_path))


async def _goes_on(root: Path) -> None:
    store = await gone_on(root)
    new = await save(store)
    await store.close()
    assert await newest_id(root) == new


def test_the_publisher_ends_well_when_nobody_kills_it(tmp_path: Path) -> None:
    """The tests above would also pass with a child that fails for another reason."""
    asyncio.run(one_saved(tmp_path))
    subprocess.run([sys.executable, "-m", "tests.faults.publisher", str(tmp_path)], check=True)
    assert folders(tmp_path, "snapshot") == [NEW]


def test_two_controllers_race_for_one_folder(tmp_path: Path) -> None:
    """F6: the old one's rename and the new one's sweep want the same folder; one of them wins,
    and both know which."""

    async def main() -> None:
        old = await root_with(tmp_path, 1)
        draft = await sealed(old)
        old._root.release()  # its lock does not reach the other host
        new = FolderStore(tmp_path)
        publication, _ = await asyncio.gather(old.publish(draft), new.open())
        assert publication.published == (draft.id in folders(tmp_path, "snapshot"))
        assert folders(tmp_path, "tmp") == []
        await new.close()

    asyncio.run(main())
