"""Tells whether saved samples come from weights that this start of a job will have too."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import inspect
import json
import sys
from argparse import Namespace
from collections.abc import AsyncIterator, Mapping, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import attrs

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
        text = json.dumps(fingerprint, sort_keys=True, default=_content_of)
    except (TypeError, ValueError, RecursionError):  # JSON lacks such keys, or it has a cycle.
        text = repr(fingerprint)
    return digest_of(text)


def _content_of(value: Any) -> object:
    """Describe what JSON lacks. A `repr` may have an address or an order of this process."""
    if isinstance(value, set | frozenset):
        return sorted(map(trainer_digest, ([member] for member in value)))
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if inspect.isfunction(value):
        with contextlib.suppress(OSError, TypeError):
            return inspect.getsource(value)
        return value.__qualname__
    kind: Any = type(value)
    fields: Any = attrs.fields(kind) if attrs.has(kind) else ()
    if fields := dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else fields:
        return kind.__qualname__, {it.name: getattr(value, it.name) for it in fields if it.repr}
    has_no_repr = kind.__repr__ is object.__repr__
    if isinstance(value, Namespace | SimpleNamespace) or (
        has_no_repr and hasattr(value, "__dict__")
    ):
        # A configuration may keep its defaults in its class.
        names = (name for name in dir(value) if not name.startswith("_"))
        members = {name: inspect.getattr_static(value, name) for name in names}
        data = {name: it for name, it in members.items() if not hasattr(it, "__get__")}
        return kind.__qualname__, data | vars(value)
    return repr(value)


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
