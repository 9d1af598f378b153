"""Maps rollouts to replicas, and servers to their folders in a snapshot.

A Gym server named `tools/2` is replica `2` of the service `tools`. One named `tools` is that
service's only server. All replicas run the same loop, environment or model. Agent servers, resource
servers and the trainer all place rollouts with `home`, so they agree without communicating.
A table would have to be saved, distributed and updated.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from itertools import chain

from attrs import evolve

from quiesce.fsm.ports.store import FileEntry
from quiesce.participants.gym.protocol.wire import Stage
from quiesce.storage.format import names


def service_of(server: str) -> str:
    """Return the server's service, such as `tools` for both `tools/2` and `tools`."""
    return server.partition("/")[0]


def services(servers: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Group servers by service, sorted by name.

    Raises ValueError if one of several replicas has the service's own name.
    """
    found: dict[str, list[str]] = {}
    for server in sorted(servers):
        found.setdefault(service_of(server), []).append(server)
    for service, replicas in found.items():
        if service in replicas and len(replicas) > 1:
            raise ValueError(
                f"The servers {service!r} and {replicas[1]!r} are replicas of one service. Rename "
                f"{service!r} to '{service}/...' too."
            )
    return {service: tuple(replicas) for service, replicas in found.items()}


def home(rollout_id: str, replicas: Iterable[str]) -> str:
    """Return the replica that owns this rollout, by rendezvous hashing.

    The order of `replicas` does not matter. Adding or removing one of n replicas moves about 1/n of
    the rollouts.
    """
    return max(replicas, key=lambda name: hashlib.sha256(f"{name} {rollout_id}".encode()).digest())


def check_server(name: str) -> str:
    """Return `name` if it is a valid server name, and raise ValueError otherwise."""
    if len(names.split_path(name)) > 2:
        raise ValueError(f"{name!r}: a replica is called <service>/<replica>, as in 'tools/2'")
    return name


# -- in a snapshot: gym/<kind>/<server>/<file> -----------------------------------------------------


def part_folder(kind: str, server: str) -> str:
    """Return the folder of a server's saved files, relative to the snapshot."""
    return f"gym/{kind}/{server}"


def split_path(path: str) -> tuple[str, str, str]:
    """Split the path of a Gym server's snapshot file into server kind, server and file name."""
    folder, _, file = path.rpartition("/")
    _, kind, server = folder.split("/", 2)
    return kind, server, file


def service_at(path: str) -> str:
    """Return the service that saved this file."""
    return service_of(split_path(path)[1])


def has_ledger(files: Iterable[FileEntry]) -> bool:
    """Return whether a policy server saved a list of its model calls. Third-party ones need not."""
    found = (split_path(entry.path) for entry in files)
    return any(
        kind == "policy" and (names.segment_of(file) or names.records_in(file) == "ledger")
        for kind, _, file in found
    )


def parts_of(
    kind: str, service: str, files: Iterable[FileEntry]
) -> dict[str, tuple[FileEntry, ...]]:
    """Return the files of one service, by the server that saved them."""
    found: dict[str, tuple[FileEntry, ...]] = {}
    for entry in files:
        entry_kind, server, _ = split_path(entry.path)
        if (entry_kind, service_of(server)) == (kind, service):
            found[server] = (*found.get(server, ()), entry)
    return found


def narrow_stage(kind: str, server: str, servers: Iterable[str], stage: Stage) -> Stage:
    """Return the restore request `stage` with only the files that this server must read.

    Normally a server reads only the files that it saved. In two cases it reads the files of all its
    service's replicas, and keeps the rollouts assigned to it: the replicas in `servers` (the
    current servers) differ from those that saved, or `stage.among` lists the service because
    rollouts may have moved between its replicas (L8).
    """
    service = service_of(server)
    saved, now = parts_of(kind, service, stage.files), services(servers)[service]
    if not saved or (saved.keys() == set(now) and service not in stage.among):
        return evolve(stage, files=saved.get(server, ()), among=())
    return evolve(stage, files=tuple(chain.from_iterable(saved.values())), among=now)
