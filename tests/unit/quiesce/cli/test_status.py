"""`quiesce status` distinguishes a running trainer from one that has exited."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import signal
from pathlib import Path
from typing import Any

import pytest

from quiesce import Config, Engine, Fault, FolderStore, MemoryParticipant, SnapshotRejected
from quiesce.checks.virtual_time import run
from tests.docs import nights
from tests.unit.quiesce.cli.support import IDLE, rewrite, status
from tests.unit.quiesce.monitoring.support import engine, written


async def cancel_a_save(root: Path) -> Any:
    """Cancel a save. Return the status from the middle of it, backdated by a minute."""
    trainer, gym = engine(root)
    gym.fault("drain", Fault.hang())
    save = asyncio.create_task(trainer.save())
    await asyncio.sleep(5)
    during = written(root)
    save.cancel()
    await asyncio.wait([save])
    return during | {"written_at": during["written_at"] - 60}


def test_a_cancelled_save_is_not_in_progress(tmp_path: Path) -> None:
    run(cancel_a_save(tmp_path))
    assert status(tmp_path).startswith(f"{IDLE}the latest attempt was cancelled\n")


def test_a_restore_that_raised_is_reported_until_the_next_attempt(tmp_path: Path) -> None:
    async def train() -> None:
        trainer, _ = engine(tmp_path)
        with pytest.raises(SnapshotRejected) as raised:
            await trainer.restore()
        assert status(tmp_path).startswith(f"{IDLE}the latest attempt raised {raised.typename}")
        await trainer.restore(if_none="start")
        assert status(tmp_path).startswith(f"{IDLE}last: restored\n")

    run(train())


def test_a_real_trainer_is_seen_running_suspended_and_killed(tmp_path: Path) -> None:
    with nights.hanging(root := tmp_path / "root"):
        pid = written(root)["pid"]
        assert "which is running" in status(root)
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED)
        assert f"kill -CONT {pid}" in status(root)
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)  # This leaves a zombie process.
        assert "which has exited: its holds end with their leases" in status(root)
    assert status(root).startswith("the trainer has exited; it was last seen in save-2-3 (drain)\n")
    facts = json.loads(status(root, "--json"))
    assert (facts["trainer"], facts["now"]) == ("exited", None)
    assert facts["interrupted"]["step"] == "drain"


def test_a_reused_pid_is_not_the_trainer(tmp_path: Path) -> None:
    during = run(cancel_a_save(tmp_path))
    rewrite(tmp_path, during)
    assert f"py-spy dump --pid {os.getpid()}" in status(tmp_path)
    rewrite(tmp_path, during | {"started_ticks": during["started_ticks"] - 1})
    assert status(tmp_path).startswith("the trainer has exited")
    assert "py-spy" not in status(tmp_path)


@pytest.mark.parametrize("pid", [os.getpid(), 2**31 - 1], ids=["in use here", "free here"])
@pytest.mark.parametrize("key", ["host", "pid_namespace"])
def test_a_pid_from_another_host_or_namespace_is_not_trusted(
    key: str, pid: int, tmp_path: Path
) -> None:
    during = run(cancel_a_save(tmp_path)) | {key: "elsewhere", "pid": pid}
    rewrite(tmp_path, during)
    out = status(tmp_path)
    assert out.startswith("last seen in save-1-1")
    assert "it has died or hangs" in out
    assert "deadline" not in out
    rewrite(tmp_path, during | {"now": None})
    assert status(tmp_path).endswith("which cannot be checked from here\n")


def test_without_a_start_time_a_live_pid_is_not_assumed_to_be_the_trainer(tmp_path: Path) -> None:
    during = run(cancel_a_save(tmp_path))
    released = {key: during[key] for key in ("pid", "host", "now", "last", "written_at")}
    rewrite(tmp_path, released)
    assert "it has died or hangs" in status(tmp_path)
    rewrite(tmp_path, released | {"pid": 2**31 - 1})
    assert "which has exited" in status(tmp_path)


async def test_a_refused_trainer_leaves_the_status_alone(tmp_path: Path) -> None:
    root = tmp_path / "root"
    first, second = (Engine(Config(), FolderStore(root), [MemoryParticipant("a")]) for _ in "12")
    await first.save()
    before = written(root)
    with pytest.raises(BlockingIOError):
        await second.restore()
    await second.close()
    assert written(root) == before
    await first.close()


def test_status_takes_no_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even a brief shared lock would lock out a trainer that starts at that moment."""
    with nights.quiet(root := tmp_path / "root"):
        rewrite(root, run(cancel_a_save(tmp_path)))
        for name in ("flock", "lockf"):
            monkeypatch.delattr(fcntl, name)
        assert "which is running" in status(root)
