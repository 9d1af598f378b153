"""Limits how long a save waits for the calls to a server whose sessions share their state (H24)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire

log = logger("quiesce.gym.resource")

SLOW_S = 2.0
MIN_LIMIT_S = 20.0
MAX_LIMIT_S = 300.0
_ADVICE = 'Limit the time of its calls, or remove isolation="shared" if sessions are independent.'


class SharedCalls:
    """Times a server's calls, to tell one that may hang from those that are always slow."""

    def __init__(self, server: str) -> None:
        self._server = server
        self._running: dict[object, tuple[str, float]] = {}  # callers and starts, oldest first
        self._limit_s = MIN_LIMIT_S
        self._has_warned = False

    @contextlib.contextmanager
    def timing(self, caller: str) -> Iterator[None]:
        """Count the block as a running call."""
        key = object()
        began_s = now_s()
        self._running[key] = caller, began_s
        try:
            yield
        finally:
            del self._running[key]
        self._limit_s = min(MAX_LIMIT_S, max(self._limit_s, 2 * (now_s() - began_s)))

    def check_worth_waiting(self) -> None:
        """Raise Refused(not_parked) if a call has run so long that it may never end."""
        if not self._running:
            return
        caller, began_s = next(iter(self._running.values()))
        age_s = now_s() - began_s
        cause = (
            f"The shared state of {self._server} can be saved only while no call runs, and a call "
            f"of {caller} has run for {age_s:.0f} s."
        )
        if age_s > self._limit_s:
            raise Refused(
                wire.NOT_PARKED, f"{cause} Rollouts continue unsaved until it ends. {_ADVICE}"
            )
        if age_s > SLOW_S and not self._has_warned:
            self._has_warned = True
            log.warning("%s Saves hold all rollouts during such calls. %s", cause, _ADVICE)
