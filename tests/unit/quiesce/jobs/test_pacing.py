import asyncio

from quiesce.jobs.pacing import BATCH, Pacer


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
