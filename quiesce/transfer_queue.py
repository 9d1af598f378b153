"""TransferQueue as the data plane (extra `tq`)."""

from quiesce.util.importing import missing_extra

try:
    from quiesce.participants.transfer_queue.cluster import TransferQueueSink, connect, start, stop
    from quiesce.participants.transfer_queue.participant import TransferQueue, TransferQueueRows
    from quiesce.participants.transfer_queue.plane import TransferQueuePlane
except ModuleNotFoundError as error:
    raise missing_extra("TransferQueue", "tq", error) from error

__all__ = [
    "TransferQueue",
    "TransferQueuePlane",
    "TransferQueueRows",
    "TransferQueueSink",
    "connect",
    "start",
    "stop",
]
