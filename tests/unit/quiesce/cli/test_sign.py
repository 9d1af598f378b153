"""`quiesce sign` signs only verified snapshots, in a folder and in a bucket."""

from __future__ import annotations

import itertools
import json
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from quiesce import FolderStore, SnapshotRejected
from quiesce.object_store import BucketStore
from quiesce.storage.folder.reader import read_manifest, verify_snapshot
from quiesce.storage.format.manifest import encode, is_signed
from tests import s3
from tests.crashes.saved_job import run_cli
from tests.folders import fill, newest, newest_id, root_with, times

OLDER, NEWER = "snapshot_000001-000001", "snapshot_000001-000002"
KEY, URL = b"the-key", "s3://b/run7"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A root with two unsigned snapshots. The key is set only after they were saved."""
    fill(FolderStore(tmp_path / "root", access="group"), 2)
    monkeypatch.setenv("QUIESCE_KEY", KEY.decode())
    return tmp_path / "root"


def signed(root: Path) -> list[bool]:
    return [is_signed((root / name / "manifest.json").read_bytes()) for name in (OLDER, NEWER)]


def rewrite(snapshot: Path, key: bytes | None, new_key: bytes | None) -> None:
    (snapshot / "manifest.json").write_bytes(encode(read_manifest(snapshot, key), new_key))


async def test_the_advised_command_makes_an_unsigned_root_restorable(root: Path) -> None:
    with pytest.raises(SnapshotRejected, match=f"run: quiesce sign {root}$"):
        await newest_id(root)
    listed = run_cli(["list", str(root)])[1]
    assert ("takes" in listed, f"quiesce sign {root}" in listed) == (False, True)
    assert run_cli(["sign", str(root)])[0] == 0
    assert await newest_id(root) == NEWER


def test_signing_twice_changes_nothing(root: Path) -> None:
    run_cli(["sign", str(root)])
    before = times(root / NEWER)
    results = json.loads(run_cli(["sign", str(root), "--json"])[1])
    assert results == [{"id": name, "changed": False, "problem": None} for name in (NEWER, OLDER)]
    assert times(root / NEWER) == before


def test_a_manifest_keeps_its_owner_and_mode(root: Path) -> None:
    file, owner = root / NEWER / "manifest.json", os.geteuid() or 1234
    os.chown(file, owner, -1)
    assert run_cli(["sign", str(root)])[0] == 0
    assert (file.stat().st_uid, file.stat().st_mode & 0o777) == (owner, 0o640)


def test_a_damaged_snapshot_is_not_signed(root: Path) -> None:
    file = root / NEWER / "tq/rows.jsonl"
    file.write_bytes(file.read_bytes().replace(b"2", b"3"))
    code, output = run_cli(["sign", str(root)])
    assert (code, "SHA-256" in output, signed(root)) == (1, True, [True, False])


def test_another_keys_signature_is_replaced_only_with_that_key(root: Path, tmp_path: Path) -> None:
    rewrite(root / NEWER, None, b"old")
    assert run_cli(["sign", str(root), "1-2"])[0] == 1
    verify_snapshot(root / NEWER, b"old")
    (tmp_path / "old").touch(0o600)
    (tmp_path / "old").write_text("old\n")
    assert run_cli(["sign", str(root), f"--old-key-file={tmp_path}/old"])[0] == 1
    verify_snapshot(root / NEWER, KEY)
    assert signed(root) == [False, True]


def test_a_snapshot_that_lost_its_signature_is_signed_only_by_name(root: Path) -> None:
    run_cli(["sign", str(root)])
    rewrite(root / NEWER, KEY, None)
    code, output = run_cli(["sign", str(root)])
    assert (code, "may be forged" in output, signed(root)) == (1, True, [True, False])
    assert (run_cli(["sign", str(root), "1-2"])[0], signed(root)) == (0, [True, True])


def test_a_snapshot_of_another_root_is_neither_signed_nor_listed_as_restorable(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (root / "root.json").write_text('{"schema_version": 1, "root": "other"}')
    assert (run_cli(["sign", str(root)])[0], signed(root)) == (1, [False, False])
    monkeypatch.delenv("QUIESCE_KEY")
    assert "takes" not in run_cli(["list", str(root)])[1]
    assert "no key: set QUIESCE_KEY_FILE" in run_cli(["sign", str(root)])[1]


async def test_a_root_in_use_is_not_signed(root: Path) -> None:
    store = await root_with(root, 0)
    code, output = run_cli(["sign", str(root)])
    await store.close()
    assert (code, f"pid {os.getpid()}" in output, signed(root)) == (1, True, [False, False])


def test_a_crash_at_any_write_loses_nothing_and_a_second_run_finishes(
    root: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Copy the root before each system call, to get the state that a kill would leave."""
    calls, states = list[str](), list[Path]()

    def observed(call: Callable[..., Any]) -> Callable[..., Any]:
        def copy_first(*arguments: Any, **options: Any) -> Any:
            calls.append(call.__name__)
            states.append(shutil.copytree(root, tmp_path / str(len(calls))))
            return call(*arguments, **options)

        return copy_first

    with monkeypatch.context() as patched:
        for name in ("write", "fsync", "rename"):
            patched.setattr(os, name, observed(getattr(os, name)))
        run_cli(["sign", str(root)])
    assert calls == ["write", "fsync", "rename", "fsync"] * 2, "the order that survives a power cut"
    for state in states:
        assert signed(state) != [True, False]
        assert (run_cli(["sign", str(state)])[0], signed(state)) == (0, [True, True])
        assert not list(state.rglob("*.new"))


@pytest.fixture
def served(tmp_path: Path) -> Iterator[s3.Bucket]:
    with s3.served() as bucket:
        here = dict.fromkeys(("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"), bucket.endpoint)
        with s3.own_environment(tmp_path, AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b", **here):
            yield bucket


@pytest.fixture
def bucket(served: s3.Bucket, tmp_path: Path) -> s3.Bucket:
    store = BucketStore(URL, tmp_path / "staging")
    fill(store, 2)
    os.environ["QUIESCE_KEY"] = KEY.decode()  # The `served` fixture restores the environment.
    return served


async def test_a_signed_bucket_restores_with_an_old_or_an_empty_staging_folder(
    bucket: s3.Bucket, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (warning,) = caplog.get_records("setup")
    assert warning.getMessage().endswith(f"quiesce sign {URL}")
    puts, denied = itertools.count(), s3.Refused(403, "AccessDenied")
    bucket.fault = lambda method, _: denied if method == "PUT" and next(puts) == 1 else None
    assert [run_cli([name, URL])[0] for name in ("sign", "verify", "sign", "verify")] == [
        1,
        1,
        0,
        0,
    ]
    for staging in ("staging", "empty"):
        store = BucketStore(URL, tmp_path / staging)
        await store.open()
        saved = await newest(store)
        await store.close()
        assert saved is not None
        assert saved.id == NEWER


def test_a_trainer_that_starts_while_a_bucket_is_signed_is_reported(bucket: s3.Bucket) -> None:
    def start(method: str, _: str) -> None:
        if method == "PUT":
            bucket.objects["run7/lineage/incarnation_000002"] = b"other"

    bucket.fault = start
    code, output = run_cli(["sign", URL])
    assert (code, "Stop the trainer" in output) == (1, True)
