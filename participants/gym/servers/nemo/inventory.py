"""Finds which of a server's state belongs to a session, and which belongs to none (W40)."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, MutableMapping, MutableSet, Sized
from itertools import islice
from typing import Any

from quiesce.fsm.ports.logs import logger
from quiesce.participants.gym.servers.nemo.known import DISPENSABLE
from quiesce.participants.gym.servers.nemo.places import MAX_ITEMS, Places

log = logger("quiesce.gym.nemo")

Keyed = MutableMapping[str, Any] | MutableSet[str]


class Inventory:
    """Compares a server's state with what it was before the first call.

    Attributes:
        session_ids: The sessions for which the server may hold state.
    """

    def __init__(self, server: Any, app: Any = None) -> None:
        self.session_ids: set[str] = set()
        self._title = type(server).__name__
        self._places = Places(server, app)
        self._keyed: dict[str, Keyed] = {}
        self._at_start: dict[str, float] | None = None
        self._strays: list[str] = []
        self._counters: list[str] = []
        self._stale = True
        self._warned: set[str] = set()

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        """Wrap a call, and invalidate the cached walk over the server's state.

        While no call begins or ends, as in a pause, one walk serves all sessions.
        """
        if self._at_start is None:  # only now, because the app's lifespan may load data
            self._look()
        self._stale = True
        try:
            yield
        finally:
            self._stale = True

    def keyed(self) -> dict[str, Keyed]:
        """Return all of the server's dictionaries and sets, by name."""
        self._look()
        return self._keyed

    def holding(self, session_id: str) -> dict[str, Keyed]:
        """Return the server's dictionaries and sets that contain this session id, by name."""
        return {name: held for name, held in self.keyed().items() if _has(held, session_id)}

    def forget_unless_held(self, session_id: str) -> None:
        """Forget a session id that no known collection contains.

        This is for sessions that belong to no rollout, which are never dropped.
        """
        if not any(_has(held, session_id) for held in self._keyed.values()):
            self.session_ids.discard(session_id)

    def strays(self) -> list[str]:
        """Return the collections whose size changed other than by entries keyed by session id."""
        self._look()
        return self._strays

    def counters(self) -> list[str]:
        """Return the names of the numbers outside sessions that have changed."""
        self._look()
        return self._counters

    def warn_once(self, names: Iterable[str], problem: str) -> None:
        for name in sorted(set(names) - self._warned):
            self._warned.add(name)
            log.warning("%s: `%s` %s", self._title, name, problem)

    def _look(self) -> None:
        """Walk the server's state again if a call may have changed it, and classify it."""
        if not self._stale:
            return
        self._keyed, self._strays, self._counters, self._stale = {}, [], [], False
        sizes = {}
        for name, value, own in self._places.walk(self.session_ids):
            if issubclass(type(value), MutableMapping | MutableSet):
                self._keyed.setdefault(name, value)
            if own and name not in sizes and not name.startswith(DISPENSABLE):
                sizes[name] = _size(value)
                if self._at_start is not None:
                    self._sort(name, value, sizes[name] - self._at_start.get(name, 0))
        if self._at_start is None:
            self._at_start = sizes

    def _sort(self, name: str, value: Any, growth: float) -> None:
        """Classify a value whose size changed as a counter, a stray or session state."""
        if not abs(growth) > 0:  # NaN counts as unchanged
            return
        if any(name.startswith((f"{outer}[", f"{outer}.")) for outer in self._strays):
            return
        if type(value) in (int, float):
            self._counters.append(name)
        elif growth < 0 or name not in self._keyed or not self._by_session(value, int(growth)):
            self._strays.append(name)

    def _by_session(self, held: Keyed, added: int) -> bool:
        """Return whether the newest keys are session ids. There may be too many to check all."""
        keys = reversed(held) if isinstance(held, dict) else held
        return self.session_ids.issuperset(list(islice(keys, min(added, MAX_ITEMS))))


def _has(held: Keyed, session_id: str) -> bool:
    """Return whether the collection contains the session id, or False if the test raises."""
    try:
        return session_id in held
    except Exception:  # noqa: BLE001  a library's mapping may reject string keys
        return False


def _size(value: Any) -> float:
    """Return a number that changes when something is added to the value."""
    if type(value) in (int, float):
        return value  # type: ignore[no-any-return]
    with contextlib.suppress(Exception):  # such as a 0-dimensional array or a closed database
        if type(value).__module__ == "sqlite3":
            return int(value.total_changes)
        if issubclass(type(value), Sized):
            return len(value)
    return 0
