"""Records how long each server took for the control requests of one attempt, for its trace."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterator
from contextlib import contextmanager

from attrs import define, frozen

from quiesce.fsm.ports.store import Fence

SHOWN = 8  # only the slowest servers of each operation are reported, since there may be a thousand
BETWEEN_STEPS = frozenset({"renew", "status"})
NO_ANSWER = "no answer yet"
SILENT_S = 2.0  # longer than a healthy server takes to respond to one poll


@frozen
class Timing:
    """The duration of one operation on one server, including retries and polls.

    Attributes:
        ago_s: The seconds since the operation began.
    """

    server: str
    operation: str
    ago_s: float
    took_s: float
    problem: str = ""


@define
class _Timed:
    began_s: float
    ended_s: float
    problem: str = ""

    @property
    def took_s(self) -> float:
        return self.ended_s - self.began_s


class Timings:
    """Collects the timings of the newest fence, until `take` is called."""

    def __init__(self) -> None:
        self._fence: Fence | None = None
        self._timed: dict[str, dict[str, _Timed]] = {}  # by operation, then server
        self._blockers: dict[str, tuple[str, ...]] = {}  # by server, while it drains

    @contextmanager
    def timing(self, fence: Fence, operation: str, server: str) -> Iterator[None]:
        """Record the block's duration and any error as this server's time for the operation."""
        if operation in BETWEEN_STEPS:
            yield
            return
        if fence != self._fence:
            self._fence, self._timed = fence, {}
        if operation != "drain":
            self._blockers.clear()
        now = asyncio.get_running_loop().time
        servers = self._timed.setdefault(operation, {})
        timed = servers.setdefault(server, _Timed(now(), now()))
        timed.problem = NO_ANSWER
        try:
            yield
            timed.problem = ""
        except BaseException as error:
            timed.problem = str(error) or type(error).__name__
            raise
        finally:
            timed.ended_s = now()

    def heard(self, server: str, blockers: tuple[str, ...]) -> None:
        """Record what a draining server is waiting for."""
        self._blockers[server] = blockers

    def unanswered(self) -> tuple[str, ...]:
        """Return the servers whose response is overdue, and what the draining servers wait for."""
        since_s = asyncio.get_running_loop().time() - SILENT_S
        asked = (pair for servers in self._timed.values() for pair in servers.items())
        silent = [
            name for name, timed in asked if timed.problem == NO_ANSWER and timed.ended_s < since_s
        ]
        waiting = (f"{server}: {who}" for server, them in self._blockers.items() for who in them)
        return (*silent, *waiting)

    def take(self) -> tuple[Timing, ...]:
        """Clear the timings, and return the slowest of each operation, earliest operation first."""
        taken, self._timed = self._timed, {}
        now_s = asyncio.get_running_loop().time()
        return tuple(
            Timing(name, operation, now_s - timed.began_s, timed.took_s, timed.problem)
            for operation, servers in taken.items()
            for name, timed in heapq.nlargest(
                SHOWN, servers.items(), key=lambda pair: pair[1].took_s
            )
        )
