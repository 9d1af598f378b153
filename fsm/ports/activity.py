"""What an engine tells observers about the operation in progress."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import frozen


@frozen
class Activity:
    """What the engine is doing now. Times are in seconds.

    Attributes:
        waiting: The names that each participant is waiting for.
        then: The state that follows at the deadline, or the current state if none does.
    """

    operation: str
    label: str
    state: str
    step: str | None
    since_s: float
    left_s: float | None
    waiting: Mapping[str, tuple[str, ...]]
    then: str
