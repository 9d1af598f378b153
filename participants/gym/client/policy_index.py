"""Tells policy servers at which model call the agents have saved each rollout (W20)."""

from __future__ import annotations

from collections.abc import Iterable

from attrs import evolve

from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.deltas import DeltaSender, TrackedDict, by_rollout


class PolicyIndex:
    """The continuations of all rollouts, and which of them each policy server has already."""

    def __init__(self, policies: Iterable[str]) -> None:
        self._all = TrackedDict[wire.Continuation]()
        self._senders = {name: DeltaSender({"continuations": self._all}) for name in policies}

    def update(self, lines: Iterable[wire.Continuation]) -> None:
        self._all.replace_all(by_rollout(tuple(lines)))

    def attach[P: wire.Precopy](self, policy: str, message: P) -> P:
        """Return the message with what has changed since the last one to this policy server."""
        changed, delta = self._senders[policy].changes_since(self._senders[policy].now)
        return evolve(message, continuations=tuple(changed["continuations"].values()), delta=delta)

    def forget(self, server: str) -> None:
        """If this is a policy server, make the next message to it contain its complete list."""
        if server in self._senders:
            self._senders[server].forget()
