"""The demo's own Ray cluster, which is confined to this machine and tolerates a slow start."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import shutil
import site
from pathlib import Path

START_TIMEOUT_S = 300


def environment() -> dict[str, str]:
    """Return the variables for every process that starts or joins the cluster.

    Each call generates a new auth token, and all of these processes must share one.
    """
    return {
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # selects the loopback address, on Linux too
        "RAY_gcs_server_port_wait_time_s": str(START_TIMEOUT_S),
        "RAY_worker_register_timeout_seconds": str(START_TIMEOUT_S),
        "RAY_agent_register_timeout_ms": str(1000 * START_TIMEOUT_S),
        "RAY_worker_niceness": "0",  # at the default of 15, a busy machine starves the workers
        "TQ_NUM_THREADS": "2",
        "TQ_LOGGING_LEVEL": "WARNING",
    }


def private_home(folder: Path) -> dict[str, str]:
    """Write an empty cluster configuration, and return variables that make `folder` Ray's home.

    Without that file, Ray queries the cloud metadata services, even with usage statistics off.
    """
    (folder / "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    return {"PYTHONUSERBASE": site.getuserbase(), "HOME": str(folder)}


def start(folder: Path) -> None:
    """Start a local Ray cluster that keeps its files in `folder`."""
    import ray

    os.environ.update(private_home(folder))
    ray.init(
        address="local",  # never the user's cluster, whatever RAY_ADDRESS says
        num_cpus=12,  # Each TransferQueue actor reserves a CPU, and waits silently if none is free.
        include_dashboard=False,
        log_to_driver=False,
        logging_level=logging.ERROR,
        object_store_memory=200 * 2**20,
        _temp_dir=str(folder),
    )


def keep_logs(folder: Path, target: Path) -> None:
    """Copy the logs of the latest Ray session in `folder` to `target`, if there are any."""
    with contextlib.suppress(OSError):
        shutil.copytree(folder / "session_latest" / "logs", target)
