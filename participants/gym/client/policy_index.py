"""Tells policy servers at which model call the agents have saved each rollout (W20)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from functools import lru_cache

from attrs import evolve

from quiesce.participants.gym.protocol import placement, wire
from quiesce.participants.gym.protocol.deltas import DeltaSender, TrackedDict, by_rollout

CACHED_HOMES = 1 << 19
FEW_REPLICAS = 4  # For so few, a cache that outlives its rollouts is not worth its memory.


class PolicyIndex:
    """The continuations that each policy server needs, and which of them it has already.

    Args:
        by_home: Whether all agents are known to choose replicas by `placement.home`. A server is
            then told only of the rollouts that can have called it, and otherwise of all.
    """

    def __init__(self, policies: Iterable[str], *, by_home: bool) -> None:
        self._all = TrackedDict[wire.Continuation]()
        self._shares = {name: TrackedDict() if by_home else self._all for name in policies}
        self._senders = {
            name: DeltaSender({"continuations": share}) for name, share in self._shares.items()
        }
        self._services = list(placement.services(self._shares).values()) if by_home else []
        self._changed = self._all.changes() if by_home else {}
        self._were_lost = frozenset[str]()
        is_slow = by_home and len(self._shares) > FEW_REPLICAS
        self._homes = lru_cache(CACHED_HOMES if is_slow else 0)(self._find_homes)

    def expect(self, rollout_id: str) -> None:
        """Find a new rollout's homes now. That takes a hash per replica, too long for a pause."""
        self._homes(rollout_id)

    def update(self, lines: Iterable[wire.Continuation], were_lost: Set[str]) -> None:
        """Replace the continuations. `were_lost` has all servers that were ever declared lost."""
        self._all.replace_all(by_rollout(tuple(lines)))
        for name in self._shares.keys() & (were_lost - self._were_lost):
            self._changed.update(dict.fromkeys(self._shares[name].entries))
        self._were_lost = frozenset(were_lost)
        for rollout_id in self._changed:
            for name in self._possible_owners(rollout_id):
                if (line := self._all.entries.get(rollout_id)) is None:
                    self._shares[name].drop(rollout_id)
                else:
                    self._shares[name].put(rollout_id, line)
        self._changed.clear()

    def attach[P: wire.Precopy](self, policy: str, message: P) -> P:
        """Return the message with what has changed since the last one to this policy server."""
        changed, delta = self._senders[policy].changes_since(self._senders[policy].now)
        return evolve(message, continuations=tuple(changed["continuations"].values()), delta=delta)

    def forget(self, server: str) -> None:
        """If this is a policy server, make the next message to it contain its complete list."""
        if server in self._senders:
            self._senders[server].forget()

    def _find_homes(self, rollout_id: str) -> tuple[str, ...]:
        return tuple(placement.home(rollout_id, replicas) for replicas in self._services)

    def _possible_owners(self, rollout_id: str) -> Iterator[str]:
        """Yield the rollout's home in each service, and the replicas that it may have moved to."""
        for home, replicas in zip(self._homes(rollout_id), self._services, strict=True):
            owners = [home]
            while owners[-1] in self._were_lost and len(owners) < len(replicas):
                owners.append(placement.home(rollout_id, {*replicas} - {*owners}))
            yield from owners
