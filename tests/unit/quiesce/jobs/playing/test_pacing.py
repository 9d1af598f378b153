import asyncio

import pytest

from quiesce.fsm.running.timing import now_s
from quiesce.gym import GymServer
from quiesce.jobs.playing.pacing import BATCH, Pacer
from quiesce.participants.gym.client.job_coordinator import (
    BACKLOG_TIMEOUT_S,
    CoordinatorSettings,
    JobCoordinator,
)
from tests.harness.job import TOKEN, url_of
from tests.recovery.job import REPLICAS, RecoveryJob, simulated


async def test_each_batch_starts_in_order_after_the_servers_have_responded():
    pacer = Pacer()
    started = []
    started_at_responses = []

    async def respond():
        await asyncio.sleep(0)
        started_at_responses.append(len(started))

    async def start(number):
        await pacer.admit(respond)
        started.append(number)

    await asyncio.gather(*map(start, range(3 * BATCH)))
    assert started == list(range(3 * BATCH))
    assert started_at_responses == [BATCH, 2 * BATCH]


@pytest.mark.parametrize("hung", [["policy/0"], ["policy/1"], ["policy/0", "policy/1"]])
@simulated
async def test_batches_wait_for_policy_servers_only_if_none_responds(root, hung):
    job = RecoveryJob(root, REPLICAS)
    await job.begin()
    servers = [GymServer(at.kind, name, url_of(name)) for name, at in job.servers.items()]
    gym = JobCoordinator(CoordinatorSettings(servers=servers, token=TOKEN, transport=job.network))
    for name in hung:
        job.network.hosts[name].process.stop()
    began_s = now_s()
    for _ in range(10):
        await gym.until_responsive("agent/0")
    waited_s = now_s() - began_s
    assert waited_s < 2 if len(hung) == 1 else waited_s > 9 * BACKLOG_TIMEOUT_S
    for name in hung:
        job.network.hosts[name].process.go_on()
    await job.finish()
    await gym.close()
