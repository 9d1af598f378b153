"""Model calls whose reply a program never got. Unless it repeats them, it gets no reward (P15)."""

from __future__ import annotations

import itertools

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program.requests import Request

DELIBERATE_S = 60.0  # a program that hangs up any later is taken to have timed out


class LostCalls:
    """A call is known by its history, so that a repeat is recognized. Each gets a sequence number
    when it begins."""

    def __init__(self) -> None:
        self._lost: dict[str, str] = {}  # what happened, by `Request.end`
        self._deferred: dict[str, Reply] = {}
        self._cancelled: dict[str, int] = {}  # calls that the program may have had no more use for
        self._probes: dict[str, tuple[str, str]] = {}  # path and failure, while that never worked
        self._working_paths = set[str]()
        self._sequence, self._last_answered = itertools.count(1), 0
        self._last_begun = ""

    def __bool__(self) -> bool:
        """Return whether the program has been disturbed, and has not yet repeated that call."""
        return bool(self._lost)

    def begin(self, request: Request) -> int:
        self._last_begun = request.end
        self._lost.pop(request.end, None)
        self._cancelled.pop(request.end, None)
        self._probes.pop(request.end, None)
        for end in self._cancelled.keys() & request.prefixes:
            self._lost[end] = "it hung up"
        return next(self._sequence)

    def answered(self, request: Request, sequence: int) -> None:
        self._last_answered = max(self._last_answered, sequence)
        self._working_paths.add(request.path)
        for end, (path, why) in list(self._probes.items()):
            if path == request.path:
                self._lost[end] = why
                del self._probes[end]

    def failed(self, request: Request, why: str, *, unsupported: bool = False) -> None:
        """A route that is unsupported and never works is a probe or a wrong setup, as in W50."""
        if unsupported and request.path not in self._working_paths:
            self._probes[request.end] = request.path, why
        else:
            self._lost[request.end] = why

    def hung_up(self, request: Request, sequence: int, waited_s: float, *, held: bool) -> None:
        if held or waited_s >= DELIBERATE_S:
            self.failed(request, f"it hung up after {waited_s:.0f} s. Raise its HTTP timeout")
        else:
            self._cancelled[request.end] = sequence

    def defer(self, request: Request, error: Reply) -> None:
        """Keep an error for the repeat of its request, because its status cannot be sent now."""
        self._deferred[request.end] = error
        self.failed(request, f"status {error.status} came after the response had begun")

    def deferred(self, request: Request) -> Reply | None:
        return self._deferred.pop(request.end, None)

    @property
    def outage(self) -> str:
        """Why a program that ends now gets no reward; empty if it gets one."""
        for end, why in self._lost.items():
            if end == self._last_begun:
                return f"the program ended after its last model call failed: {why}"
            return f"the program continued without repeating a model call that failed: {why}"
        if max(self._cancelled.values(), default=0) > self._last_answered:
            return "the program hung up on a model call, and then ended. Raise its HTTP timeout"
        return ""
