"""A job's save holds no call, and comes by itself only if the log lacks something (F14.5)."""

import asyncio
import json
import os
import signal

import pytest
from starlette.applications import Starlette

from quiesce import Job, Participant, Saved, Skipped, SkipReason, Tool
from quiesce.cli import main
from quiesce.storage.memory.store import MemoryStore
from tests.jobs import agents
from tests.jobs.crashing import (
    RESULTS,
    continued,
    crash,
    job_in,
    logs_of,
    playing,
    results,
)
from tests.jobs.model import until
from tests.jobs.support import descendants, options

LOGGED = Skipped(SkipReason.LOGGED)
OFTEN = {"config": {"max_backoff_s": 0.05}}  # The interval stays "auto".


def outcomes_of(job):
    outcomes = []
    job.engine.listen(outcomes.append)
    return outcomes


async def test_an_ordinary_job_saves_only_at_its_start_its_checkpoints_and_its_end(tmp_path, model):
    async with job_in(tmp_path, model, **OFTEN) as job:
        outcomes = outcomes_of(job)
        async with playing(job, model) as play:
            await until(lambda: job.costs["would_continue"] == 4)
            written_at = json.loads((tmp_path / "status.json").read_text())["written_at"]
            await until(lambda: str(written_at) not in (tmp_path / "status.json").read_text())
            model.release()
            assert results(await play) == RESULTS
        assert set(outcomes) == {LOGGED}
        assert len(list(tmp_path.glob("snapshot_*"))) == 1
        assert isinstance(await job.checkpoint(), Saved)
    assert not list(tmp_path.glob("snapshot_*/gym"))
    assert main(["verify", str(tmp_path)]) == 0


@pytest.mark.parametrize("server", ["agent/0", "policy/0", "localhost"])
@pytest.mark.parametrize("then", ["resume", "stay_paused"])
async def test_a_save_needs_no_server_and_loses_nothing_without_one(tmp_path, model, server, then):
    async with job_in(tmp_path / "run", model) as job, playing(job, model):
        [pid] = [pid for pid, name in descendants(os.getpid()).items() if name.startswith(server)]
        os.kill(pid, signal.SIGSTOP)
        try:
            saved = await job.engine.save_before(30, then)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert isinstance(saved, Saved), saved
        assert not saved.left_out
        folder = crash(tmp_path / "run")
    for log in logs_of(folder):  # The snapshot alone must have it all.
        log.unlink()
    assert results(await continued(folder, model)) == RESULTS
    assert model.repeated == set()


class SlowCache(Participant):
    name = "cache"
    belongs_to_checkpoint = False

    def __init__(self):
        self.is_saving = asyncio.Event()
        self.may_finish = asyncio.Event()
        self.may_finish.set()

    async def commit(self, attempt):
        self.is_saving.set()
        await self.may_finish.wait()


async def test_rollouts_take_their_turns_during_a_save(tmp_path, model):
    cache = SlowCache()
    job = job_in(tmp_path, model, participants=[cache])
    async with job, playing(job, model, holds=lambda *_: True) as play:
        cache.is_saving.clear()
        cache.may_finish.clear()
        saving = asyncio.create_task(job.save())
        await cache.is_saving.wait()
        model.holds = lambda _, turn: turn == 2
        await until(lambda: [turn for _, turn in model.held.copy()] == [2] * 4)
        cache.may_finish.set()
        assert (await saving).waited_s == 0
        model.release()
        assert results(await play) == RESULTS


async def test_a_job_with_a_cache_saves_periodically(tmp_path, model):
    job = job_in(tmp_path, model, participants=[SlowCache()], **OFTEN)
    async with job, playing(job, model):
        outcomes = outcomes_of(job)
        await until(lambda: len(outcomes) >= 3)
        assert all(isinstance(outcome, Saved) for outcome in outcomes)


async def test_a_restore_in_a_running_job_is_followed_by_a_save(tmp_path, model):
    async with job_in(tmp_path / "run", model, config={}) as job:
        outcomes = outcomes_of(job)
        await job.engine.restore()
        await until(lambda: isinstance(outcomes[-1], Saved))
        async with playing(job, model):
            folder = crash(tmp_path / "run")
    assert results(await continued(folder, model)) == RESULTS
    assert model.repeated == set()


class FileCodec(agents.Codec):
    """It exports the text of a file, which can change without a call."""

    def __init__(self, path):
        super().__init__({})
        self.path = path

    def export_session(self, rollout_id):
        return self.path.read_text()


async def test_a_session_that_changes_without_a_call_is_logged_once(tmp_path, model):
    outside = tmp_path / "outside"
    outside.write_text("before")
    tools = {agents.TOOL: Tool(Starlette(routes=agents.counter.routes), codec=FileCodec(outside))}
    job = job_in(tmp_path / "run", model, tools=tools)
    async with job, playing(job, model, holds=lambda _, turn: turn >= 1):
        (tmp_path / "new").write_text("changed outside")
        (tmp_path / "new").replace(outside)
        for _ in range(2):
            assert isinstance(await job.engine.save_before(30, "stay_paused"), Saved)
            await job.engine.let_go()
        assert (
            sum(log.read_bytes().count(b"changed outside") for log in logs_of(tmp_path / "run"))
            == 4
        )


def test_a_store_without_a_folder_is_refused(model):
    with pytest.raises(ValueError, match="keeps its log in a folder"):
        Job(MemoryStore(), **options(model.url))
