"""What an attacker can and cannot do with write access to a snapshot root but without the key."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from obstore.store import LocalStore

from quiesce import Restored
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.monitoring import history
from quiesce.participants.gym.protocol import wire
from quiesce.storage.bucket import requests
from quiesce.storage.bucket.store import BucketStore
from quiesce.storage.folder import key
from quiesce.storage.folder.store import FolderStore
from quiesce.storage.format.names import MANIFEST
from tests.crashes.saved_job import SavedJob, run_cli, with_saved_job
from tests.folders import newest, root_with, times
from tests.gym_world import KINDS, GymHarness, code, commit, fence, send

KEY = "0123456789abcdef"


MARK = b"of others"


def odd_manifests(good: bytes) -> list[bytes]:
    """Return replacements for a signed manifest, most of which would stall or crash a parser."""
    texts = [
        b"[" * 100_000,
        b'{"a":' * 100_000,
        b"9" * 200_000,
        b"{" + b",".join(b'"%d": 1' % number for number in range(20_000)) + b"}",
        b'"' + b"\\ud800" * 30_000 + b'"',
        b"1",
    ]
    alone = [b'{"%s": %s}' % (MARK, odd) for odd in texts]
    begin, found, end = good.partition(b'\n "created_at": "')
    assert found
    inside = [b'%s\n "config": {"%s": %s},%s%s' % (begin, MARK, odd, found, end) for odd in texts]
    changed = begin + found + MARK + end
    return [*alone, *inside, changed, changed.replace(b"hmac-sha256:", b"sha256:"), changed[:-99]]


@pytest.mark.tries("odd manifests, where a key is configured")
def test_with_a_key_a_manifest_is_not_parsed_until_its_signature_is_verified(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tried: Callable[[], None]
) -> None:
    parsed, loads = list[bytes](), json.loads

    def noted(data: str | bytes, **options: Any) -> Any:
        parsed.append(data.encode() if isinstance(data, str) else data)
        return loads(data, **options)

    async def attack(whole: SavedJob) -> None:
        good = whole.content[MANIFEST]
        trainer = whole.job.start_trainer()
        planted = whole.root / "snapshot_000007-000001"  # This is newer than every real snapshot.
        planted.mkdir()
        for odd in odd_manifests(good):
            for folder in (whole.snapshot, planted):
                (folder / MANIFEST).write_bytes(odd)
            with monkeypatch.context() as patched:
                patched.setattr(json, "loads", noted)
                with pytest.raises(SnapshotRejected):
                    await trainer.does(trainer.engine.restore())
                for command in ("list", "show", "verify"):
                    run_cli([command, str(whole.root)])
            assert parsed, "the other snapshots are signed"
            assert not [data for data in parsed if MARK in data], odd[:80]
            tried()
        (planted / MANIFEST).unlink()
        planted.rmdir()
        whole.put_back()
        assert isinstance(await trainer.does(trainer.engine.restore()), Restored)

    monkeypatch.setenv(key.KEY, KEY)
    with_saved_job(tmp_path / "root", attack)


def nest(folder: Path, levels: int) -> None:
    """Create nested folders, to exceed the maximum path length and Python's recursion limit."""
    folder.mkdir(exist_ok=True)
    fd = os.open(folder, os.O_RDONLY)
    for _ in range(levels):
        os.mkdir("d", dir_fd=fd)
        above, fd = fd, os.open("d", os.O_RDONLY, dir_fd=fd)
        os.close(above)
    os.close(fd)


