"""The real TransferQueue without Ray: its actor classes run undecorated, in this process's threads.

It starts in a second, but does not exercise the `cluster` module.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from quiesce.participants.transfer_queue.contents import Topology
from quiesce.participants.transfer_queue.plane import TransferQueuePlane

from transfer_queue import interface  # isort: skip  after ours: settings
from transfer_queue import TransferQueueClient  # isort: skip
from transfer_queue.controller import TransferQueueController  # isort: skip
from transfer_queue.storage.simple_storage import SimpleStorageUnit  # isort: skip


def _plain(actor: Any) -> Any:
    return actor.__ray_metadata__.modified_class


@contextmanager
def local_queue(units: int = 2) -> Iterator[tuple[TransferQueuePlane, list[Any]]]:
    """Yield a plane and the storage units behind it."""
    controller = _plain(TransferQueueController)(polling_mode=True)
    config = {"total_storage_size": None, "num_data_storage_units": units}
    stores = [_plain(SimpleStorageUnit)(config) for _ in range(units)]
    client = TransferQueueClient("local", controller_info=controller.get_zmq_server_info())
    info = {f"unit{number}": store.get_zmq_server_info() for number, store in enumerate(stores)}
    client.initialize_storage_manager("SimpleStorage", {"zmq_info": info})
    interface._TQ_CLIENT, interface._TQ_CONTROLLER = (
        client,
        object(),
    )  # The controller is only checked for presence, so any object will do.
    plane = TransferQueuePlane(Topology("local", "SimpleStorage", units, "SequentialSampler"), 20)
    try:
        yield plane, stores
    finally:
        plane.close()
        client.close()
        interface._TQ_CLIENT = interface._TQ_CONTROLLER = None
