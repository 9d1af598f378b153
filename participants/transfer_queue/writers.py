"""Opens a TransferQueue in a job's policy servers, which write to it without joining Ray.

Importing this module loads neither Ray nor torch, so the job's other servers do without them.
"""

from __future__ import annotations

import pickle

from quiesce.participants.data_plane.plane import CaptureSink


def open_sink(pickled_connect: bytes, _server: str) -> CaptureSink:
    """Call the function that connects to the queue. Unpickling it imports TransferQueue."""
    sink: CaptureSink = pickle.loads(pickled_connect)()
    return sink
