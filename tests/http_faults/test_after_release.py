"""With `release_at="cut"`, parts are written and fsynced after the rollouts resume (S19, H23)."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve

from quiesce import Aborted, AbortReason, Attempt, Config, Refused, Saved
from quiesce.participants.data_plane.participant import DataPlanePart
from quiesce.participants.gym.protocol import wire
from quiesce.query.inspection import verify
from quiesce.servers.hold import writing
from quiesce.storage.folder.draft import FolderPart
from tests.harness.job import MODEL_S, InProcessJob
from tests.harness.processes import OWN, run
from tests.http_faults import scenarios

DISK_S = 2 * MODEL_S  # This is long enough for rollouts to play turns meanwhile.
CONFIG = Config(drain="none", release_at="cut")


async def finish_from(job: InProcessJob, saved: Any) -> None:
    assert isinstance(saved, Saved)
    assert not saved.left_out
    verify(job.root / saved.snapshot)
    job.trainer.process.kill()
    await scenarios.finish(job)


def before_writing(monkeypatch: pytest.MonkeyPatch, fault: Callable[[], Awaitable[None]]) -> None:
    run_disk_io = writing.run_disk_io

    async def faulty(work: Any, *arguments: Any) -> Any:
        if getattr(work, "func", work).__name__ == "_write":
            await fault()
        return await run_disk_io(work, *arguments)

    monkeypatch.setattr(writing, "run_disk_io", faulty)


@pytest.mark.parametrize("offered", [True, False], ids=["capture", "servers without it"])
def test_a_slow_disk_holds_no_rollout(tmp_path: Path, monkeypatch, offered):
    finish, held = FolderPart.finish, list[str]()

    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=CONFIG)
        monkeypatch.setattr(FolderPart, "finish", lambda it: held.extend(job.held()) or finish(it))
        before_writing(monkeypatch, lambda: asyncio.sleep(DISK_S))
        await scenarios.busy(job)
        if not offered:
            prepare = job.servers["tools"].gate.prepare

            async def without_capture(message: wire.Prepare) -> wire.Report:
                return evolve(await prepare(message), can_capture=False)

            routes, path = job.servers["tools"].app.routes, f"{wire.CHECKPOINT}/prepare"
            routes[path] = type(routes[path])(wire.Prepare, without_capture)
        await asyncio.sleep(MODEL_S)
        saved = await job.save()
        assert saved.pause_s == pytest.approx(0 if offered else DISK_S, abs=0.5)
        assert not held
        await finish_from(job, saved)

    run(main(), seed=1)


@pytest.mark.parametrize("fault", ["server's disk", "server's death", "trainer's disk", "cut"])
def test_a_failure_before_the_seal_loses_only_that_snapshot(tmp_path: Path, monkeypatch, fault):
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    async def main() -> None:
        job = InProcessJob(tmp_path / "root", config=CONFIG)
        await scenarios.busy(job)
        before = await job.save()
        await asyncio.sleep(MODEL_S)

        async def on_server() -> None:
            await asyncio.sleep(1)
            if OWN.get().name == "tools" and fault == "server's disk":
                full()
            if OWN.get().name == "tools" and fault == "server's death":
                asyncio.get_running_loop().call_soon(OWN.get().kill, context=test)
                await asyncio.sleep(1)

        async def refuse(_: DataPlanePart, __: Attempt) -> None:
            raise Refused("busy")

        with monkeypatch.context() as patched:
            before_writing(patched, on_server)
            if fault == "trainer's disk":
                patched.setattr(FolderPart, "finish", full)
            if fault == "cut":
                patched.setattr(DataPlanePart, "cut", refuse)
            test = OWN.get().context()
            aborted = await job.try_save()
        assert isinstance(aborted, Aborted)
        assert aborted.cause.step == ("cut" if fault == "cut" else "seal")
        assert (aborted.reason is AbortReason.IO_ERROR) == fault.endswith("disk")
        assert not job.held()
        if fault == "server's death":
            job.start_server("tools")
        await finish_from(job, before if fault == "server's death" else await job.save())

    run(main(), seed=1)
