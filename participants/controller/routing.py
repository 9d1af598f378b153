"""Chooses the agent servers that may run a rollout."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from quiesce.fsm.ports.outcome import BadValue
from quiesce.participants.controller.loader import Loader
from quiesce.participants.controller.rollout import LedgerEntry
from quiesce.participants.gym.protocol.ends import SANDBOX
from quiesce.participants.gym.protocol.placement import home, service_of

Route = Callable[[Mapping[str, Any]], str]
NO_ANSWER = "no_answer"  # The reason for a start-over when the server did not respond.


def candidates(
    entry: LedgerEntry, servers: Sequence[str], route: Route | None, loader: Loader
) -> Sequence[str]:
    """Return the agent servers that may take this run, best first.

    A run with a history stays on its server. Any other can use every server that suits its task.
    Siblings are spread over the servers, so one that is down would otherwise fail every group.
    """
    if not entry.begins_anew:
        return (entry.server,)
    if route is not None:
        servers = _routed(loader.task(entry.prompt), route, servers)
    own = entry.server if entry.server in servers else home(entry.rollout_id, servers)
    first = servers.index(own) + (entry.reason == NO_ANSWER)
    first += entry.reason == SANDBOX  # Sandboxes may be failing on only one host.
    return (*servers[first:], *servers[:first])


def _routed(task: Mapping[str, Any], route: Route, servers: Sequence[str]) -> list[str]:
    """Return the replicas of the agent that `route` names, or raise `BadValue` (W39)."""
    try:
        agent = route(task)
    except Exception as error:
        raise BadValue("route(task)", f"raised {error!r}") from error
    if replicas := [server for server in servers if service_of(server) == agent]:
        return replicas
    agents = ", ".join(sorted(set(map(service_of, servers))))
    raise BadValue("route(task)", f"returned {agent!r}, but the agents are {agents}")
