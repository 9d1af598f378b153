"""One run of a local rollout, which replays its saved history and then continues live."""

from __future__ import annotations

from collections import Counter, deque
from typing import Any, NoReturn

from attrs import frozen

from quiesce.fsm.ports.logs import logger
from quiesce.participants.local import deltas, libraries, pickles
from quiesce.participants.local.history import (
    Called,
    Change,
    Counted,
    History,
    Moved,
    Session,
    State,
)
from quiesce.participants.local.pickles import Named
from quiesce.participants.local.replies import ReplyCodec
from quiesce.participants.local.states import Export, SessionState, Untrusted

log = logger("quiesce.local")


class StartOver(BaseException):
    """Aborts a run that has diverged from its history.

    It is not an `Exception`, because agent loops catch those and report them to the model.
    """


@frozen
class Outcome:
    """The result of a call, or the exception that it raised."""

    value: Any
    raised: bool = False

    def result(self) -> Any:
        """Return the call's value, or raise its exception."""
        if self.raised:
            raise self.value
        return self.value

    def pickled(self, outside: Named) -> bytes:
        """Return the pickle, or raise `ValueError` if loading it would change the result (E9)."""
        seen: list[Any] = []
        data = pickles.dumps((self.value, self.raised), outside, seen)
        kinds = () if self.raised else set(map(type, seen))
        if any(libraries.may_omit_state(kind) and not libraries.is_handle(kind) for kind in kinds):
            copy, _ = pickles.loads(data, outside)
            if not pickles.are_equal(copy, self.value, outside):
                raise ValueError("its pickle omits some of its attributes")
        return data


class Run:
    """Replays and records the calls of one run.

    Attributes:
        changes: The changes not yet sent to the keeper. Other threads may append to it.
        unused: The saved calls that the loop has not made again, with their reply ids.
        returned: For each recorded call in order, whether the loop received a reply.
        diverged: Why this run cannot continue, or "".
        saw_failure: A saved exception was raised again.
        is_live: A recorded call has received a new reply.
    """

    def __init__(self, history: History) -> None:
        self._history, self._counts = history, Counter[str]()
        self.unused, self._codec = dict(history.calls), ReplyCodec(history.replies)
        self.returned: dict[str, bool] = {}
        self.sessions: dict[int, LiveSession] = {}  # by the id of their holder
        self.changes = deque[Change]()
        self.diverged, self.saw_failure, self.is_live = "", False, False

    def numbered(self, call: str) -> str:
        """Append an occurrence number to a call's key, to tell equal calls apart."""
        self._counts[call] += 1
        return f"{call}#{self._counts[call]}"

    def replayed(self, call: str) -> Outcome | None:
        """Return the call's saved outcome, or None if the call has to be made (E1)."""
        reply = self._history.replies.get(self.unused.pop(call, ""))
        if reply is None or (pickled := self._codec.decode(reply)) is None:
            return None
        outcome = self.outcome(pickled, {})
        self._codec.remember(reply, pickled, outcome.value)
        return outcome

    def record(self, call: str, outcome: Outcome) -> None:
        """Queue a call's outcome for the history, or warn if it cannot be pickled."""
        self.is_live = True
        try:
            pickled = outcome.pickled({})
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            _warn_of_unsaved_reply(outcome, error)
        else:
            self.changes.append(Called(call, self._codec.encode(pickled, outcome.value)))

    def outcome(self, reply: bytes, outside: Named) -> Outcome:
        """Unpickle a saved outcome, and start the rollout over if that fails."""
        try:
            outcome = Outcome(*pickles.loads(reply, outside))
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            self.diverge(f"a saved reply cannot be loaded: {error!r}")
        self.saw_failure |= outcome.raised
        return outcome

    def open_session(self, state: SessionState, origin: str) -> None:
        """Start tracking a session, which `origin` distinguishes from others of its class."""
        name = self.numbered(f"{state.holder.kind}:{origin}")
        saved = self._history.sessions.get(name, Session())
        self.sessions[id(state.holder.thing)] = LiveSession(self, name, state, saved)

    def diverge(self, why: str) -> NoReturn:
        """Note why the run no longer matches its saved history, and raise `StartOver`."""
        self.diverged = self.diverged or why
        raise StartOver


@frozen
class SessionCall:
    """The identity of one call of a session's method.

    Attributes:
        signature: The method and the digest of its JSON arguments.
        arguments: The digest of its arguments that are data but not JSON, or "".
        is_compared: The signature covers all arguments. If it does not, the others are assumed
            unchanged until a new model reply may have changed them.
    """

    signature: str
    arguments: str
    is_compared: bool


