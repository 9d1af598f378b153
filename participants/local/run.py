"""One pass of a rollout's loop: answered from its history as far as that goes, then live."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection
from contextlib import suppress
from typing import Any, NoReturn

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.local import pickles
from quiesce.participants.local.history import Called, Change, History, Moved, Session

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

    def pickled(self, holder: object = None) -> bytes:
        return pickles.dumps((self.value, self.raised), holder)


class Run:
    """changes: what the keeper has not been told yet; threads may add to it. diverged: why this
    pass cannot go on. saw_failure: a recorded exception was raised again."""

    def __init__(self, history: History) -> None:
        self._calls, self._unopened = history.calls, dict(history.sessions)
        self._counts = Counter[str]()
        self.sessions: dict[int, LiveSession] = {}  # by the id of their holder
        self.changes = deque[Change]()
        self.diverged, self.saw_failure = "", False

    def numbered(self, call: str) -> str:
        return _numbered(self._counts, call)

    def replayed(self, call: str) -> Outcome | None:
        """None: the call is to be made (E1)."""
        if reply := self._calls.get(call):
            return self.outcome(reply)
        if call not in self._calls:
            self.leave_history("it makes a call that the saved rollout did not make")
            self.changes.append(Called(call, None))
        return None

    def record(self, call: str, outcome: Outcome) -> None:
        try:
            self.changes.append(Called(call, outcome.pickled()))
        except Exception as error:  # noqa: BLE001  whatever its class raises
            kind = type(outcome.value).__qualname__
            _warn_once(f"a reply of type {kind} cannot be pickled, so it is not saved", error)

    def outcome(self, reply: bytes, holder: object = None) -> Outcome:
        try:
            outcome = Outcome(*pickles.loads(reply, holder))
        except Exception as error:  # noqa: BLE001  whatever its class raises
            self.diverge(f"a saved reply cannot be loaded: {error!r}")
        self.saw_failure |= outcome.raised
        return outcome

    def session(self, holder: object, leave_out: Collection[str], branch: str) -> LiveSession:
        if id(holder) not in self.sessions:
            name = self.numbered(f"{type(holder).__qualname__}:{branch}")
            saved = self._unopened.pop(name, None)
            self.sessions[id(holder)] = LiveSession(self, name, holder, leave_out, saved)
        return self.sessions[id(holder)]

    def leave_history(self, why: str) -> None:
        """Only a session's last state is saved, so one that is halfway there cannot go on (E4)."""
        if any(session.halfway for session in self.sessions.values()):
            self.diverge(why)
        self.changes.extend(Moved(name, None) for name in self._unopened)
        self._unopened.clear()

    def diverge(self, why: str) -> NoReturn:
        self.diverged = self.diverged or why
        raise StartOver


class LiveSession:
    """While saved replies are left, the holder is not called. With the last it gets its state."""

    def __init__(
        self, run: Run, name: str, holder: object, leave_out: Collection[str], saved: Session | None
    ) -> None:
        self._run, self.name, self._holder, self._leave_out = run, name, holder, leave_out
        self._saved, self._left = saved, dict(saved.replies if saved else {})
        self._kind, self._counts = type(holder).__qualname__, Counter[str]()
        self._replies: dict[str, bytes] = {}
        self._under_way: set[str] = set()
        self._is_saved = True
        self._at_first: bytes | None = None

    @property
    def halfway(self) -> bool:
        return self._saved is not None and 0 < len(self._left) < len(self._saved.replies)

    def numbered(self, call: str) -> str:
        return _numbered(self._counts, call)

    def replayed(self, call: str) -> Outcome | None:
        """None: the call is to be made, and then given to `record` or `cut_off`."""
        if self._saved is not None and call in self._left:
            outcome = self._run.outcome(self._left.pop(call), self._holder)
            if not self._left:
                self._put_back(self._saved.state)
            return outcome
        if self._left:
            method = call.partition(":")[0]
            self._run.leave_history(f"{self._kind} gets a call of {method} with other arguments")
            self._left.clear()
            self._run.changes.append(Moved(self.name, None))
        self._under_way.add(call)
        return None

    def record(self, call: str, outcome: Outcome) -> None:
        """The state is taken between calls, never during one (E3)."""
        self._under_way.discard(call)
        if not self._is_saved:
            return
        try:
            self._replies[call] = outcome.pickled(self._holder)
            if not self._under_way:
                state = pickles.export(self._holder, self._leave_out)
                self._run.changes.append(Moved(self.name, Session(self._replies, state)))
                self._replies = {}
        except Exception as error:  # noqa: BLE001  whatever its class raises
            _warn_once(
                f"sessions of {self._kind} are not saved, so a restore makes "
                "their calls again. Name what can be left out in `leave_out`, or define "
                "__getstate__ and __setstate__",
                error,
            )
            self.cut_off()

    def cut_off(self) -> None:
        """No reply explains its state any more. What was saved before stays right."""
        self._is_saved = False

    def reset(self) -> None:
        """For a start over: the trainer may have made the holder outside of the loop."""
        if self._at_first is not None:
            with suppress(Exception):  # its import may be why the rollout starts over
                pickles.put_back(self._holder, self._at_first, self._leave_out)

    def _put_back(self, state: bytes) -> None:
        with suppress(Exception):  # it may have nothing to export before its first call
            self._at_first = pickles.export(self._holder, self._leave_out)
        try:
            pickles.put_back(self._holder, state, self._leave_out)
        except Exception as error:  # noqa: BLE001  whatever its class raises
            self._run.diverge(f"the saved state of {self._kind} cannot be loaded: {error!r}")


def _numbered(counts: Counter[str], call: str) -> str:
    """Equal calls are told apart by their order."""
    counts[call] += 1
    return f"{call}#{counts[call]}"


_warned: set[str] = set()


def _warn_once(what: str, error: Exception) -> None:
    if what not in _warned:
        _warned.add(what)
        log.warning("%s: %s", what, error)
