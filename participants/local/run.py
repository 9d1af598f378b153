"""One run of a rollout's loop: answered from its history as far as that goes, then live."""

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
    run cannot go on. saw_failure: a saved exception was raised again. is_live: a recorded call
    has had a new reply."""

    def __init__(self, history: History) -> None:
        self._history, self._counts = history, Counter[str]()
        self.sessions: dict[int, LiveSession] = {}  # by the id of their holder
        self.changes = deque[Change]()
        self.diverged, self.saw_failure, self.is_live = "", False, False

    def numbered(self, call: str) -> str:
        """Equal calls are told apart by their order."""
        self._counts[call] += 1
        return f"{call}#{self._counts[call]}"

    def replayed(self, call: str) -> Outcome | None:
        """None: the call is to be made (E1)."""
        reply = self._history.calls.get(call)
        return None if reply is None else self.outcome(reply)

    def record(self, call: str, outcome: Outcome) -> None:
        self.is_live = True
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
            saved = self._history.sessions.get(name)
            self.sessions[id(holder)] = LiveSession(self, name, holder, leave_out, saved)
        return self.sessions[id(holder)]

    def diverge(self, why: str) -> NoReturn:
        self.diverged = self.diverged or why
        raise StartOver


class LiveSession:
    """While saved replies are left, the holder is not called. With the last it gets its state."""

    def __init__(
        self, run: Run, name: str, holder: object, leave_out: Collection[str], saved: Session | None
    ) -> None:
        self._run, self.name, self._holder, self._leave_out = run, name, holder, leave_out
        self._kind, self._saved = type(holder).__qualname__, saved or Session((), b"")
        self.left = deque(self._saved.replies)
        self._begun: list[str] = []  # since the state was last taken
        self._replies: dict[int, bytes] = {}
        self._is_saved = True
        self._at_first: bytes | None = None

    def replayed(self, call: str, *, compared: bool) -> Outcome | None:
        """None: the call is to be made. compared: `call` stands for all of its arguments; if not,
        they are trusted until a new reply may have changed them."""
        if not self.left:
            return None
        if self.left[0][0] == call and (compared or not self._run.is_live):
            outcome = self._run.outcome(self.left.popleft()[1], self._holder)
            if not self.left:
                self._put_back(self._saved.state)
            return outcome
        # Only the last state is saved, so a session that is halfway there cannot go on (E4).
        if len(self.left) < len(self._saved.replies):
            method = call.partition(":")[0]
            self._run.diverge(f"{self._kind}.{method} is not called as in the saved rollout")
        self.left.clear()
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
            self._replies[number] = outcome.pickled(self._holder)
            if len(self._replies) == len(self._begun):
                replies = tuple((call, self._replies[n]) for n, call in enumerate(self._begun))
                state = pickles.export(self._holder, self._leave_out)
                self._run.changes.append(Moved(self.name, Session(replies, state)))
                self._begun, self._replies = [], {}
        except Exception as error:  # noqa: BLE001  whatever its class raises
            _warn_once(
                f"sessions of {self._kind} are not saved, so a restore makes their calls again. "
                "Name what can be left out in `leave_out`, or define __getstate__ and __setstate__",
                error,
            )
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


_warned: set[str] = set()


def _warn_once(what: str, error: Exception) -> None:
    if what not in _warned:
        _warned.add(what)
        log.warning("%s: %s", what, error)
