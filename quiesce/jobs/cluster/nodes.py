"""Joins a Ray cluster, and reads the state of its nodes. All functions block."""

from __future__ import annotations

import logging
import os
import sys
import tempfile
import time
from pathlib import Path

import ray
from ray._private import ray_constants
from ray._private.state import state  # Ray has no public call that lists draining nodes.

from quiesce.jobs.cluster.upload import copy_project
from quiesce.jobs.errors import JobError

SUBMITTED_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # `ray job submit` sets it
DRAIN_WITHOUT_DEADLINE_S = 30.0


def connect(address: str, root: Path) -> None:
    """Join the cluster and upload the user's modules, unless this process is already connected."""
    if ray.is_initialized():
        return
    with tempfile.TemporaryDirectory(prefix="quiesce-code-") as folder:
        if "working_dir" not in os.environ.get(SUBMITTED_JOB, ""):
            script = getattr(sys.modules["__main__"], "__file__", None)
            is_script = script is not None and sys.modules["__main__"].__spec__ is None
            sources = [Path.cwd(), *([Path(str(script)).parent] if is_script else [])]
            copy_project(sources, Path(folder), root)
        runtime_env = {"working_dir": folder} if os.listdir(folder) else None
        # Under `uv run`, Ray would build an environment from the upload, which is not a complete
        # project. The servers use the nodes' own environment, as they do without uv.
        follows_uv = getattr(ray_constants, "RAY_ENABLE_UV_RUN_RUNTIME_ENV", False)
        ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = follows_uv and runtime_env is None
        try:
            ray.init(address, runtime_env=runtime_env, logging_level=logging.ERROR)
        except (ConnectionError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
            raise JobError(
                f"Could not join the Ray cluster at {address!r}. Run `ray start` on this machine "
                f"first, so that it is one of the nodes. Ray reports: {error}"
            ) from error
        finally:
            ray_constants.RAY_ENABLE_UV_RUN_RUNTIME_ENV = follows_uv


def usable_nodes() -> list[str]:
    """Return the ids of the nodes for servers. Those without CPUs count only if all have none."""
    draining = draining_nodes()
    alive = [node for node in ray.nodes() if node["Alive"] and node["NodeID"] not in draining]
    with_cpus = [node for node in alive if node["Resources"].get("CPU")]
    return sorted(node["NodeID"] for node in with_cpus or alive)


def nodes_without_cpus() -> set[str]:
    """Return the ids of the nodes that offer no CPUs, as a head often does."""
    return {node["NodeID"] for node in ray.nodes() if not node["Resources"].get("CPU")}


def draining_nodes() -> dict[str, float]:
    """Return the seconds that each draining node has left, by its id."""
    return {
        node: end_ms / 1000 - time.time() if end_ms else DRAIN_WITHOUT_DEADLINE_S
        for node, end_ms in state.get_draining_nodes().items()
    }
