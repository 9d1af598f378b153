"""A snapshot is code, because its pickles run wherever it is restored.

With a signing key, write access to the root is not enough to plant a pickle. Commands that only
inspect a snapshot never load one (F3.2).
"""

from __future__ import annotations

import asyncio
import base64
import logging
import pickle
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from quiesce import Restored
from quiesce.fsm.ports.outcome import SnapshotRejected
from quiesce.query import inspection
from quiesce.storage.folder import key
from quiesce.storage.folder.store import FolderStore
from tests.crashes.forging import rewrite
from tests.crashes.saved_job import SavedJob, ThreeSpeeds, run_cli, with_saved_job
from tests.gym_world import Counter
from tests.harness import job as jobs

KEY = "0123456789abcdef"
SESSIONS = "gym/resource/tools/sessions.jsonl"


class Pickling(Counter):
    """An environment whose codec uses pickle, as the codec of stock NeMo Gym servers does."""

    def export_session(self, rollout_id: str) -> Any:
        return base64.b64encode(pickle.dumps(super().export_session(rollout_id))).decode()

    def import_session(self, rollout_id: str, state: Any) -> None:
        super().import_session(rollout_id, pickle.loads(base64.b64decode(state)))


class Evil:
    """An object whose pickle creates the file `sentinel` when it is loaded."""

    def __init__(self, sentinel: Path) -> None:
        self.sentinel = sentinel

    def __reduce__(self) -> Any:
        return Path.touch, (self.sentinel,)


@pytest.fixture
def sentinel(tmp_path: Path) -> Iterator[Path]:
    with mock.patch.object(jobs.InProcessJob, "environment", Pickling):
        yield tmp_path / "loaded"


def loaded(sentinel: Path) -> bool:
    return sentinel.exists()


def plant(whole: SavedJob, sentinel: Path) -> None:
    """Put a malicious pickle in every session, with valid sizes and digests but no signing key."""
    evil = base64.b64encode(pickle.dumps(Evil(sentinel))).decode()

    def put(sessions: list[Any]) -> None:
        assert sessions
        for session in sessions:
            session["state"] = evil

    rewrite(whole.snapshot, SESSIONS, put)


@pytest.mark.tries("evil pickles, signed by somebody without the key")
def test_with_a_key_no_planted_pickle_is_loaded(
    tmp_path: Path, sentinel: Path, monkeypatch: pytest.MonkeyPatch, tried: Callable[[], None]
) -> None:
    async def attack(whole: SavedJob) -> None:
        plant(whole, sentinel)
        trainer = whole.job.start_trainer()
        with pytest.raises(SnapshotRejected, match="not signed, and a key is configured"):
            await trainer.does(trainer.engine.restore())
        with pytest.raises(SnapshotRejected, match="not signed"):
            inspection.verify(whole.snapshot, KEY.encode())
        for command in ("verify", "show", "trace"):
            run_cli([command, str(whole.snapshot)])
            tried()
        for command in (
            ["list"],
            ["show", "--why-not", whole.snapshot.name],
            ["prune", "--keep=1"],
        ):
            run_cli([*command, str(whole.root)])
            tried()
        assert not loaded(sentinel)
        whole.put_back()
        assert run_cli(["verify", str(whole.snapshot)])[0] == 0

    monkeypatch.setenv(key.KEY, KEY)
    with_saved_job(tmp_path / "root", attack, plain_files=True)


@pytest.mark.tries("evil pickles, looked at without a key")
def test_without_a_key_only_a_restore_loads_planted_pickles(
    tmp_path: Path, sentinel: Path, tried: Callable[[], None]
) -> None:
    """This is the risk behind the warning. It also proves that the tests detect a loaded pickle."""

    async def attack(whole: SavedJob) -> None:
        plant(whole, sentinel)
        for command in ("verify", "show", "list", "trace"):
            run_cli([command, str(whole.root)])
            assert not loaded(sentinel), command
            tried()
        whole.snapshot.rename(whole.root / "copy")
        for command in (["adopt", str(whole.root), "copy"], ["prune", str(whole.root), "--keep=1"]):
            assert run_cli(command)[0] == 0
            assert not loaded(sentinel), command
            tried()
        job = ThreeSpeeds(whole.root)
        trainer = job.start_trainer()
        assert isinstance(await trainer.does(trainer.engine.restore()), Restored)
        assert loaded(sentinel)

    with_saved_job(tmp_path / "root", attack, plain_files=True)


@pytest.mark.tries("evil pickles, for a plugin's inspect")
def test_an_inspect_plugin_reads_only_verified_files(
    tmp_path: Path, sentinel: Path, tried: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """`show` refuses modified bytes before the part's own `inspect` can unpickle them."""

    def inspect(part: Any) -> Any:
        return {"state": pickle.loads(min(part.path.iterdir()).read_bytes())}

    async def attack(whole: SavedJob) -> None:
        monkeypatch.setattr(inspection, "inspector", lambda *_: inspect)
        file = min(path for path in whole.content if path.startswith("controller/"))
        size, evil = len(whole.content[file]), pickle.dumps(Evil(sentinel))
        assert len(evil) < size
        (whole.snapshot / file).write_bytes(evil.ljust(size, b"\0"))
        code, said = run_cli(["show", str(whole.snapshot)])
        assert (code, loaded(sentinel)) == (1, False)
        assert f"{file}: its SHA-256" in said
        tried()

    with_saved_job(tmp_path / "root", attack, plain_files=True)


def test_a_key_comes_from_a_private_file_or_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "key"
    file.write_text(f"{KEY}\n")
    file.chmod(0o644)
    with pytest.raises(PermissionError, match="mode 0644: chmod 600 it"):
        FolderStore(tmp_path / "root", key=file)
    file.chmod(0o600)
    monkeypatch.setenv(key.KEY_FILE, str(file))
    assert key.load_key(None) == key.load_key(file) == key.load_key(KEY.encode()) == KEY.encode()
    monkeypatch.setenv(key.KEY, "another")
    assert key.load_key(None) == b"another"
    with pytest.raises(ValueError, match="inside the snapshot folder"):
        FolderStore(tmp_path, key=file)
    for wrong, said in ((tmp_path / "none", "make one"), (b"\n", "key is empty")):
        with pytest.raises(OSError, match=said):
            key.load_key(wrong)


def test_without_a_key_a_start_warns_once_and_only_if_others_can_write(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def start(**options: Any) -> str:
        caplog.clear()
        store = FolderStore(tmp_path / "root", **options)
        await store.open()
        await store.close()
        return caplog.text

    with caplog.at_level(logging.WARNING, "quiesce.storage"):
        assert not asyncio.run(start())
        (tmp_path / "root").chmod(0o2770)
        assert not asyncio.run(start(access="group_write", key=KEY.encode()))
        for mode in (0o2770, 0o2777):
            (tmp_path / "root").chmod(mode)
            (line,) = asyncio.run(start(access="group_write")).splitlines()
            assert "run code" in line
            assert line.endswith(f"quiesce sign {tmp_path}/root")
