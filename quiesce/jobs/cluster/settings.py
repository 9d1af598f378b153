"""`RayCluster`: which Ray cluster a job uses, and how. This module does not import Ray."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from attrs import field, frozen

_ADDRESS = re.compile(r"auto|[\w.-]+:\d{1,5}")
# The job itself replaces a relay that has died, and a relay must not outlive its trainer.
_RESERVED_OPTIONS = {
    "max_restarts",
    "max_task_retries",
    "lifetime",
    "name",
    "namespace",
    "num_cpus",
}


@frozen
class RayCluster:
    """A running Ray cluster for the servers of a `Job`. The trainer must be on one of its nodes.

    Attributes:
        address: The head's "host:port", or "auto" for the cluster of this node. It is not used if
            you have already called `ray.init()`.
        nodes: How many nodes to spread the servers over. The default is all that have CPUs.
        cpus_per_worker: The CPUs to reserve in Ray for each agent worker.
        actor_options: Ray's options for the actor that runs one node's servers, such as
            `resources`, `label_selector` or `runtime_env`.
        scratch: A folder on each node's own disk, for its servers' sockets and working files.
            The default is the node's temporary folder.
        shared_folder: Whether all nodes have the job's folder, at the trainer's path. Forkable
            sandboxes need that.

    Raises:
        ValueError: An attribute is invalid.
    """

    address: str = "auto"
    nodes: int | None = field(default=None, kw_only=True)
    cpus_per_worker: float = field(default=0, kw_only=True)
    actor_options: Mapping[str, Any] = field(factory=dict, kw_only=True, repr=False)
    scratch: str | None = field(default=None, kw_only=True)
    shared_folder: bool = field(default=False, kw_only=True)

    def __attrs_post_init__(self) -> None:
        if not (isinstance(self.address, str) and _ADDRESS.fullmatch(self.address)):
            raise ValueError(
                "A Ray address is 'auto', or the head's host and port, such as 'head:6379'. A "
                "ray:// or dashboard URL does not work, because the driver must run on a node. "
                "Start it there, for example with `ray job submit`."
            )
        if self.nodes is not None and (type(self.nodes) is not int or self.nodes < 1):
            raise ValueError(f"nodes must be a whole number of at least 1, not {self.nodes!r:.80}.")
        cpus = self.cpus_per_worker
        if not (isinstance(cpus, int | float) and 0 <= cpus < math.inf):
            raise ValueError(f"cpus_per_worker must be a number of at least 0, not {cpus!r:.80}.")
        if reserved := sorted(_RESERVED_OPTIONS.intersection(self.actor_options)):
            raise ValueError(
                f"Remove {', '.join(reserved)} from actor_options. The job restarts and stops its "
                "actors itself, and reserves CPUs by cpus_per_worker."
            )


def cluster_of(cluster: RayCluster | str | None) -> RayCluster | None:
    """Return the settings that `Job(cluster=...)` stands for. Raises ValueError."""
    if cluster is None or isinstance(cluster, RayCluster):
        return cluster
    return RayCluster("auto" if cluster == "ray" else cluster)
