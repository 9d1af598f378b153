"""Saves and pauses continue without a blocked server, whose part is carried forward (L17)."""

from __future__ import annotations

import asyncio
import shutil
import time
from functools import partial
from types import SimpleNamespace

import pytest
from obstore.store import MemoryStore

from quiesce import Aborted, Saved
from quiesce.cli import main
from quiesce.fsm.running.timing import now_s
from quiesce.jobs.lifecycle.runtime import config_of
from quiesce.participants.gym.protocol import wire
from quiesce.storage.bucket.store import BucketStore
from tests.harness.job import MODEL_S
from tests.recovery.job import REPLICAS, SINGLE, RecoveryJob, Sampling, Transcript, simulated

CONFIG = config_of({"keep_latest": 1})


def process_of(job, server):
    return job.network.hosts[server].process


def carried(saved):
    return saved.facts["gym"].get("carried", {})


async def save_periodically(job, for_s):
    """Return the outcomes of the timer's saves."""
    outcomes = []
    job.trainer.engine.listen(outcomes.append)

    async def run_timer():
        async with job.trainer.engine.running():
            await asyncio.sleep(for_s)

    await job.trainer.does(run_timer())
    return outcomes[:-1]  # The last one may have been cancelled.


def block_at(job, server, operation):
    """Block the server just before it gets its next such message."""
    blocked = []

    def block(name, request):
        if name == server and request.url.path.endswith(operation) and not blocked:
            blocked.append(name)
            process_of(job, server).stop()

    job.intercept(block)


@simulated
async def test_a_blocked_worker_costs_the_others_neither_time_nor_turns(root):
    job = RecoveryJob(root, REPLICAS, config=CONFIG)
    await job.begin(then=-0.4)
    process_of(job, "agent/0").stop()
    saves = await save_periodically(job, 2 * MODEL_S)
    assert len(saves) > 10
    assert max(saved.pause_s for saved in saves) < 0.1
    assert carried(saves[-1]) == {"agent/0": pytest.approx(2 * MODEL_S, abs=2)}
    assert not saves[-1].left_out
    await job.crash()
    await job.finish()
    assert job.redone == (6, 0)  # Each rollout had one model call in flight.


@pytest.mark.parametrize("server", ["agent/0", "tools/0"])
@pytest.mark.parametrize("operation", ["precopy", "prepare", "drain"])
@simulated
async def test_late_messages_leave_no_server_held(root, server, operation):
    job = RecoveryJob(root, REPLICAS, config=CONFIG)
    await job.begin(then=0)
    block_at(job, server, operation)
    saved, *_ = await save_periodically(job, 7)
    assert (list(carried(saved)), saved.pause_s < 1) == ([server], True)
    process_of(job, server).go_on()
    await asyncio.sleep(4)  # It may wait for a save that never comes.
    assert job.held() == []
    assert carried(await job.save()) == {}
    await job.finish()
    assert job.redone == (0, 0)


@pytest.mark.parametrize("server", ["agent", "tools"])
@pytest.mark.parametrize("save_after", [None, 3])
@simulated
async def test_journals_and_sessions_of_different_ages_give_right_samples(root, server, save_after):
    job = Sampling(root, config=CONFIG, marked=True)
    await job.begin(save_after=save_after, then=2)
    for _ in range(2):  # The second save carries the part that was restored.
        process_of(job, server).stop()
        assert list(carried(await job.save())) == [server]
        await job.crash()
        await asyncio.sleep(1.5 * MODEL_S)
    if (server, save_after) == ("agent", None):
        assert [entry.start_overs for entry in job.trainer.rl.ledger.entries()] == [0, 0]
        job.start_overs = list
    await job.finish()


class OneTranscript(Transcript):
    """A tool that ignores the rollout's header, so that quiesce cannot reset its session."""

    async def add(self, request):
        return await super().add(SimpleNamespace(headers={wire.ROLLOUT: ""}, json=request.json))


@pytest.mark.parametrize("turns_ahead", [1, 2])
@pytest.mark.parametrize("restores", [1, 2])
@simulated
async def test_calls_that_a_carried_journal_lacks_are_not_replayed(root, turns_ahead, restores):
    job = Sampling(
        root,
        codec=None,
        mode="replay",
        group_size=1,
        environment=OneTranscript,
        config=CONFIG,
        marked=True,
    )
    await job.begin(save_after=3, then=turns_ahead - 0.5)
    process_of(job, "agent").stop()
    assert list(carried(await job.save())) == ["agent"]
    await job.crash()
    if restores == 2:
        await asyncio.sleep(MODEL_S / 2)
        await job.save()
        await job.crash()
    await job.finish()


@pytest.mark.parametrize("server", ["agent", "tools"])
@simulated
async def test_restores_of_carried_parts_neither_use_up_nor_extend_a_time_limit(root, server):
    async def loop(task, http):
        """Fail unless the rollout takes exactly as long as its calls."""
        work_s = job.turns * (MODEL_S + 1)
        began_s = time.monotonic()
        async with asyncio.timeout(work_s + 1):
            result = await Sampling.loop(job, task, http)
        assert time.monotonic() - began_s > work_s - 1
        return result

    job = Sampling(root, loop=loop, config=CONFIG, marked=True)
    await job.begin(save_after=3, then=2)
    for _ in range(2):
        job.kill(server)
        await asyncio.sleep(MODEL_S)
        assert list(carried(await job.save())) == [server]
        await job.crash()
        await asyncio.sleep(1.5 * MODEL_S)
    await job.finish()


