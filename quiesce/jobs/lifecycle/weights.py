"""Carries a job's weight update past servers that die or move, since the job restarts them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from quiesce.engine.engine import Engine
from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.outcome import Cause, PauseFailed, Unavailable
from quiesce.fsm.ports.participant import Generations
from quiesce.fsm.running.engine import SERVER_FAILURES
from quiesce.fsm.running.pause_steps import ActivePause
from quiesce.fsm.running.timing import PREEMPTED, now_s
from quiesce.fsm.tables.hold import INVALID_PHASE
from quiesce.participants.gym.client.actor import GymCoordinator

RETRY_DELAY_S = 1.0


@contextlib.asynccontextmanager
async def paused_for_weights(
    engine: Engine, generations: Generations, timeout_s: Duration | None
) -> AsyncIterator[ActivePause]:
    """Pause rollouts as `Engine.paused` does, but try again while a server restarts or moves."""
    left_s = (
        engine.config.prepare_timeout_s if timeout_s is None else seconds("timeout_s", timeout_s)
    )
    end_s = now_s() + left_s
    async with contextlib.AsyncExitStack() as stack:
        while True:
            try:
                pause = engine.paused("weights", generations=generations, timeout_s=left_s)
                active = await stack.enter_async_context(pause)
                break
            except PauseFailed as failed:
                if failed.outcome.cause.detail == PREEMPTED:
                    # Giving way to an urgent save does not use up the time that rollouts get.
                    end_s = now_s() + left_s + RETRY_DELAY_S
                left_s = end_s - now_s() - RETRY_DELAY_S
                if left_s <= 0 or not _is_temporary(failed.outcome.cause):
                    raise
            await asyncio.sleep(RETRY_DELAY_S)
        yield active


def _is_temporary(cause: Cause) -> bool:
    """Return whether a pause failed because a server is down, has restarted, or is being moved."""
    is_server_failure = cause.reason in SERVER_FAILURES or cause.code == INVALID_PHASE
    return is_server_failure or cause.detail == PREEMPTED


async def set_policy_version(
    engine: Engine, gym: GymCoordinator, pause: ActivePause, version: int
) -> None:
    """Tell the proxies in front of the model the new weights version, retrying while one is down.

    Rollouts stay paused meanwhile, because a restarted proxy must still reset its model's prefix
    cache.
    """
    end_s = now_s() + engine.config.prepare_timeout_s
    while True:
        try:
            return await pause.set_policy_version(version)
        except (Unavailable, TimeoutError):
            if now_s() >= end_s:
                raise
        await asyncio.sleep(RETRY_DELAY_S)
        await gym.recover()  # In time, this declares a replica lost that does not come back.
