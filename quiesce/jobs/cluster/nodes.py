"""Joins a Ray cluster, and reads the state of its nodes. All functions block."""

from __future__ import annotations

import logging
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import ray
from ray._private.state import state  # Ray has no public call that lists draining nodes.

from quiesce.jobs.errors import JobError

SUBMITTED_JOB = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # `ray job submit` sets it
DRAIN_WITHOUT_DEADLINE_S = 30.0


def connect(address: str) -> None:
    """Join the cluster and upload the user's modules, unless this process is already connected."""
    if ray.is_initialized():
        return
    with tempfile.TemporaryDirectory(prefix="quiesce-code-") as folder:
        if "working_dir" not in os.environ.get(SUBMITTED_JOB, ""):
            script = getattr(sys.modules["__main__"], "__file__", None)
            is_script = script is not None and sys.modules["__main__"].__spec__ is None
            for source in (Path.cwd(), *([Path(str(script)).parent] if is_script else [])):
                copy_modules(source, Path(folder))
        runtime_env = {"working_dir": folder} if os.listdir(folder) else None
        try:
            ray.init(address, runtime_env=runtime_env, logging_level=logging.ERROR)
        except (ConnectionError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
            raise JobError(
                f"Could not join the Ray cluster at {address!r}. Run `ray start` on this machine "
                f"first, so that it is one of the nodes. Ray reports: {error}"
            ) from error


def copy_modules(source: Path, target: Path) -> None:
    """Copy a folder's Python files and those of its packages, but no data and no checkpoints."""
    packages = [marker.parent for marker in source.glob("*/__init__.py")]
    nested = (file for package in packages for file in package.rglob("*.py"))
    for file in filter(Path.is_file, (*source.glob("*.py"), *nested)):
        if (relative := file.relative_to(source)).parts[0] != "quiesce":  # It is installed there.
            (target / relative).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, target / relative)


def usable_nodes() -> list[str]:
    """Return the ids of the nodes for servers. Those without CPUs count only if all have none."""
    draining = draining_nodes()
    alive = [node for node in ray.nodes() if node["Alive"] and node["NodeID"] not in draining]
    with_cpus = [node for node in alive if node["Resources"].get("CPU")]
    return sorted(node["NodeID"] for node in with_cpus or alive)


def draining_nodes() -> dict[str, float]:
    """Return the seconds that each draining node has left, by its id."""
    return {
        node: end_ms / 1000 - time.time() if end_ms else DRAIN_WITHOUT_DEADLINE_S
        for node, end_ms in state.get_draining_nodes().items()
    }
