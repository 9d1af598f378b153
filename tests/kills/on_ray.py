"""The job of tests.kills.processes, on real Ray and TransferQueue.

Ray's head, TransferQueue's owner and the trainer are separate processes, so that each can be killed
without the others.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from pathlib import Path
from typing import Any

import ray

from quiesce.participants.data_plane.plane import CAPTURE, TRAIN
from quiesce.participants.gym.client.actor import start_actor
from quiesce.participants.transfer_queue.cluster import connect, start
from quiesce.participants.transfer_queue.participant import TransferQueue
from quiesce.participants.transfer_queue.plane import TransferQueuePlane
from tests.assembled.spec import write_atomically
from tests.kills import processes
from tests.kills.places import Places
from tests.kills.processes import TOKEN, JobFolder

ADDRESS, QUEUE = "ray.address", "queue.up"  # These files appear when Ray and the queue are ready.
QUIET: dict[str, Any] = {"log_to_driver": False, "logging_level": logging.ERROR}


def head(folder: Path) -> None:
    ray.init(
        num_cpus=12,  # Each TransferQueue actor needs a full CPU, and silently waits for one.
        include_dashboard=False,
        object_store_memory=100 * 2**20,
        _temp_dir=str((folder / "ray").readlink()),
        **QUIET,
    )
    write_atomically(folder / ADDRESS, ray.get_runtime_context().gcs_address)


def queue(folder: Path) -> None:
    ray.init(address=address(folder), **QUIET)
    start(1)
    write_atomically(folder / QUEUE, "")


def address(folder: Path) -> str:
    return (folder / ADDRESS).read_text(encoding="utf-8")


def trainer(job: JobFolder, places: Places) -> None:
    plane = connect(address(job.path))
    actor = start_actor(processes.servers(job), TOKEN, run_token=TOKEN)

    async def main() -> None:
        await empty(plane)
        await processes.live(job, places, plane, TransferQueue(plane), actor)

    asyncio.run(main())


async def empty(plane: TransferQueuePlane) -> None:
    """Clear the previous trainer's rows, as if TransferQueue had been restarted."""
    for partition in (TRAIN, CAPTURE):
        await plane.clear(partition, await plane.keys(partition))
        await plane.clear(partition, await plane.half_born(partition))


def main(arguments: list[str]) -> None:
    name, folder = arguments
    if name == "trainer":
        trainer(*processes.begin(name, folder))
    elif name in OWNERS:
        OWNERS[name](Path(folder))
        signal.pause()
    else:
        processes.main(arguments)


OWNERS = {"ray": head, "queue": queue}
