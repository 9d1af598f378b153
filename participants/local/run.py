"""One run of a rollout's loop: answered from its history as far as that goes, then live."""

from __future__ import annotations

from collections import Counter, deque
from contextlib import suppress
from typing import Any, NoReturn

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.local import deltas, pickles
from quiesce.participants.local.history import Called, Change, History, Moved, Session
from quiesce.participants.local.pickles import Holder, Named

log = logger("quiesce.local")


class StartOver(BaseException):
    """Not an Exception, because agent loops catch those and tell the model about them."""


@frozen
class Outcome:
    """Of a call: its result, or the exception that it raised."""

    value: Any
    raised: bool = False

    def result(self) -> Any:
        if self.raised:
            raise self.value
        return self.value

    def pickled(self, outside: Named) -> bytes:
        return pickles.dumps((self.value, self.raised), outside)


class Run:
    """changes: what the keeper has not been told yet; threads may add to it. unused: saved replies
    that nobody has asked for. diverged: why this run cannot go on. saw_failure: a saved exception
    was raised again. is_live: a recorded call has had a new reply."""

    def __init__(self, history: History) -> None:
        self._history, self._counts = history, Counter[str]()
        self.unused = dict(history.calls)
        self.sessions: dict[int, LiveSession] = {}  # by the id of their holder
        self.changes = deque[Change]()
        self.diverged, self.saw_failure, self.is_live = "", False, False

    def numbered(self, call: str) -> str:
        """Equal calls are told apart by their order."""
        self._counts[call] += 1
        return f"{call}#{self._counts[call]}"

    def replayed(self, call: str) -> Outcome | None:
        """None: the call is to be made (E1)."""
        reply = self.unused.pop(call, None)
        return None if reply is None else self.outcome(reply, {})

    def record(self, call: str, outcome: Outcome) -> None:
        self.is_live = True
        try:
            self.changes.append(Called(call, outcome.pickled({})))
        except Exception as error:  # noqa: BLE001  whatever its class raises
            kind = type(outcome.value).__qualname__
            warn_once(f"a reply of type {kind} cannot be pickled, so it is not saved", error)

    def outcome(self, reply: bytes, outside: Named) -> Outcome:
        try:
            outcome = Outcome(*pickles.loads(reply, outside))
        except Exception as error:  # noqa: BLE001  whatever its class raises
            self.diverge(f"a saved reply cannot be loaded: {error!r}")
        self.saw_failure |= outcome.raised
        return outcome

    def session(self, holder: Holder, origin: str) -> LiveSession:
        """origin: what tells it from others of its class, if it is new."""
        if id(holder.thing) not in self.sessions:
            name = self.numbered(f"{holder.kind}:{origin}")
            saved = self._history.sessions.get(name, Session((), b""))
            self.sessions[id(holder.thing)] = LiveSession(self, name, holder, saved)
        return self.sessions[id(holder.thing)]

    def diverge(self, why: str) -> NoReturn:
        self.diverged = self.diverged or why
        raise StartOver


class LiveSession:
    """While saved replies are left, the holder is not called. With the last it gets its state."""

    def __init__(self, run: Run, name: str, holder: Holder, saved: Session) -> None:
        self._run, self.name, self._holder, self._saved = run, name, holder, saved
        self._left = deque(saved.replies)
        self._begun: list[str] = []  # since the state was last taken
        self._replies: dict[int, bytes] = {}
        self._last_reply = b""
        self._is_saved = True
        self._at_first: bytes | None = None

    @property
    def halfway(self) -> bool:
        """Only the last state is saved, so such a session can go no other way (E4)."""
        return 0 < len(self._left) < len(self._saved.replies)

    def replayed(self, call: str, *, compared: bool) -> Outcome | None:
        """None: the call is to be made. compared: `call` stands for all of its arguments; if not,
        they are trusted until a new reply may have changed them."""
        if not self._left:
            return None
        if self._left[0][0] == call and (compared or not self._run.is_live):
            self._last_reply = deltas.decode(self._left.popleft()[1], self._last_reply)
            outcome = self._run.outcome(self._last_reply, self._holder.outside())
            if not self._left:
                self._put_back(self._saved.state)
            return outcome
        if self.halfway:
            method = f"{self._holder.kind}.{call.partition(':')[0]}"
            self._run.diverge(f"{method} is not called as in the saved rollout")
        self._left.clear()
        self._run.changes.append(Moved(self.name, None))
        return None

    def begin(self, call: str) -> int:
        """Returns the number to give to `record`."""
        self._begun.append(call)
        return len(self._begun) - 1

    def record(self, number: int, outcome: Outcome) -> None:
        """The state is taken between calls, never during one (E3). A call that is cut off never
        gets here, so no later state is taken: no reply would explain it."""
        if not self._is_saved:
            return
        try:
            self._replies[number] = outcome.pickled(self._holder.outside())
            if len(self._replies) == len(self._begun):
                self._check_that_nothing_is_shared()
                self._run.changes.append(Moved(self.name, self._taken()))
        except Exception as error:  # noqa: BLE001  whatever its class raises
            warn_once(
                f"sessions of {self._holder.kind} are not saved, so a restore makes their calls "
                "again. Name what can be left out in `leave_out`, or define __getstate__ and "
                "__setstate__",
                error,
            )
            self._is_saved = False

    def reset(self) -> None:
        """For a start over: the trainer may have made the holder outside of the loop."""
        if self._at_first is not None:
            with suppress(Exception):  # its import may be why the rollout starts over
                self._holder.put_back(self._at_first)

    def _taken(self) -> Session:
        state, replies = self._holder.export(), []
        for number, call in enumerate(self._begun):
            replies.append((call, deltas.encode(self._replies[number], self._last_reply)))
            self._last_reply = self._replies[number]
        self._begun, self._replies = [], {}
        return Session(tuple(replies), state)

    def _check_that_nothing_is_shared(self) -> None:
        """A restore would give each session a copy of its own (E3)."""
        others = [other for other in list(self._run.sessions.values()) if other is not self]
        mine = self._holder.mutable_parts() if others else {}
        for other in others:
            if shared := mine.keys() & other._holder.mutable_parts().keys():
                for session in (self, other):
                    session._is_saved = False
                    session._run.changes.append(Moved(session.name, None))
                raise ValueError(f"{mine[shared.pop()]!r} is shared with another session")

    def _put_back(self, state: bytes) -> None:
        with suppress(Exception):  # it may have nothing to export before its first call
            self._at_first = self._holder.export()
        try:
            self._holder.put_back(state)
        except Exception as error:  # noqa: BLE001  whatever its class raises
            self._run.diverge(f"the saved state of {self._holder.kind} cannot be loaded: {error!r}")


_warned: set[str] = set()


def warn_once(what: str, why: object) -> None:
    if what not in _warned:
        _warned.add(what)
        log.warning("%s: %s", what, why)
