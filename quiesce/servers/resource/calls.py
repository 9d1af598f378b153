"""Identifies a rollout's calls to a resource server, and runs them one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, MutableMapping
from concurrent.futures import Future
from typing import Any
from weakref import WeakValueDictionary

from anyio import CancelScope
from attrs import frozen

from quiesce.participants.gym.protocol import recovery, wire
from quiesce.replay.context import IN_POOLS
from quiesce.replay.patches import thread_pools
from quiesce.servers.http.asgi import number_in
from quiesce.servers.resource.sessions import ResourceSession
from quiesce.util.reply import Reply, body_digest

# -- running calls one at a time, even across a restore --------------------------------------------


class RunEnded(Exception):
    """A call has ended, but its run was ended first, as by a restore."""


class CallTracker:
    """Tracks the calls in flight.

    Attributes:
        in_flight: The cancel scope of each current run's call, by rollout.
    """

    def __init__(self) -> None:
        thread_pools.install()
        self.in_flight: dict[str, CancelScope] = {}
        self._locks = WeakValueDictionary[str, asyncio.Lock]()

    def lock_for(self, rollout_id: str) -> asyncio.Lock:
        """Return the rollout's lock, which the caller must hold during `run`."""
        return self._locks.setdefault(rollout_id, asyncio.Lock())

    async def run[T](self, rollout_id: str, work: Coroutine[Any, Any, T]) -> T:
        """Await a call, so that `end_runs` or its scope in `in_flight` can cancel it.

        In that case it raises RunEnded, once all of the call's work in threads has ended too.
        """
        in_flight, in_pools = self.in_flight, set[Future[Any]]()
        IN_POOLS.set(in_pools)
        try:
            # Unlike cancelling a task, this waits for the thread of a blocking handler.
            with CancelScope() as in_flight[rollout_id]:
                result = await work
        finally:
            if in_flight.pop(rollout_id).cancel_called:
                left = map(asyncio.wrap_future, tuple(in_pools))
                await asyncio.gather(*left, return_exceptions=True)
                raise RunEnded
        return result

    def running(self) -> set[str]:
        """Return the rollouts with a call in flight, including calls of ended runs."""
        return {rollout_id for rollout_id, lock in self._locks.items() if lock.locked()}

    def end_runs(self) -> None:
        """Cancel all calls in flight, because their runs have ended."""
        ended, self.in_flight = self.in_flight, {}
        for call in ended.values():
            call.cancel()


# -- requests and responses ------------------------------------------------------------------------


@frozen
class ToolRequest:
    """A rollout's request. Its headers are a dict, because each call looks up a dozen of them."""

    scope: MutableMapping[str, Any]
    headers: dict[str, str]
    body: bytes

    @property
    def id(self) -> str:
        return self.headers.get(wire.REQUEST, "")

    @property
    def open_calls(self) -> list[str]:
        """The ids of its run's open calls, oldest first, if they may overlap (W97)."""
        return self.headers.get(recovery.OPEN_CALLS, "").split()


def headers_in(scope: Mapping[str, Any]) -> dict[str, str]:
    """Return the first value of each header."""
    pairs = reversed(list(scope["headers"]))
    return {name.decode("latin-1"): value.decode("latin-1") for name, value in pairs}


@frozen
class RequestIdentity:
    """Identifies a request, and the session state that it expects.

    Attributes:
        digest: The digest of the method, path, query and body.
        revision: The expected revision of the session, or None if the request names none.
        chain: The expected chain digest of the session, or "" if the request names none.
    """

    request_id: str
    digest: str
    revision: int | None
    chain: str

    @classmethod
    def of(cls, request: ToolRequest) -> RequestIdentity:
        """Hash the request, and read its id and expected session state from its headers."""
        headers, scope, body = request.headers, request.scope, request.body
        where = f"{scope['method']} {scope['path']}?".encode() + scope["query_string"]
        return cls(
            request.id,
            body_digest(where + b"\n" + body),
            number_in(headers, wire.EXPECT_REVISION),
            headers.get(recovery.EXPECT_CHAIN, ""),
        )

    def on(self, session: ResourceSession) -> RequestIdentity:
        """Return a copy of this identity that expects the state that `session` is in now."""
        return RequestIdentity(self.request_id, self.digest, session.revision, session.chain)

    def __str__(self) -> str:
        return f"{self.digest} {self.revision} {self.chain}"


def unique_name(rollout_id: str, session: ResourceSession, generation: int) -> str:
    """Return a value for the rollout header that is unique to this session.

    It changes when the rollout starts over, is restored (`generation`) or is
    rewound. The app then sees a new rollout, and does not reuse stale state.
    """
    name = f"{rollout_id}.{session.log.name}" + f".{generation}" * bool(generation)
    return name + f".r{session.rewind}" * bool(session.rewind)


def scope_with_rollout(request: ToolRequest, name: str) -> dict[str, Any]:
    """Return the ASGI scope, with this value in the rollout header."""
    marked = wire.ROLLOUT.encode()
    headers = [pair for pair in request.scope["headers"] if pair[0] != marked]
    return {**request.scope, "headers": [*headers, (marked, name.encode())]}


def at_revision(reply: Reply, revision: int) -> Reply:
    """Return the reply with the session's change count in a header, and without Content-Length."""
    headers = [pair for pair in reply.headers if pair[0] not in ("content-length", wire.REVISION)]
    return Reply(reply.status, (*headers, (wire.REVISION, str(revision))), reply.body)
