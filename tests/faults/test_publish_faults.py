"""A snapshot is complete or absent, even if the disk fails or the publishing process is killed."""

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
    """Fault injection would miss any call that the shim does not count."""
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
    """The draft is not published, its file not fsynced again, its folder not reused (F1.4)."""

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
    """A second fsync would succeed even though the data may be lost (F1)."""

    async def main() -> None:
        store = await root_with(tmp_path, 1)
        draft = await store.begin(await store.fence())
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(durable, "fsync_directory", _raise)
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
    """The name exists, so it is published, but it cannot replace a durable snapshot (F1.6, F4)."""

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
        assert there == ["snapshot_000001-000002", draft.id]  # The newest durable one is retained.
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
    """The draft is not published, and the existing entry is untouched (F1.3)."""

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
    """A network file system reports an error, but completes the rename between our check and our
    attempt to move the draft to the trash (S2)."""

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


def test_publish_polls_until_the_outcome_is_known(tmp_path: Path) -> None:
    """`publish` does not return while the disk is unreadable, but `close` does not wait (S2)."""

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
    assert asyncio.run(newest_id(tmp_path)) == "snapshot_000001-000002"  # The rename did happen.


BEFORE_RENAME = ["begun", "file_written", "sealed_file", "manifest_written", "sealed"]
AFTER_RENAME = ["renamed", "parent_synced", "claimed", "pruned_to_trash"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("point", BEFORE_RENAME + AFTER_RENAME)
def test_a_kill_at_any_point_leaves_only_intact_snapshots(tmp_path: Path, point: str) -> None:
    """At most one draft is left, no snapshot is torn, and the next start can continue (F1)."""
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


def test_the_publisher_succeeds_when_it_is_not_killed(tmp_path: Path) -> None:
    """The tests above would also pass with a child that fails for another reason."""
    asyncio.run(one_saved(tmp_path))
    subprocess.run([sys.executable, "-m", "tests.faults.publisher", str(tmp_path)], check=True)
    assert folders(tmp_path, "snapshot") == [NEW]


def test_two_controllers_race_for_one_folder(tmp_path: Path) -> None:
    """The old controller's rename races with the new one's cleanup of the same folder. One of them
    wins, and both know which (F6)."""

    async def main() -> None:
        old = await root_with(tmp_path, 1)
        draft = await sealed(old)
        old._root.release()  # Simulate a lock that the other host does not see.
        new = FolderStore(tmp_path)
        publication, _ = await asyncio.gather(old.publish(draft), new.open())
        assert publication.published == (draft.id in folders(tmp_path, "snapshot"))
        assert folders(tmp_path, "tmp") == []
        await new.close()

    asyncio.run(main())
