"""The timeline of an operation: its transitions and hook calls, with their durations."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from attrs import field, frozen


@frozen
class TraceEvent:
    """One entry of a trace.

    Attributes:
        at_s: When it happened, on the engine's clock.
        kind: "row" for a transition, "call" for a finished hook, "request" for a participant's call
            to another process, "dropped" for a late or repeated event, or "note".
        what: The transition (state, event and target), the participant and hook, or another name.
        data: Details, such as `outcome` and `took_s` for a call, or `by`, `server`, `ago_s`,
            `took_s` and `problem` for a request.
    """

    at_s: float
    kind: str
    what: str
    data: dict[str, Any] = field(factory=dict)


@frozen
class Trace:
    """The timeline of one operation."""

    table: str
    clock: Callable[[], float]
    events: list[TraceEvent] = field(factory=list)

    def add(self, kind: str, what: str, **data: Any) -> None:
        """Append an event, stamped with the current time. See `TraceEvent` for the arguments."""
        self.events.append(TraceEvent(self.clock(), kind, what, data))

    def rows(self) -> list[str]:
        """Return the state transitions so far, each as `source --event--> target`."""
        return [event.what for event in self.events if event.kind == "row"]

    def phases(self) -> dict[str, float]:
        """Return the seconds spent in each step, in the order in which the steps first ran."""
        seconds: dict[str, float] = {}
        for event in self.events:
            if event.kind == "row" and event.data.get("step"):
                step = event.data["step"]
                seconds[step] = seconds.get(step, 0.0) + event.data["took_s"]
        return seconds
