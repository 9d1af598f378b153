"""The parts that run the reference job with a real TransferQueue on a private Ray cluster."""

from __future__ import annotations

import pickle
from functools import partial
from pathlib import Path
from typing import Any

import ray

from quiesce import transfer_queue
from quiesce.demo import local_ray
from quiesce.gym import PolicyServer
from quiesce.jobs.launching.servers import ServerContext


def start(folder: Path, model: str) -> tuple[transfer_queue.TransferQueueRows, bytes]:
    """Return the data plane's participant, and the policy server's builder for a `ServerSpec`."""
    (home := folder / "ray").mkdir(exist_ok=True)  # Ray opens its folder to everyone
    local_ray.start(home)
    builder = partial(_policy, model, ray.get_runtime_context().gcs_address)
    plane = transfer_queue.start(pack_training_rows=True)
    return transfer_queue.TransferQueueRows(plane), pickle.dumps(builder)


def _policy(model: str, address: str, name: str, context: ServerContext) -> Any:
    transfer_queue.connect(address).close()  # so that joining Ray is part of the idle footprint
    sink = transfer_queue.TransferQueueSink(address)
    return PolicyServer(name, model, sink, context.root, context.token).app