class LiveSession:
    """Replays and records the calls of one session during a run.

    A saved call is skipped only if the state that it left is restored and verified. Otherwise it is
    made again, and must return the saved reply (E9, E11).

    Attributes:
        rerun: Why the session's state is not trusted, or "".
        is_used: A method has been called or replayed.
    """

    def __init__(self, run: Run, name: str, state: SessionState, saved: Session) -> None:
        self._run, self.name, self._state, self.holder = run, name, state, state.holder
        self.is_used = self._has_made_calls = self._has_rerun = False
        self._is_recording = True
        self._begun: list[SessionCall] = []  # calls begun since the state was last exported
        self._replies: dict[int, bytes] = {}
        self._expected: dict[int, bytes] = {}  # the saved replies of calls that are made again
        self._follow(saved)

    def _follow(self, saved: Session) -> None:
        """Start replaying this saved session from its first call."""
        self._saved, self.rerun = saved, saved.rerun
        self._left, self._states = deque(saved.replies), deque(saved.states)
        self._calls = 0  # the number of calls replayed or saved so far
        self._export: Export | None = None  # the state after the calls that are being replayed
        self._last_reply = self._last_state = b""

    @property
    def halfway(self) -> bool:
        """Whether the session is partly replayed, so it must follow its saved calls (E4)."""
        return 0 < len(self._left) < len(self._saved.replies)

    def replayed(self, call: SessionCall) -> Outcome | None:
        """Return the call's saved outcome, or None if the call has to be made."""
        if not self.is_used:
            self.is_used = True
            self._state.remember_first()
        if not self._left:
            return None
        may_differ = not call.is_compared and self._run.is_live and not self.rerun
        if self._left[0][0] == call.signature and not may_differ:
            return self._replay(call)
        if self.halfway:
            self._run.diverge(f"{self._method(call)} is not called as in the saved rollout")
        self._follow(Session())
        self._run.changes.append(Moved(self.name, None))
        return None

    def _replay(self, call: SessionCall) -> Outcome | None:
        """Return the next saved outcome, or None if the call must be made again for its state."""
        self._last_reply = deltas.decode(self._left.popleft()[1], self._last_reply)
        self._calls += 1
        if not self.rerun:
            try:
                if self._saved.arguments[self._calls - 1] not in ("", call.arguments):
                    raise Untrusted(f"{self._method(call)} has other arguments than were saved")
                return self._skip()
            except Untrusted as reason:
                self._distrust(str(reason))
        if self._export is not None:  # calls were skipped, and their state is not loaded yet
            self._run.diverge(f"the state of {self.holder.kind} cannot be restored: {self.rerun}")
        if not self._has_rerun:
            self._has_rerun = True
            self._run.changes.append(Counted("sessions_rerun"))
            log.debug("making the saved calls of %s again: %s", self.holder.kind, self.rerun)
        self._expected[len(self._begun)] = self._last_reply
        return None

    def _skip(self) -> Outcome:
        """Return the next saved outcome without making the call, and restore the state after it.

        Calls that overlapped share one state. It is verified before the first of them is skipped,
        and loaded at the last.
        """
        saved, reply = self._states[0], None
        is_first, is_last = self._export is None, saved.calls == self._calls
        if self._export is None:
            self._last_state = deltas.decode(saved.delta, self._last_state)
            self._export = Export(
                self._last_state, saved.fingerprint, saved.has_reply, saved.untouched
            )
        try:
            if is_last or (is_first and not self._state.is_declared_complete):
                reply = self._state.restore(self._export, only_verify=not is_last)
        except Untrusted:
            if is_first:
                self._export = None
            raise
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            self._run.diverge(f"the saved state of {self.holder.kind} cannot be loaded: {error!r}")
        if is_last:
            self._states.popleft()
            self._export = None
        if is_last and saved.has_reply:
            return Outcome(reply)
        return self._run.outcome(self._last_reply, self.holder.outside())

    def begin(self, call: SessionCall) -> int:
        """Note that a call is being made, and return the number to pass to `record`."""
        self._has_made_calls = True
        if not self._begun and not self.rerun:
            self._state.begin_calls()
        self._begun.append(call)
        return len(self._begun) - 1

    def place_of_new_call(self, number: int) -> str:
        """Return a name for a begun call that is the same in every run, or "" for a saved call."""
        is_saved = number in self._expected
        return "" if is_saved else f"{self.name}:{self._calls + number - len(self._expected)}"

    def record(self, number: int, outcome: Outcome) -> None:
        """Record a call's outcome, and export the state if no other call is in flight (E3).

        A cancelled call never gets here, so no later state is exported. No saved reply would
        account for that call's effects.
        """
        if number in self._expected:
            self._compare(number, outcome)
        if not self._is_recording:
            return
        try:
            self._replies[number] = outcome.pickled(self.holder.outside())
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            _warn_of_unsaved_reply(outcome, error)
            self._is_recording = False
            return
        if len(self._replies) == len(self._begun):
            is_last = number == len(self._begun) - 1 and not outcome.raised
            taken = self._taken(outcome.value if is_last else None)
            self._run.changes.append(Moved(self.name, taken))

    def note_changed_argument(self, name: str) -> None:
        """Stop saving the state (unless declared complete), as a method mutated an argument."""
        if not self._state.is_declared_complete:
            self._distrust(f"a method changes its argument {name!r}")

    def reset(self) -> bool:
        """Reset the holder before starting over, since it may have been created outside the loop.

        Return whether the holder is known to be as it was before its first call.
        """
        if not self.is_used:
            return True
        is_verified = self._state.reset()
        return (is_verified and not self.rerun) or not self._has_made_calls

    def _compare(self, number: int, outcome: Outcome) -> None:
        """Start the rollout over if a repeated call's outcome differs from the saved one."""
        outside = self.holder.outside()
        saved = self._run.outcome(self._expected[number], outside)
        try:
            again = Outcome(*pickles.loads(outcome.pickled(outside), outside))
        except Exception:  # noqa: BLE001  the saved reply was picklable, so this one differs
            again = None
        if again is None or not pickles.are_equal(again, saved, outside):
            self._run.diverge(
                f"{self._method(self._begun[number])} gave another reply when it was called again. "
                f"It was called again because {self.rerun}"
            )

    def _taken(self, last_reply: Any) -> Session:
        """Return the calls finished since the last export, together with the state after them."""
        new = [number for number in range(len(self._begun)) if number not in self._expected]
        replies, arguments = [], tuple(self._begun[number].arguments for number in new)
        for number in new:
            reply = self._replies[number]
            replies.append((self._begun[number].signature, deltas.encode(reply, self._last_reply)))
            self._last_reply = reply
        self._begun, self._replies, self._expected = [], {}, {}
        self._calls += len(new)
        states = () if self.rerun else self._exported(last_reply)
        return Session(tuple(replies), arguments, states, self.rerun)

    def _exported(self, last_reply: Any) -> tuple[State, ...]:
        """Return the current state as a delta, or an empty tuple if it cannot be saved."""
        try:
            self._check_that_nothing_is_shared()
            export = self._state.export(last_reply)
        except Exception as reason:  # noqa: BLE001  user classes may raise anything
            self._distrust(str(reason))
            return ()
        delta, self._last_state = deltas.encode(export.data, self._last_state), export.data
        return (State(self._calls, delta, export.fingerprint, export.has_reply, export.untouched),)

    def _check_that_nothing_is_shared(self) -> None:
        """Raise `Untrusted` if another session shares a mutable attribute with this one.

        A restore would give each session its own copy (E3).
        """
        others = [other for other in list(self._run.sessions.values()) if other is not self]
        mine = self.holder.mutable_parts() if others else {}
        for other in others:
            if shared := mine.keys() & other.holder.mutable_parts().keys():
                reason = f"{mine[shared.pop()]!r} is shared with another session"
                other._distrust(reason)
                self._run.changes.append(Moved(other.name, Session(rerun=reason)))
                raise Untrusted(reason)

    def _distrust(self, reason: str) -> None:
        """Stop saving this session's state, so that a restore makes its calls again."""
        self.rerun = self.rerun or reason
        warn_once(
            f"sessions of {self.holder.kind} are not saved, so a restore makes their calls again "
            "and starts the rollout over if a reply differs",
            f"{reason}. Name what holds no state in `leave_out`, or define __getstate__ and "
            "__setstate__. If the pickle then has all of the state, pass complete=True to "
            "`checkpointed`, and test that with quiesce.testing.check_local_loop",
        )

    def _method(self, call: SessionCall) -> str:
        """Return "Class.method" for use in a message."""
        return f"{self.holder.kind}.{call.signature.partition(':')[0]}"


def _warn_of_unsaved_reply(outcome: Outcome, error: Exception) -> None:
    kind = type(outcome.value).__qualname__
    warn_once(f"a reply of type {kind} cannot be pickled, so it is not saved", error)


_warned: set[str] = set()


def warn_once(what: str, why: object) -> None:
    """Log "what: why" as a warning, once per process for each `what`."""
    if what not in _warned:
        _warned.add(what)
        log.warning("%s: %s", what, why)