@pytest.fixture
def to_nest_in(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "root"
    subprocess.run(["rm", "-rf", tmp_path / "root"], check=True)  # It is too deep for pytest.


@pytest.mark.tries("folders in folders, without end")
async def test_deeply_nested_folders_invalidate_one_snapshot_but_do_not_block_startup(
    to_nest_in: Path, tried: Callable[[], None]
) -> None:
    root = to_nest_in
    store = await root_with(root, 2, key=KEY.encode())
    await store.close()
    planted = [root / "snapshot_000001-000002", root / "tmp_000001-000009_abcdef01"]
    for folder in planted:
        nest(folder, 1500)
        tried()
    store = FolderStore(root, key=KEY.encode())
    await store.open()
    with pytest.raises(SnapshotRejected, match="nested more than 100 levels deep"):
        await newest(store)
    saved = await newest(store, if_bad="older")
    assert saved is not None
    assert saved.id == "snapshot_000001-000001"
    await store.close()


@pytest.mark.tries("a history longer than any engine writes")
def test_only_the_tail_of_an_oversized_history_file_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tried: Callable[[], None]
) -> None:
    """A restore reads this file to find the snapshot that was saved last."""
    monkeypatch.setattr(history, "LIMIT_BYTES", 100_000)
    saved = b'{"outcome": "saved", "snapshot": "%s"}\n'
    begin, end = (saved % name for name in (b"snapshot_000001-000001", b"snapshot_000001-000002"))
    (tmp_path / history.HISTORY).write_bytes(begin + b"\0" * 300_000 + b"\n" + end)
    assert list(history.snapshot_logs(tmp_path)) == ["snapshot_000001-000002"]
    tried()


@pytest.mark.tries("an object longer than its reader takes")
def test_an_oversized_bucket_object_is_not_read_in_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tried: Callable[[], None]
) -> None:
    monkeypatch.setattr(requests, "LIMIT_BYTES", 1000)
    bucket, size_bytes = requests.Bucket(LocalStore(tmp_path)), 100 << 20
    for name in ("long", "right"):
        (tmp_path / name).touch()
        os.truncate(tmp_path / name, size_bytes if name == "long" else 1000)
    assert bucket.read("right") == b"\0" * 1000 == b"".join(bucket.download("right", 1000))
    for read in (bucket.read("long"), b"".join(bucket.download("long", 1000))):
        assert 1000 < len(read or b"") < size_bytes / 2
        tried()


@pytest.mark.tries("orders to a terminal, in a root's own files")
async def test_escape_sequences_in_the_lock_and_root_files_do_not_reach_error_messages(
    tmp_path: Path, tried: Callable[[], None]
) -> None:
    clear = "\x1b[2J"
    store = FolderStore(tmp_path)
    await store.open()
    for text in (f"pid 1 on {clear} since 2026", f"pid 1 on here since {clear}"):
        (tmp_path / "lock").write_text(text)
        with pytest.raises(BlockingIOError) as in_use:
            await FolderStore(tmp_path).open()
        assert clear not in str(in_use.value)
        tried()
    await store.close()
    (tmp_path / "root.json").write_text(json.dumps({"schema_version": 1, "root": clear}))
    with pytest.raises(OSError, match="`root`") as refused:
        await FolderStore(tmp_path).open()
    assert clear not in str(refused.value)
    tried()


# -- who else may write there ----------------------------------------------------------------------


def started(
    root: Path, caplog: pytest.LogCaptureFixture, bucket: Any = None, **options: Any
) -> list[str]:
    """Open the store and return its "others may write" warnings.

    If `bucket` is given, `root` is the local copy of that bucket.
    """

    async def start() -> None:
        store = BucketStore(bucket, root, **options) if bucket else FolderStore(root, **options)
        await store.open()
        await store.close()

    caplog.clear()
    asyncio.run(start())
    return [text.partition(": ")[2] for text in caplog.messages if "others may write" in text]


@pytest.mark.tries("a root that others may write to")
@pytest.mark.parametrize("others", [0o777, 0o757, 0o1777])
def test_a_world_writable_root_is_used_with_a_warning(
    tmp_path: Path, others: int, caplog: pytest.LogCaptureFixture, tried: Callable[[], None]
) -> None:
    root = tmp_path / "volume" / "root"
    root.mkdir(parents=True)
    assert started(root, caplog) == []
    root.chmod(others)
    (said,) = started(root, caplog)
    open_root = f"others may write to {root} (mode {others:04o}), and so "
    assert said == (
        f"{open_root}run code where a snapshot is restored: chmod 700 {root}, "
        f"or set QUIESCE_KEY_FILE and run: quiesce sign {root}"
    )
    (said,) = started(root, caplog, key=KEY.encode())
    assert said == f"{open_root}delete snapshots, or have an older one restored: chmod 700 {root}"
    assert "others may write" in run_cli(["verify", str(root)])[1]
    assert (
        "others may write" not in run_cli(["verify", str(root), f"--key-file={a_key(tmp_path)}"])[1]
    )
    copy = tmp_path / "copy"
    copy.mkdir()
    copy.chmod(others)
    (said,) = started(copy, caplog, bucket=LocalStore(tmp_path / "bucket", mkdir=True))
    assert f"chmod 700 {copy}" in said
    root.chmod(0o700)
    assert started(root, caplog) == []
    tried()


