"""Chooses the model server for each rollout of a policy server."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import placement
from quiesce.servers.policy.model_servers import model_servers_at
from quiesce.servers.policy.upstream import Upstream
from quiesce.util.logs import logger

log = logger("quiesce.gym.policy")

AVOID_S = 30.0  # After this long, a lost model server may be tried again.
_ONE_OF_SEVERAL = "Until the next weight update, its rollouts' tokens may get version -1 (unknown)."
_ONLY_SERVER = "Its tokens keep the current version, so restart it only with the current weights."


class ModelReplicas:
    """A policy server's model servers, which are identified by their positions.

    A server that restarts loads its weights from disk, and only a failed request reveals that. So
    the weights of a server are known only while it is in use and does not fail.

    Args:
        upstreams: Its own model server, and then those to use while that one is lost.
        on_first_use: Called with one of the others before the first rollout moves to it.
        has_updates: Returns whether the weights may differ from those that a server starts with.
    """

    def __init__(
        self,
        upstreams: Sequence[Upstream],
        on_first_use: Callable[[Upstream], None],
        has_updates: Callable[[], bool],
    ) -> None:
        self.upstreams, self._on_first_use, self._has_updates = upstreams, on_first_use, has_updates
        self._used, self._used_since_update = {0}, {0}
        self._watched = {0}  # in use before the last update, so that a loss would be noticed
        self._lost = set[int]()  # since they last received weights
        self._updating = set[int]()  # up since the current update began
        self._disagreeing = set[int]()  # last reported a version other than the trainer's
        self._avoid_until_s = [-math.inf] * len(upstreams)

    def choose(self, rollout_id: str, current: int) -> int:
        """Return the server for a rollout's next call. `current` has its prefix cache."""
        is_fine = self._is_healthy(current) and not self._may_be_stale(current)
        chosen = current if is_fine else self._best_remaining(rollout_id, current)
        self._used_since_update.add(chosen)
        if chosen not in self._used:
            self._used.add(chosen)
            self._on_first_use(self.upstreams[chosen])
        return chosen

    def choose_without_rollout(self) -> int:
        """Return the server for a call that belongs to no rollout."""
        return self.choose("", 0) if self._healthy() else 0

    def has_current_weights(self, replica: int) -> bool:
        """Return whether this server's tokens get the trainer's version."""
        if replica in self._disagreeing:
            return False
        if len(self.upstreams) == 1 or not self._has_updates():
            return True
        return replica in self._watched and replica not in self._lost

    def record_report(self, replica: int, *, agrees: bool) -> None:
        """Record whether the version that a server has just reported is the trainer's."""
        if agrees:
            self._disagreeing.discard(replica)
        else:
            self._disagreeing.add(replica)

    def mark_lost(self, replica: int) -> bool:
        """Avoid a server, and return whether another one can take its rollouts."""
        name, was_healthy = self.upstreams[replica].name, self._is_healthy(replica)
        self._avoid_until_s[replica] = now_s() + AVOID_S
        if (others := self._healthy()) and was_healthy:
            log.warning("Cannot reach %s. Its rollouts move to the other model servers.", name)
        if replica not in self._lost and self._has_updates():
            advice = _ONE_OF_SEVERAL if len(self.upstreams) > 1 else _ONLY_SERVER
            log.warning(
                "Lost %s, which may have other weights when it is reachable again. %s", name, advice
            )
        if replica not in self._lost:  # Its rollouts may move to a server that has been idle here.
            self._watched &= {0}
        self._lost.add(replica)
        self._updating.discard(replica)
        return bool(others)

    async def before_update(self) -> None:
        """Find out which servers are up, and so can receive the new weights."""
        self._updating = set(self._used)
        await self._check_updating()

    async def _check_updating(self) -> None:
        """Mark the servers that are down as lost, because they miss the current update."""

        async def check(replica: int) -> None:
            [server] = model_servers_at((), self.upstreams[replica].client, None)
            if not await server.responds():
                self.mark_lost(replica)

        if len(self.upstreams) > 1:
            await asyncio.gather(*map(check, self._updating))

    async def confirm_update(self) -> None:
        """Record that the servers that were up throughout the update have the new weights."""
        await self._check_updating()
        updated, self._updating = self._updating, set()
        if updated:  # The trainer may repeat its message.
            self._lost -= updated
            self._watched, self._used_since_update = updated & self._used_since_update, {0}
        for replica in updated:
            self._avoid_until_s[replica] = -math.inf

    def _best_remaining(self, rollout_id: str, current: int) -> int:
        if not (healthy := self._healthy()):  # Try each in turn, since any may come back first.
            return (current + 1) % len(self.upstreams)
        best = [replica for replica in healthy if not self._may_be_stale(replica)] or healthy
        return current if current in best else int(placement.home(rollout_id, map(str, best)))

    def _may_be_stale(self, replica: int) -> bool:
        return replica in self._lost and self._has_updates()

    def _is_healthy(self, replica: int) -> bool:
        return self._avoid_until_s[replica] <= now_s()

    def _healthy(self) -> list[int]:
        return list(filter(self._is_healthy, range(len(self.upstreams))))