@simulated
async def test_rollouts_that_finished_after_the_carried_part_stay_finished(root):
    job = RecoveryJob(root, config=CONFIG)
    await job.begin()
    await job.ended()
    process_of(job, "agent").stop()
    assert list(carried(await job.save())) == ["agent"]
    assert main(["verify", str(root)]) == 0
    await job.crash()
    await job.finish()
    assert job.redone == (0, 0)


@pytest.mark.parametrize("server", ["agent", "agent/0", "tools"])
@pytest.mark.parametrize("fault", ["kill", "replace"])
@pytest.mark.parametrize("operation", ["capabilities", "commit"])
@simulated
async def test_the_last_save_keeps_the_rollouts_of_a_lost_server(root, server, fault, operation):
    job = RecoveryJob(root, SINGLE if server in SINGLE else REPLICAS, config=CONFIG)
    await job.begin()
    faults = [getattr(job, fault)]

    def strike(name, request):
        if faults and name == server and request.url.path.endswith(operation):
            faults.pop()(server)

    job.intercept(strike)
    saved = await job.trainer.does(job.trainer.engine.save_before(30, "stay_paused"))
    assert isinstance(saved, Saved), saved
    assert not saved.left_out
    await job.crash()
    await job.finish()
    assert max(job.generations[prompt] for prompt in job.generations if "[]" in prompt) == 1


@pytest.mark.parametrize("server", ["agent", "tools"])
@simulated
async def test_a_server_that_is_nearly_always_blocked_is_saved_regularly(root, server):
    job = RecoveryJob(root, config=CONFIG)
    await job.begin(save_after=1, then=0)

    async def block_unless_held():
        while True:
            if job.phase(server) == "open":
                process_of(job, server).stop()
                await asyncio.sleep(2.7)
                process_of(job, server).go_on()
            await asyncio.sleep(0.001 if server == "agent" and not job.held() else 0.1)

    blocking = asyncio.create_task(block_unless_held())
    saves = await save_periodically(job, 40)
    blocking.cancel()
    process_of(job, server).go_on()
    assert len(saves) > 8
    assert 0 < max(carried(saved).get(server, 0) for saved in saves) < 20
    await job.finish()


@pytest.mark.parametrize("server", ["agent/0", "tools/0"])
@simulated
async def test_a_weight_update_does_not_wait_for_a_blocked_server(root, server):
    job = RecoveryJob(root, REPLICAS, config=CONFIG)
    await job.begin()
    process_of(job, server).stop()

    async def update():
        began_s = now_s()
        async with job.trainer.engine.paused("update", generations="abort"):
            assert now_s() - began_s < 1
            generations = job.generations.total()
            process_of(job, server).go_on()
            await asyncio.sleep(3 * CONFIG.lease_s)
            assert job.generations.total() == generations
            assert job.phase(server) == "held"
            process_of(job, server).stop()
            began_s = now_s()
        assert now_s() - began_s < 1

    await job.trainer.does(update())
    process_of(job, server).go_on()
    await asyncio.sleep(0.5)
    assert job.held() == []
    await job.finish()


@simulated
async def test_nothing_is_carried_beside_shared_state(root):
    job = RecoveryJob(root, isolation="shared", config=CONFIG)
    await job.begin()
    process_of(job, "agent").stop()
    assert isinstance(await job.trainer.does(job.trainer.engine.save()), Aborted)


@simulated
async def test_a_save_aborts_if_the_part_to_carry_is_gone(root):
    job = RecoveryJob(root, config=CONFIG)
    await job.begin()
    next(root.glob("*/gym/agent/agent/journals.jsonl")).unlink()
    process_of(job, "agent").stop()
    assert isinstance(await job.trainer.does(job.trainer.engine.save()), Aborted)
    process_of(job, "agent").go_on()
    await job.save()
    await job.crash()
    await job.finish()


@simulated
async def test_a_signed_snapshot_in_a_bucket_has_its_carried_part(root, monkeypatch):
    store = partial(BucketStore, MemoryStore(), key=b"k" * 32)
    monkeypatch.setattr("tests.harness.job.FolderStore", store)
    job = RecoveryJob(root, config=CONFIG)
    await job.begin()
    for _ in range(2):
        process_of(job, "agent").stop()
        assert list(carried(await job.save())) == ["agent"]
        shutil.rmtree(root)
        await job.crash()
    await job.finish()


@simulated
async def test_a_part_that_lacks_the_rollouts_handed_to_its_server_is_not_carried(root):
    job = RecoveryJob(root, REPLICAS, config=CONFIG)
    await job.begin()
    await job.trainer.does(job.trainer.engine.hand_over("agent/0"))
    await asyncio.sleep(2)
    process_of(job, "agent/1").stop()
    assert isinstance(await job.trainer.does(job.trainer.engine.save()), Aborted)
    await job.crash()
    await job.finish()
