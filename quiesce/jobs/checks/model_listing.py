"""Asks model servers which models they have loaded."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import PurePosixPath

import httpx
from attrs import field, frozen

from quiesce.jobs.workers.hosted_api import HostedApi
from quiesce.jobs.workers.proxies import OutboundTransport
from quiesce.servers.policy.model_servers import LOOKUP_TIMEOUT_S, url_at_root
from quiesce.servers.runs.retries import SEND_ONCE
from quiesce.util.json_values import json_of, mapping, mappings
from quiesce.util.secrets import redacted_url

_NOT_READY = 502, 503, 504


@frozen
class ModelListing:
    """The models of a server, without its LoRA adapters. `roots` are their folders or hub ids."""

    url: str = field(repr=False)
    names: frozenset[str]
    roots: frozenset[str]

    @property
    def folders(self) -> set[str]:
        """The last component of each name that is a path. Each node may have its own copy."""
        return {PurePosixPath(name).name for name in self.names if "/" in name}


async def model_listings(urls: Sequence[str], api_key: str | None) -> list[ModelListing]:
    """Return a listing for each server that is up. It is empty if the server gives none."""
    transport = HostedApi(OutboundTransport(), api_key)
    headers = {SEND_ONCE: "yes"}
    async with httpx.AsyncClient(transport=transport, headers=headers) as client:
        listings = await asyncio.gather(*(_listing(client, url) for url in urls))
    return list(filter(None, listings))


async def _listing(client: httpx.AsyncClient, url: str) -> ModelListing | None:
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            reply = await client.get(url_at_root(httpx.URL(url), "/v1/models"))
    except (httpx.HTTPError, TimeoutError):
        return None
    if reply.status_code in _NOT_READY:
        return None
    listed = mappings(mapping(json_of(reply.content)).get("data")) if reply.is_success else []
    models = [model for model in listed if model.get("id") and not model.get("parent")]
    return ModelListing(
        redacted_url(url),
        names=frozenset(str(model["id"]) for model in models),
        roots=frozenset(str(model["root"]) for model in models if model.get("root")),
    )
