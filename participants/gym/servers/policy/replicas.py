"""Chooses the model server for each rollout of a policy server (G6)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import placement
from quiesce.participants.gym.servers.policy.upstream import Upstream

log = logger("quiesce.gym.policy")

AVOID_S = 30.0  # After this long, new rollouts try a lost model server again.


class ModelReplicas:
    """A policy server's model servers, which are identified by their positions.

    Args:
        upstreams: Its own model server, and then those to use while that one is lost.
        on_first_use: Called with one of the others before the first rollout moves to it.
    """

    def __init__(
        self, upstreams: Sequence[Upstream], on_first_use: Callable[[Upstream], None]
    ) -> None:
        self.upstreams, self._on_first_use = upstreams, on_first_use
        self._used = {0}
        self._avoid_until_s = [-math.inf] * len(upstreams)

    def choose(self, rollout_id: str, current: int) -> int:
        """Return the server for a rollout's next call. `current` has its prefix cache."""
        if self._is_healthy(current):
            return current
        if healthy := self._healthy():
            chosen = int(placement.home(rollout_id, map(str, healthy)))
        else:  # Try each in turn, since any of them may come back first.
            chosen = (current + 1) % len(self.upstreams)
        if chosen not in self._used:
            self._used.add(chosen)
            self._on_first_use(self.upstreams[chosen])
        return chosen

    def mark_lost(self, replica: int) -> bool:
        """Avoid a server for a while, and return whether another one can take its rollouts."""
        was_healthy = self._is_healthy(replica)
        self._avoid_until_s[replica] = now_s() + AVOID_S
        if (others := self._healthy()) and was_healthy:
            name = self.upstreams[replica].name
            log.warning("Cannot reach %s. Its rollouts move to the other model servers.", name)
        return bool(others)

    def _is_healthy(self, replica: int) -> bool:
        return self._avoid_until_s[replica] <= now_s()

    def _healthy(self) -> list[int]:
        return list(filter(self._is_healthy, range(len(self.upstreams))))
