"""Plays a local rollout with and without a restore."""

import asyncio

from quiesce.local import recorded
from tests.unit.participants.local import environments
from tests.unit.participants.local.job import job_attempt

NOTHING_REDONE = {"started_over": 0, "sessions_rerun": 0, "calls_repeated": 0}


async def restored(store, loop, changed=None, after_s=3.5):
    """Return the results without and with a restore, and the restored job."""
    async with job_attempt(store) as first:
        playing = first.play(loop)
        await asyncio.sleep(after_s)
        await first.save()
        before = await playing
    environments.new_process()
    async with job_attempt(store) as second:
        return before, await second.play(changed or loop), second.rollouts


def turn(number):
    return recorded(number, lambda: asyncio.sleep(1, 1))
