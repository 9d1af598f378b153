"""Checks that the servers of a `model` list are replicas of one model."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from itertools import combinations
from pathlib import PurePosixPath

import httpx
from attrs import field, frozen

from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.servers import model_urls
from quiesce.jobs.workers.hosted_api import HostedApi
from quiesce.jobs.workers.proxies import OutboundTransport
from quiesce.servers.policy.model_servers import ModelServer
from quiesce.servers.runs.retries import SEND_ONCE
from quiesce.util.logs import logger
from quiesce.util.secrets import redacted_url

log = logger("quiesce.job")

_ANY_SERVER = "A call may go to any server in `model`, whichever of them the agent names"


@frozen
class _Listing:
    """The models of a server, without its LoRA adapters. `roots` are their folders or hub ids."""

    url: str = field(repr=False)
    names: frozenset[str]
    roots: frozenset[str]

    @property
    def folders(self) -> set[str]:
        """The last component of each name that is a path. Each node may have its own copy."""
        return {PurePosixPath(name).name for name in self.names if "/" in name}


async def check_replicas(model: str | Sequence[str], api_key: str | None) -> None:
    """Raise JobError if two servers have no model in common. One that lists none is left out."""
    urls = list(dict.fromkeys(model_urls(model)))
    if len(urls) == 1:
        return
    transport = HostedApi(OutboundTransport(), api_key)
    headers = {SEND_ONCE: "yes"}
    async with httpx.AsyncClient(transport=transport, headers=headers) as client:
        listings = await asyncio.gather(*(_listing(client, url) for url in urls))
    pairs = list(combinations([listing for listing in listings if listing.names], 2))
    for one, other in pairs:
        if one.names.isdisjoint(other.names) and one.folders.isdisjoint(other.folders):
            raise JobError(
                f"{one.url} serves {sorted(one.names)[:5]}, but {other.url} serves "
                f"{sorted(other.names)[:5]}. {_ANY_SERVER}. List only replicas of the policy, and "
                "serve it under the same name on each. A judge's server needs no entry."
            )
    for one, other in pairs:
        has_other_roots = one.roots and other.roots and one.roots.isdisjoint(other.roots)
        if has_other_roots or not one.names & other.names:
            log.warning(
                "%s has loaded %s, but %s has loaded %s. %s, so these must be the same weights.",
                one.url,
                min(one.roots or one.names),
                other.url,
                min(other.roots or other.names),
                _ANY_SERVER,
            )
            return


async def _listing(client: httpx.AsyncClient, url: str) -> _Listing:
    listed = await ModelServer(client, httpx.URL(url), None, may_be_router=False).models()
    models = [model for model in listed if model.get("id") and not model.get("parent")]
    return _Listing(
        redacted_url(url),
        names=frozenset(str(model["id"]) for model in models),
        roots=frozenset(str(model["root"]) for model in models if model.get("root")),
    )
