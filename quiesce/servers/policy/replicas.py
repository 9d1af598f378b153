"""Knows which model servers have the trainer's weights, and chooses one for each rollout (U13)."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Sequence
from functools import partial

from attrs import define, field

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.machine import Machine
from quiesce.fsm.running.timing import now_s
from quiesce.fsm.tables.model_server import MODEL_SERVER
from quiesce.participants.gym.protocol import placement, weights, wire
from quiesce.servers.policy.model_servers import Health, ModelServer, model_servers_at
from quiesce.servers.policy.upstream import Upstream
from quiesce.util.logs import logger
from quiesce.util.reply import parse_unsigned

log = logger("quiesce.gym.policy")

AVOID_S = 30.0  # After this long, an unreachable model server may be tried again.
UNNAMED = "default"  # the version that vLLM and SGLang report before their first update
WATCH_EVERY_S = 1.0  # A model server takes longer than this to load its weights.


@define(eq=False)
class _Replica:
    """What is known of one model server.

    Attributes:
        cause: Why it is outdated, if it is.
        is_used: Whether it is the policy server's own, or a rollout has moved to it.
        refusals: How many connections it has refused.
        reported: The version in its last reply that had one, which need not be a number.
        has_reported: Whether that reply has followed the last push.
        agrees: Whether that was the trainer's version at the time.
    """

    upstream: Upstream
    admin: ModelServer
    lifecycle: Machine = field(factory=partial(Machine, MODEL_SERVER))
    cause: weights.OutdatedCause = "missed"
    is_used: bool = False
    avoid_until_s: float = -math.inf
    refusals: int = 0
    reported: str = ""
    has_reported: bool = False
    agrees: bool = True

    @property
    def is_outdated(self) -> bool:
        return self.lifecycle.state == "outdated"

    @property
    def is_healthy(self) -> bool:
        return not self.is_outdated and self.avoid_until_s <= now_s()


class ModelReplicas:
    """A policy server's model servers, which are identified by their positions.

    A server that restarts loads its weights from disk. So from the trainer's first push on, one
    that refuses a connection or reports an older version gets no calls until the next push.

    Args:
        upstreams: Its own model server, and then those to use while that one is lost.
        workers: The model servers behind the upstreams, if those are routers.
        on_first_use: Called with one of the others before the first rollout moves to it.
    """

    def __init__(
        self,
        upstreams: Sequence[Upstream],
        workers: Sequence[ModelServer],
        on_first_use: Callable[[Upstream], None],
    ) -> None:
        self.upstreams = upstreams
        self._workers = workers
        self._on_first_use = on_first_use
        self._replicas = [
            _Replica(upstream, model_servers_at((), upstream.client, None)[0])
            for upstream in upstreams
        ]
        self._replicas[0].is_used = True
        for replica in self._replicas:
            replica.upstream.check_weights = partial(self._check_weights, replica)
            replica.upstream.on_refused = partial(self._note_refusal, replica)
        self._push = ""
        self._has_held_calls = False  # since that push
        # For each server that responded when the update began, its refusals until then.
        self._before_update: dict[_Replica, int] = {}
        self._watchers: list[asyncio.Task[None]] = []

    def close(self) -> None:
        """Stop watching the model servers."""
        for watcher in self._watchers:
            watcher.cancel()
        self._watchers = []

    # -- calls ---------------------------------------------------------------------------------

    def choose(self, rollout_id: str, current: int) -> int:
        """Return the server for a rollout's next call. `current` has its prefix cache."""
        self._keep_watching()
        is_fine = self._replicas[current].is_healthy
        chosen = current if is_fine else self._best_remaining(rollout_id, current)
        replica = self._replicas[chosen]
        if not replica.is_used:
            replica.is_used = True
            self._on_first_use(replica.upstream)
        return chosen

    def choose_without_rollout(self) -> int:
        """Return the server for a call that belongs to no rollout."""
        return self.choose("", 0) if self._healthy() else 0

    def mark_lost(self, position: int) -> bool:
        """Avoid a server, and return whether another one can take its rollouts."""
        replica = self._replicas[position]
        was_healthy = replica.is_healthy
        replica.avoid_until_s = now_s() + AVOID_S
        if (others := self._healthy()) and was_healthy:
            log.warning(
                "Cannot reach %s. Its rollouts move to the other model servers.",
                replica.upstream.name,
            )
        return bool(others)

    def is_outdated(self, position: int) -> bool:
        return self._replicas[position].is_outdated

    def outdated_names(self) -> set[str]:
        return {replica.upstream.name for replica in self._replicas if replica.is_outdated}

    def agrees(self, position: int) -> bool:
        """Return False if the server last reported another version number than the trainer's."""
        return self._replicas[position].agrees

    def record_report(self, position: int, name: str, version: int) -> None:
        """Record the version that a server has named for a call that it got at `version`.

        A higher number is no sign of a restart, because a trainer may number its pushes itself.
        """
        replica = self._replicas[position]
        reported = parse_unsigned(name)
        if reported is not None:
            has_reverted = reported < version
        elif replica.reported in ("", name):
            has_reverted = False
        else:  # Only a push gives the weights another name, and none takes their name away.
            had_number = parse_unsigned(replica.reported) is not None
            has_reverted = replica.has_reported or had_number or name == UNNAMED
        replica.reported = name
        replica.has_reported = True
        replica.agrees = reported in (None, version)
        if has_reverted:
            self._fire(replica, "reverted")

    def _check_weights(self, replica: _Replica) -> None:
        """Refuse a request to an outdated server as if that were down, so that its call waits."""
        if replica.is_outdated:
            self._has_held_calls = True
            raise Refused(
                wire.UNREACHABLE,
                f"It may lack the current weights, because {replica.upstream.name} "
                f"{weights.CAUSES[replica.cause]}. It gets no calls until it has them.",
            )

    def _best_remaining(self, rollout_id: str, current: int) -> int:
        if healthy := self._healthy():
            return int(placement.home(rollout_id, map(str, healthy)))
        # Try each in turn, since any may come back first.
        positions = range(len(self._replicas))
        in_turn = [*positions[current + 1 :], *positions[: current + 1]]
        return next((position for position in in_turn if not self.is_outdated(position)), current)

    def _healthy(self) -> list[int]:
        return [position for position, replica in enumerate(self._replicas) if replica.is_healthy]

    # -- the trainer's messages ----------------------------------------------------------------

    def follow(self, state: weights.WeightsState) -> None:
        """Adopt the trainer's last push, and what other policy servers have found since."""
        if state.push != self._push:
            self._push = state.push
            self.note_push(is_reset=not state.push)
        for replica in self._replicas:
            if state.is_outdated(replica.upstream.name):
                replica.lifecycle.fire("missed")
        self._keep_watching()

    def note_push(self, *, is_reset: bool = False) -> None:
        """Take all servers to have the trainer's weights, until one shows otherwise."""
        self._has_held_calls = False
        for replica in self._replicas:
            replica.agrees |= replica.is_outdated  # Its last report was about the lost weights.
            replica.lifecycle.fire("reset" if is_reset else "pushed")
            replica.cause = "missed"
            replica.has_reported = False
            replica.avoid_until_s = -math.inf

    async def before_update(self) -> None:
        """Find out which servers are up, and so can receive the new weights."""
        # The trainer's push cannot have passed over the only server.
        checked = self._replicas if len(self._replicas) > 1 else []
        healths = await self._healths(checked)
        self._before_update = {it: it.refusals for it in checked if healths[it] == "responds"}

    async def confirm_update(self) -> None:
        """Mark the servers that the trainer's push cannot have reached as outdated.

        A push may pass over a server that is down. If that leaves none, it must have waited for
        them or restarted them.
        """
        healths = await self._healths(self._replicas)
        before = self._before_update
        steady = [replica for replica, refusals in before.items() if replica.refusals == refusals]
        candidates = steady or list(before) or self._replicas
        reached = [replica for replica in candidates if healths[replica] == "responds"]
        for replica in self._replicas:
            if replica not in (reached or candidates):
                self._fire(replica, "missed")

    async def check(self, message: weights.CheckModels) -> weights.ModelsReport:
        """Tell the trainer which servers are outdated, and whether they can take a push now."""
        used = [replica for replica in self._replicas if replica.is_used]
        healths = await self._healths([it for it in used if it.is_outdated or message.checks_all])
        for replica, health in healths.items():
            if health == "refuses":  # Before the first push, a refusal alone has changed nothing.
                self._fire(replica, "missed")
        outdated = tuple(
            weights.OutdatedServer(it.upstream.name, it.cause, healths.get(it) == "responds")
            for it in self._replicas
            if it.is_outdated
        )
        is_blocked = self._has_held_calls and len(outdated) == len(self._replicas)
        return weights.ModelsReport(self._push, outdated, is_blocked)

    # -- restarts ------------------------------------------------------------------------------

    def _note_refusal(self, replica: _Replica) -> None:
        replica.refusals += 1
        self._fire(replica, "refused")

    def _fire(self, replica: _Replica, cause: weights.OutdatedCause) -> None:
        was_outdated = replica.is_outdated
        replica.lifecycle.fire(cause)
        if replica.is_outdated and not was_outdated:
            replica.cause = cause
            log.warning(
                "No calls go to %s until it gets the weights again, because it %s.",
                replica.upstream.name,
                weights.CAUSES[cause],
            )

    async def _healths(self, replicas: Collection[_Replica]) -> dict[_Replica, Health]:
        async def health_of(replica: _Replica) -> Health:
            health = await replica.admin.health()
            if health == "refuses":
                self._note_refusal(replica)
            return health

        return dict(zip(replicas, await asyncio.gather(*map(health_of, replicas)), strict=True))

    def _keep_watching(self) -> None:
        """From the first push on, also notice a restart during which no call is sent."""
        if self._watchers or self._replicas[0].lifecycle.state == "as_started":
            return
        watchers = [*map(self._watch, self._replicas), *map(self._watch_worker, self._workers)]
        self._watchers = [asyncio.create_task(watcher) for watcher in watchers]

    async def _watch(self, replica: _Replica) -> None:
        while True:
            # The idle servers share one check per period. In a job, others watch them closely.
            periods = 1 if replica.is_used else len(self._replicas) - 1
            await asyncio.sleep(periods * WATCH_EVERY_S)
            if replica.lifecycle.state == "current":
                await self._healths([replica])

    async def _watch_worker(self, worker: ModelServer) -> None:
        """Mark the routers as outdated once a worker is back. Until then they pass it over."""
        has_refused = False
        while True:
            await asyncio.sleep(WATCH_EVERY_S)
            health = await worker.health()
            if health == "responds" and has_refused:
                for replica in self._replicas:
                    self._fire(replica, "refused")
            has_refused = health == "refuses" or (has_refused and health == "fails")
