"""Limits how long a save waits for the calls to a server whose sessions share their state (H24)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire
from quiesce.util.logs import logger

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
        self._orphaned = set[object]()
        self._hung: dict[object, str] = {}  # the callers of those that no save waits for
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
            self._running.pop(key, None)
            self._orphaned.discard(key)
            self._hung.pop(key, None)
        self._limit_s = min(MAX_LIMIT_S, max(self._limit_s, 2 * (now_s() - began_s)))

    def note_orphan(self, caller: str) -> None:
        """Note that no rollout will read the response to this caller's running call."""
        self._orphaned.update(key for key, (name, _) in self._running.items() if name == caller)

    def skip_hung_orphans(self) -> None:
        """Stop waiting for calls that are both orphaned and overdue."""
        for key in self._orphaned & self._running.keys():
            caller, began_s = self._running[key]
            if now_s() - began_s > self._limit_s:
                del self._running[key]
                self._hung[key] = caller
                log.warning(
                    "A call to %s hangs, and its rollout %s has ended. Snapshots now hold the "
                    "shared state as that call has left it so far.",
                    self._server,
                    caller,
                )

    @property
    def skipped(self) -> set[str]:
        """The rollouts whose running calls no save waits for."""
        return set(self._hung.values())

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
                wire.NOT_PARKED,
                f"{cause} Rollouts continue unsaved until it or its rollout ends. {_ADVICE}",
            )
        if age_s > SLOW_S and not self._has_warned:
            self._has_warned = True
            log.warning("%s Saves hold all rollouts during such calls. %s", cause, _ADVICE)
