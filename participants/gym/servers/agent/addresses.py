"""Redirects calls from a server's former addresses to its current one (W38).

Addresses can change with each restart, and a restored loop still sees the old ones in replayed
links and redirects.
"""

from __future__ import annotations

import functools
import hashlib

import httpx

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.agent.runs import LoopRun
from quiesce.participants.gym.servers.runs.service_router import ServiceRouter
from quiesce.participants.replay.journal import Address, Entry


class Addresses:
    """Resolves URLs to services for one run, and records their current addresses in its journal."""

    def __init__(self, run: LoopRun, router: ServiceRouter) -> None:
        self._journal, self._neighbours = run.journal, router
        before = self._in_run(run.run.attempt_index)
        for service in router.services:
            base = router.urls[router.server_for(service, run.rollout_id)]
            now = Address(service, run.run.attempt_index, *_of_base(base))
            if service not in before or before[service].digest != now.digest:
                self._journal.note_address(now)
        present = self._in_run(run.run.attempt_index)
        self._earlier = [
            address
            for address in self._journal.addresses
            if address.service in router.services and address != present[address.service]
        ]

    def find(self, url: httpx.URL) -> tuple[str, bytes] | None:
        """Return a URL's service and route like `ServiceRouter.find`, also for a former address."""
        now = self._neighbours.find(url)
        if not self._earlier or url.host in self._neighbours.services:
            return now
        routes = {a.service: route for a in self._earlier if (route := _route(url, a)) is not None}
        routes.update([now] if now else [])
        meant = self._meant(url) if len(routes) > 1 else None
        if meant in routes:
            return meant, routes[meant]
        return now or next(iter(routes.items()), None)

    def _meant(self, url: httpx.URL) -> str | None:
        """Choose the service for an address that more than one service has had.

        A replayed call goes where it went before. A new call goes to the service that had the
        address when a reply last mentioned it.
        """
        journal = self._journal
        if journal.left:
            return journal.entry(journal.issued + 1).server
        for entry in map(journal.entry, range(journal.issued, 0, -1)):
            if _names(entry, url.netloc):
                then = self._in_run(entry.attempt_index).values()
                return next((a.service for a in then if _route(url, a) is not None), None)
        return None

    def _in_run(self, attempt_index: int) -> dict[str, Address]:
        """Return the address that each service had in the run with this index."""
        return {a.service: a for a in self._journal.addresses if a.attempt_index <= attempt_index}


@functools.cache
def _of_base(base: httpx.URL) -> tuple[int, str]:
    """Return the length of a base URL's path, and the digest of the URL."""
    length = len(base.raw_path.rstrip(b"/"))
    return length, _digest(base, length)


def _digest(url: httpx.URL, path_bytes: int) -> str:
    """Hash the URL's scheme, host and port, and the first `path_bytes` of its path."""
    address = b"%b://%b%b" % (url.raw_scheme, url.netloc, url.raw_path[:path_bytes])
    return hashlib.sha256(address).hexdigest()[:16]


def _route(url: httpx.URL, address: Address) -> bytes | None:
    """Return the route of the URL below this address, or None if the URL is not below it."""
    route = url.raw_path[address.path_bytes :]
    is_there = route.startswith(b"/") and _digest(url, address.path_bytes) == address.digest
    return route if is_there else None


def _names(entry: Entry, netloc: bytes) -> bool:
    """Return whether the reply of a tool or step mentions this host and port.

    Model replies do not count, because a model only repeats addresses from any earlier run.
    """
    reply = entry.outcome
    if entry.call is not None or not isinstance(reply, Reply):
        return False
    return netloc in reply.body or any(netloc.decode() in value for _, value in reply.headers)
