"""The job's FrozenLake environment, which runs on quiesce's own servers."""

from __future__ import annotations

from typing import Any

from attrs import frozen

from quiesce.participants.gym.protocol.wire import Kind
from tests.assembled.envs import Env
from tests.assembled.frozenlake import turns_of
from tests.assembled.options import Options

# The Gym's services, in the order of `Options.servers`, and their kinds.
KINDS: dict[str, Kind] = {"agent": "agent", "tools": "resource", "policy": "policy"}


def gym_servers(counts: str) -> dict[str, Kind]:
    """Return the kind of each server, by name, for a value of `Options.servers`.

    `2x3` and `2x3x1` both mean two agent servers, three tool servers and one policy server. A
    single server is named after its service, and replicas are named `service/N`.
    """
    found: dict[str, Kind] = {}
    numbers = [int(count) for count in f"{counts}x1".split("x")]
    for (service, kind), count in zip(KINDS.items(), numbers, strict=False):
        names = [service] if count == 1 else [f"{service}/{n}" for n in range(count)]
        found |= dict.fromkeys(names, kind)
    return found


@frozen
class FrozenLake(Env):
    """The job environment in which agents play Gymnasium's FrozenLake."""

    options: Options

    def servers(self, life: int) -> dict[str, Kind]:
        """Return each server's kind by name, for start number `life` of the job."""
        onto = self.options.restore_onto
        return gym_servers(onto if onto and life % 2 else self.options.servers)

    def prompt(self, seed: int) -> dict[str, Any]:
        """Return the task of the prompt group with this seed."""
        return {"seed": seed}

    def turns(self, seed: int) -> int:
        """Return the number of turns of a rollout with this seed."""
        return turns_of(seed)
