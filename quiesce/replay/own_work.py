"""Measures for how long a run is not at rest.

It is at rest while its event loop and all its threads wait without a time limit of their own, and
none of its processes lives. quiesce moves its time only then. Anything unknown counts as work.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterator
from typing import Literal

from quiesce.replay.context import THIS_THREAD

# A "timed" wait has a limit in real time, so its time cannot be skipped.
Wait = Literal["untimed", "timed"]


@contextlib.contextmanager
def waiting(kind: Wait) -> Iterator[None]:
    """Note that the current thread waits for another one, if it works for a run."""
    job = THIS_THREAD.job
    if job is None:
        yield
        return
    job.wait = kind
    try:
        yield
    finally:
        job.wait = None


class Processes:
    """The processes of one run, and the items that it has given to process pools."""

    def __init__(self) -> None:
        self._has_ended: dict[Hashable, Callable[[], bool]] = {}

    def add(self, key: Hashable, has_ended: Callable[[], bool]) -> None:
        """Count a process as work until `has_ended` returns True. Any thread may call this."""
        self._has_ended[key] = has_ended

    @property
    def are_alive(self) -> bool:
        for key, has_ended in list(self._has_ended.items()):
            if not has_ended():
                return True
            del self._has_ended[key]
        return False
