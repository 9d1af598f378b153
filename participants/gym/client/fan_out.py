"""Delivers control messages to many servers through a tree of relays, one on each node.

Nobody calls more than `BRANCHES` relays, however many there are. Delivery is best effort: a server
whose response has not come back in time is missing from the result.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any

from attrs import evolve, field, frozen

from quiesce.fsm.running.timing import now_s

BRANCHES = 10  # Three levels reach 1,110 nodes. A caller makes its Ray calls one after another.
WAIT_SHARE = 0.9  # A relay gives up before its caller does, so that partial results get back.
BYPASS_S = 60.0  # how long a relay is left out after a wave has timed out without its responses

Responses = dict[str, tuple[int, bytes]]  # the HTTP status and body, by server


@frozen
class Wave:
    """One POST request for each of many servers.

    Attributes:
        bodies: The bodies by relay, then by server. The first relay is the wave's receiver.
        wait_s: How long the receiver may wait for responses.
    """

    route: str
    headers: Mapping[str, str]
    bodies: list[tuple[str, dict[str, bytes]]]
    wait_s: float


Forward = Callable[[str, Wave], Coroutine[Any, Any, Responses]]  # has a relay `deliver` a wave
Post = Callable[[str, Wave, bytes], Awaitable[tuple[int, bytes]]]  # sends a body to a server


@frozen
class FanOut:
    """The trainer's end of the tree. `relay_of` names a server's relay, or None if it has none."""

    _relay_of: Callable[[str], str | None]
    _forward: Forward
    _bypass_until_s: dict[str, float] = field(factory=dict, init=False)

    async def post(
        self, route: str, headers: Mapping[str, str], bodies: Mapping[str, bytes], wait_s: float
    ) -> Responses:
        """Send each server its body, and return the responses that arrive within `wait_s`."""
        by_relay, began_s = defaultdict[str, dict[str, bytes]](dict), now_s()
        for server, body in bodies.items():
            relay = self._relay_of(server)
            if relay is not None and self._bypass_until_s.get(relay, began_s) <= began_s:
                by_relay[relay][server] = body
        wave = Wave(route, dict(headers), list(by_relay.items()), wait_s)
        responses = await _collect(_to_branches(wave, self._forward), wait_s)
        if now_s() - began_s > wait_s / 2:  # A stuck relay would delay each further wave too.
            stuck = (relay for relay, own in wave.bodies if responses.keys().isdisjoint(own))
            self._bypass_until_s.update(dict.fromkeys(stuck, now_s() + BYPASS_S))
        return responses


async def deliver(wave: Wave, post: Post, forward: Forward) -> Responses:
    """In a relay, send the requests for its own servers, and pass the others on."""

    async def post_one(server: str, body: bytes) -> Responses:
        return {server: await post(server, wave, body)}

    (_, own), *others = wave.bodies
    calls = [*_to_branches(evolve(wave, bodies=others), forward), *map(post_one, own, own.values())]
    return await _collect(calls, wave.wait_s)


def _to_branches(wave: Wave, forward: Forward) -> Iterator[Coroutine[Any, Any, Responses]]:
    """Divide the wave among its first relays, and yield the call to each."""
    wait_s = wave.wait_s * WAIT_SHARE
    for first, (relay, _) in enumerate(wave.bodies[:BRANCHES]):
        yield forward(relay, evolve(wave, bodies=wave.bodies[first::BRANCHES], wait_s=wait_s))


async def _collect(calls: Iterable[Coroutine[Any, Any, Responses]], wait_s: float) -> Responses:
    """Run the calls concurrently, and merge the results of those that succeed in time."""
    tasks, responses = list(map(asyncio.create_task, calls)), Responses()
    try:
        if tasks:
            await asyncio.wait(tasks, timeout=wait_s)
    finally:
        for task in tasks:
            if not (task.cancel() or task.cancelled() or task.exception()):
                responses |= task.result()
    return responses
