"""Checks that a set of Gym servers fits together, and derives what a restore requires of it.

These are pure functions of the servers' capabilities.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from quiesce.participants.gym.client.client import GymServer
from quiesce.participants.gym.protocol import placement, wire


def problems(servers: Mapping[str, GymServer], found: Mapping[str, wire.Capabilities]) -> list[str]:
    """Return the reasons why these servers cannot be saved together, each with its fix."""
    found_problems = [
        f"{servers[name]} {problem}"
        for name, capabilities in found.items()
        for problem in _server_problems(servers[name], capabilities)
    ]
    if not any(server.kind == "policy" for server in servers.values()):
        found_problems.append("there is no policy server: list the one in front of the model")
    return [*found_problems, *_replica_mismatches(found), *_unknown_replicas(servers, found)]


def _server_problems(server: GymServer, capabilities: wire.Capabilities) -> Iterable[str]:
    """Yield the problems in one server's capabilities."""
    version, workers = capabilities.schema_version, capabilities.num_workers
    kind, name = capabilities.kind, capabilities.name
    if version != wire.SCHEMA_VERSION:
        yield (
            f"speaks version {version} of the protocol, not {wire.SCHEMA_VERSION}: "
            "install the same version of quiesce on both sides"
        )
    if (kind, name) != (server.kind, server.name):
        yield f"says that it is {kind} server {name!r}: correct the list of servers"
    if workers != 1:
        yield f"has {workers} workers, but a snapshot would see only one: start it with one worker"


def _replica_mismatches(found: Mapping[str, wire.Capabilities]) -> Iterable[str]:
    """Yield a problem for each replica that differs from the first one of its service."""
    for replicas in placement.services(found).values():
        facts = [_server_requirements(found[name], replicas) for name in replicas]
        for name, own in zip(replicas, facts, strict=True):
            if own != facts[0]:
                yield (
                    f"{name} ({own}) differs from {replicas[0]} ({facts[0]}): start all replicas "
                    "with the same options, or make it a service of its own"
                )


def _unknown_replicas(
    servers: Mapping[str, GymServer], found: Mapping[str, wire.Capabilities]
) -> Iterable[str]:
    """Yield an error text for each agent whose list of replicas differs from the trainer's.

    With different lists, they would assign a rollout to different replicas. `found` has each
    server's description of itself, by name.
    """
    listed = placement.services(name for name, server in servers.items() if server.kind != "agent")
    policies = {
        placement.service_of(name) for name, server in servers.items() if server.kind == "policy"
    }
    several = any(len(listed[service]) > 1 for service in policies)
    for agent, capabilities in found.items():
        try:
            calls = placement.services(capabilities.calls)
        except ValueError as error:
            yield f"{agent} calls servers whose names conflict: {error}"
            continue
        for service in sorted(calls.keys() & listed.keys()):
            theirs, ours = calls[service], listed[service]
            # A service with a single server on both sides may have different names for it.
            if theirs != ours and len(theirs + ours) > 2:
                yield (
                    f"{agent} calls {', '.join(theirs)}, but the trainer lists {', '.join(ours)}: "
                    "start it with all the listed servers, under the same names"
                )
        if several and calls and not calls.keys() & policies:
            yield (
                f"{agent} calls none of the policy servers that the trainer lists: start it with "
                "those, under the same names"
            )


def restore_requirements(found: Mapping[str, wire.Capabilities]) -> dict[str, dict[str, Any]]:
    """Return the properties of each service that must be the same at a restore (R10)."""
    return {
        service: _server_requirements(found[replicas[0]], replicas)
        for service, replicas in placement.services(found).items()
    }


def _server_requirements(
    capabilities: wire.Capabilities, replicas: tuple[str, ...]
) -> dict[str, Any]:
    """Return the properties of a server that must match across its replicas and at a restore."""
    facts: dict[str, Any] = {
        "kind": capabilities.kind,
        "mode": capabilities.mode,
        "isolation": capabilities.isolation,
    }
    if capabilities.format_version != 1:
        facts["format_version"] = capabilities.format_version
    if capabilities.isolation == "shared" and replicas != (
        placement.service_of(capabilities.name),
    ):
        facts["shared_state_on"] = list(replicas)
    return facts
