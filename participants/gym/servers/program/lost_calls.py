"""Tracks model calls whose reply a program never got. It must repeat them to get a reward (P15)."""

from __future__ import annotations

import itertools

from quiesce.participants.gym.protocol.reply import Reply
from quiesce.participants.gym.servers.program.requests import Request

DELIBERATE_S = 60.0  # a program that hangs up later than this is assumed to have timed out


class LostCalls:
    """The failed and abandoned model calls of one start of a program.

    A call is identified by the digest of its history (`Request.end`), so that a repeat is
    recognized.
    """

    def __init__(self) -> None:
        self._lost: dict[str, str] = {}  # what went wrong, by `Request.end`
        self._deferred: dict[str, Reply] = {}
        self._cancelled: dict[str, int] = {}  # sequence numbers of calls perhaps dropped on purpose
        # The path and failure of each call to a route that has never worked.
        self._probes: dict[str, tuple[str, str]] = {}
        self._working_paths = set[str]()
        self._sequence, self._last_answered = itertools.count(1), 0
        self._last_begun = ""

    def __bool__(self) -> bool:
        """Return whether there is a lost call that the program has not repeated yet."""
        return bool(self._lost)

    def begin(self, request: Request) -> int:
        """Record the start of a call, which may repeat a lost one. Return its sequence number."""
        self._last_begun = request.end
        self._lost.pop(request.end, None)
        self._cancelled.pop(request.end, None)
        self._probes.pop(request.end, None)
        for end in self._cancelled.keys() & request.prefixes:
            self._lost[end] = "it hung up"
        return next(self._sequence)

    def answered(self, request: Request, sequence: int) -> None:
        """Record a reply. Its route works, so earlier failures on it now count as lost calls."""
        self._last_answered = max(self._last_answered, sequence)
        self._working_paths.add(request.path)
        for end, (path, why) in list(self._probes.items()):
            if path == request.path:
                self._lost[end] = why
                del self._probes[end]

    def failed(self, request: Request, why: str, *, unsupported: bool = False) -> None:
        """Record a failed call.

        A call to an unsupported route that never works is a probe or a configuration error, and
        does not count as lost (W50).
        """
        if unsupported and request.path not in self._working_paths:
            self._probes[request.end] = request.path, why
        else:
            self._lost[request.end] = why

    def hung_up(self, request: Request, sequence: int, waited_s: float, *, held: bool) -> None:
        """Record a disconnect. It is a failure if the call took long or was delayed by a hold."""
        if held or waited_s >= DELIBERATE_S:
            self.failed(request, f"it hung up after {waited_s:.0f} s. Raise its HTTP timeout")
        else:
            self._cancelled[request.end] = sequence

    def defer(self, request: Request, error: Reply) -> None:
        """Store an error for the retry of its request, because status 200 was already sent."""
        self._deferred[request.end] = error
        self.failed(request, f"status {error.status} came after the response had begun")

    def deferred(self, request: Request) -> Reply | None:
        """Remove and return the error that was stored for this request's retry, if any."""
        return self._deferred.pop(request.end, None)

    @property
    def outage(self) -> str:
        """The reason why the program gets no reward if it ends now, or an empty string."""
        for end, why in self._lost.items():
            if end == self._last_begun:
                return f"the program ended after its last model call failed: {why}"
            return f"the program continued without repeating a model call that failed: {why}"
        if max(self._cancelled.values(), default=0) > self._last_answered:
            return "the program hung up on a model call, and then ended. Raise its HTTP timeout"
        return ""
