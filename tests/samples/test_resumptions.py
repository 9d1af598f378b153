"""Each training row records how its rollout was resumed or forked, and at which turns."""

import asyncio

from quiesce.participants.gym.protocol.wire import RESUMPTIONS
from tests.branches.job import PARENT, ForkableJob
from tests.harness.job import MODEL_S
from tests.recovery.job import simulated

TURN_S = MODEL_S + 1


def happened(row):
    return {kind: row[f"{kind}_at"] for kind in RESUMPTIONS if row[f"{kind}_at"]}


async def started(root, turns):
    job = ForkableJob(root)
    job.group_size, job.config = 1, job.configured(drain="none")
    await job.until_turn(turns)
    return job


@simulated
async def test_an_undisturbed_rollout_records_no_resumptions(root):
    job = await started(root, 1)
    await job.save()
    assert happened((await job.trained())[PARENT]) == {}


@simulated
async def test_every_restore_and_recovery_is_recorded(root):
    job = await started(root, 1)
    for _ in range(2):
        await job.save()
        await job.crash()
        await asyncio.sleep(1.5 * TURN_S)
    await job.save()
    job.replace("agent")
    # The policy server outlives the agent server, so the recovery loses no generation.
    marks = {"restored": [1, 2], "recovered": [3], "regenerated": [1, 2]}
    assert happened((await job.trained())[PARENT]) == marks


@simulated
async def test_a_fork_inherits_only_the_resumptions_before_its_turn(root):
    job = await started(root, 2)
    await job.save()
    await job.crash()
    await asyncio.sleep(1.5 * TURN_S)
    early, late = await job.fork(PARENT, 1), await job.fork(PARENT, 3)
    rows = await job.trained()
    assert happened(rows[f"{early}_g0"]) == {"forked": [1]}
    assert happened(rows[f"{late}_g0"]) == {"restored": [2], "regenerated": [2], "forked": [3]}


@simulated
async def test_a_rollout_that_goes_back_records_the_turn(root):
    job = await started(root, 3)
    await job.save()
    job.prompt = lambda turn, answers: (turn, answers[-1:]) if turn < 2 else "changed"
    await job.restart(if_diverged="go_back")
    assert happened((await job.trained())[PARENT]) == {
        "restored": [2],
        "went_back": [2],
        "regenerated": [2],
    }