def a_key(folder: Path) -> Path:
    file = folder / "key"
    file.write_text(KEY)
    file.chmod(0o600)
    return file


@pytest.mark.tries("a folder above a root that others may rename")
def test_a_world_writable_parent_without_the_sticky_bit_causes_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, tried: Callable[[], None]
) -> None:
    """If the root is a symlink, the folder that contains the link is checked too."""
    volume, links = tmp_path / "volume", tmp_path / "links"
    for folder in (volume, links):
        folder.mkdir()
    root = links / "root"
    root.symlink_to(volume)
    volume.chmod(0o700)
    assert started(root, caplog) == []
    for above, of in ((links, root), (tmp_path, volume)):
        before = above.stat().st_mode
        above.chmod(0o777)
        (said,) = started(of, caplog)
        assert f"others may write to {above} (mode 0777)" in said
        assert f": chmod +t {above}, or" in said
        above.chmod(0o1777)
        assert started(of, caplog) == []
        above.chmod(before)
        tried()


def test_opening_a_root_removes_write_access_for_others_from_its_files(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """After `chmod -R a+w`, the files that the user owns get their modes back."""
    started(tmp_path, caplog)
    shared = [tmp_path / name for name in ("lineage", "lock", "root.json")]
    for path in (tmp_path, *shared):
        path.chmod(path.stat().st_mode | 0o022)
    (said,) = started(tmp_path, caplog)
    assert said.startswith(f"others may write to {tmp_path} (mode 0722), and so")
    assert not [path for path in shared if path.stat().st_mode & 0o022]


# -- what is written into --------------------------------------------------------------------------

# Folders in a root other than the unpublished folder of the current save.
NOT_ITS_OWN = {
    "a published snapshot without this part": "snapshot_000001-000001",
    "one that was put aside": "quarantine_snapshot_000001-000001",
    "one on its way out": "trash_tmp_000001-000003_abcdef01_0123abcd",
    "that of another attempt": "tmp_000001-000002_abcdef01",
    "that of another controller": "tmp_000002-000003_abcdef01",
    "its own in capitals, for a file system that sees no difference": "TMP_000001-000003_ABCDEF01",
    "the lineage": "lineage",
}
SEALED, LINK = "tmp_000001-000003_aaaaaaaa", "tmp_000001-000003_bbbbbbbb"


@pytest.mark.tries("a commit into a folder that is not its own")
@pytest.mark.parametrize("kind", KINDS)
def test_a_server_only_writes_into_the_folder_of_the_current_save(
    tmp_path: Path, kind: str, tried: Callable[[], None]
) -> None:
    """Refused commits into other folders do not harm the current save."""

    async def main() -> None:
        world, by = GymHarness(tmp_path), fence(3)
        for name in (*NOT_ITS_OWN.values(), SEALED):
            (tmp_path / name).mkdir()
            (tmp_path / name / MANIFEST).touch()
        (tmp_path / LINK).symlink_to("snapshot_000001-000001")
        before = times(tmp_path)
        await world.close(by)
        refusals = dict.fromkeys(NOT_ITS_OWN.values(), (400, wire.BAD_REQUEST))
        refusals |= dict.fromkeys((SEALED, LINK), (409, wire.CONFLICT))
        for name, refusal in refusals.items():
            message = evolve(commit(by), folder=name)
            assert code(await send(world.clients[kind], "commit", message)) == refusal, name
            tried()
        assert times(tmp_path) == before
        snapshot, _ = await world.publish(by)
        assert [path.name for path in (tmp_path / snapshot / "gym").iterdir()]
        await world.release(by)

    asyncio.run(main())
