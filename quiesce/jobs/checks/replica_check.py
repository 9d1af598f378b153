"""Checks that the servers of a `model` list are replicas of one model."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

from quiesce.jobs.checks.model_listing import model_listings
from quiesce.jobs.errors import JobError
from quiesce.jobs.launching.servers import model_urls
from quiesce.util.logs import logger

log = logger("quiesce.job")

_ANY_SERVER = "A call may go to any server in `model`, whichever of them the agent names"


async def check_replicas(model: str | Sequence[str], api_key: str | None) -> None:
    """Raise JobError if two servers have no model in common. One that lists none is left out."""
    urls = list(dict.fromkeys(model_urls(model)))
    if len(urls) == 1:
        return
    listings = await model_listings(urls, api_key)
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
