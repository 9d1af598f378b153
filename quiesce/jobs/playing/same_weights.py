"""Tells whether saved samples come from weights that this start of a job will have too."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator, Sequence

from quiesce.jobs.checks.model_listing import model_listings
from quiesce.jobs.launching.user_code import script_sources
from quiesce.jobs.playing.side_rollouts import SideRollouts
from quiesce.jobs.playing.steps import Steps
from quiesce.jobs.playing.stream import Stream
from quiesce.participants.gym.client.client import cancel_all
from quiesce.util.jsontext import digest_of
from quiesce.util.logs import logger

log = logger("quiesce.job")

TIMEOUT_S = 10.0
POLL_S = 1.0
START_WAIT_S = 2.0
OTHER_BASE_MODEL = "the server has another base model"


def trainer_digest(fingerprint: object) -> str:
    """Return the digest of a trainer's fingerprint, or else of its code and its arguments."""
    if fingerprint is None:
        fingerprint = script_sources().digest(), sys.argv[1:]
    try:
        text = json.dumps(fingerprint, sort_keys=True, default=repr)
    except TypeError:  # JSON lacks such keys.
        text = repr(fingerprint)
    return digest_of(text)


class BaseModelCheck:
    """Drops the saved samples of another base model, in a job that has no checkpoint yet.

    The model server may start after the job does. So this may wait for it in the background.
    """

    _comparing: asyncio.Task[None] | None = None

    def __init__(self, urls: Sequence[str], api_key: str | None) -> None:
        self._urls = urls
        self._api_key = api_key

    @contextlib.asynccontextmanager
    async def running(self, source: Steps | Stream, sides: SideRollouts) -> AsyncIterator[None]:
        rl = source.rl
        has_samples = bool(rl.base_models and (rl.waiting_groups() or rl.side_batches))

        async def compare() -> None:
            served = await _base_models(self._urls, self._api_key)
            if has_samples and served and set(served).isdisjoint(rl.base_models):
                rl.discards.forget_groups()
                await source.redraw(rl.waiting_groups(), OTHER_BASE_MODEL)
                for batch in rl.side_batches.values():
                    rl.restarts.discard(batch.rollouts, OTHER_BASE_MODEL)
                await sides.forget(up_to_step=None, keep=())
            if served and served != rl.base_models:
                async with rl.mutation("draw"):  # Otherwise the log would find nothing new.
                    rl.base_models = served

        comparing = asyncio.create_task(compare())
        self._comparing = comparing if has_samples else None
        try:
            if has_samples:  # The restart's line follows, and should count what is dropped.
                await asyncio.wait([comparing], timeout=START_WAIT_S)
            yield
        finally:
            await cancel_all([comparing])

    async def until_checked(self) -> None:
        """Return once the saved samples may be used."""
        if self._comparing is not None:
            if not (await asyncio.wait([self._comparing], timeout=TIMEOUT_S))[0]:
                log.warning("Waiting for the model server, to see that it has the same base model.")
            await asyncio.shield(self._comparing)
            self._comparing = None


async def _base_models(urls: Sequence[str], api_key: str | None) -> list[str]:
    """Wait until any replica answers, and return the digests of the `root`s that they list."""
    while True:
        if listings := await model_listings(urls, api_key):
            return sorted({digest_of(root) for listing in listings for root in listing.roots})
        await asyncio.sleep(POLL_S)
