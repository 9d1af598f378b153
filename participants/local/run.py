"""One run of a local rollout, which replays its saved history and then continues live."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from attrs import evolve, field, frozen

from quiesce.participants.local import libraries, pickles
from quiesce.participants.local.history import (
    Abandoned,
    Appended,
    Change,
    Counted,
    LocalHistory,
    Truncated,
    WentBack,
    recorded_entry,
    session_entry,
)
from quiesce.participants.local.pickles import Named
from quiesce.participants.local.sharing import Untrusted
from quiesce.participants.local.states import Export, StateExporter
from quiesce.storage.journal import binary_deltas
from quiesce.storage.journal.credentials import recorded_body
from quiesce.storage.journal.deltas import Patch, Patcher, without_excerpts
from quiesce.storage.journal.journal import Entry
from quiesce.storage.journal.pickled import PickleDelta, ReplyCodec, recorded_deltas
from quiesce.storage.journal.session_state import SessionState, SessionStates
from quiesce.util.logs import logger
from quiesce.util.reply import Reply, call_id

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
        """Pickle the outcome, or raise `ValueError` if the pickle omits part of the result.

        The objects in `outside` are stored by name instead of being copied.
        """
        seen: list[Any] = []
        data = pickles.dumps((self.value, self.raised), outside, seen)
        kinds = () if self.raised else set(map(type, seen))
        if any(libraries.may_omit_state(kind) and not libraries.is_handle(kind) for kind in kinds):
            copy, _ = pickles.loads(data, outside)
            if not pickles.are_equal(copy, self.value, outside):
                raise ValueError("its pickle omits some of its attributes")
        return data


@frozen
class RunOptions:
    """The settings of a `HistoryStore` that its runs need.

    Attributes:
        goes_back: A replay that diverges continues from its last matching call.
        archives: Runs that end are archived.
    """

    records_requests: bool = True
    goes_back: bool = False
    archives: bool = False


@frozen
class NewCall:
    """A call that has ended, with what the journal records of it besides its identity.

    Attributes:
        entry: Its entry, which has no number yet.
        request: The request or the arguments, as JSON.
    """

    entry: Entry
    request: bytes
    began_ms: int
    ended_ms: int


class LocalRun:
    """Replays and records the calls of one run.

    Attributes:
        changes: The changes not yet sent to the store. Other threads may append to it.
        unused: The saved recorded calls that the loop has not made again, by key.
        used: The numbers of the saved entries that the loop has made again.
        returned: For each recorded call in order, whether the loop received a reply.
        diverged: Why this run cannot continue, or "".
        saw_failure: A saved exception was raised again, and no recorded call has ended since.
        is_live: A recorded call has received a new reply, or a session has left its saved calls.
    """

    def __init__(self, history: LocalHistory, options: RunOptions) -> None:
        self.history, self.options, self._counts = history, options, Counter[str]()
        self.unused, self._codec = history.calls, ReplyCodec(recorded_deltas(history.journal))
        self._unopened, self.used = history.session_calls, set[int]()
        self.returned: dict[str, bool] = {}
        self.sessions: dict[int, LiveSession] = {}  # by the id of their holder
        self.changes = deque[Change]()
        self.diverged, self.saw_failure, self.is_live = "", False, False
        entries, self._time_s = history.journal.entries, asyncio.get_running_loop().time
        self._entry_count, self._appending = len(entries), threading.Lock()
        self._requests: Patcher | None = None
        saved_ms = max((time_ms for entry in entries for time_ms in entry.times_ms), default=0)
        self._origin_s = self._time_s() - saved_ms / 1000

    def elapsed_ms(self) -> int:
        """Return the time on the rollout's clock, which continues from that of its saved calls."""
        return round(1000 * (self._time_s() - self._origin_s))

    def numbered(self, call: str) -> str:
        """Append an occurrence number to a call's key, to tell equal calls apart."""
        self._counts[call] += 1
        return f"{call}#{self._counts[call]}"

    def replayed(self, key: str) -> Outcome | None:
        """Return the call's saved outcome, or None if the call has to be made."""
        entry = self.unused.pop(key, None)
        if entry is None or not isinstance(entry.outcome, Reply):
            return None
        delta = PickleDelta.of_reply(entry.outcome)
        if (pickled := self._codec.decode(delta)) is None:
            return None
        outcome = self.outcome(pickled, {})
        self._codec.remember(delta, pickled, outcome.value)
        self.used.add(entry.number)
        return outcome

    def before_real_call(self, server: str, name: str, request: bytes, *, rerun: str) -> None:
        """Do nothing. This hook runs before each call that is made instead of being replayed.

        The tool that tests replays overrides the hook to prevent such calls.

        Args:
            name: The key of a recorded call, or the method of a session.
            rerun: If this is a saved call of a session, why it has to be made again.
        """

    def record(self, key: str, outcome: Outcome, request: bytes, began_ms: int) -> None:
        """Queue a recorded call for the history, or warn if its outcome cannot be pickled."""
        self.is_live = True
        try:
            pickled = outcome.pickled({})
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            _warn_of_unsaved_reply(outcome, error)
            self.record_unanswered(key, request, began_ms)
        else:
            reply = self._codec.encode(pickled, outcome.value).as_reply(raised=outcome.raised)
            call = NewCall(recorded_entry(0, key, reply), request, began_ms, self.elapsed_ms())
            self.append([call])
            self.saw_failure = False

    def record_unanswered(self, key: str, request: bytes, began_ms: int) -> None:
        """Queue a recorded call whose reply is not saved, and which a restore makes again."""
        entry = evolve(recorded_entry(0, key, None), abandoned=True, no_turn=True)
        self.append([NewCall(entry, request, began_ms, self.elapsed_ms())])

    def append(
        self, calls: Sequence[NewCall], session: str = "", states: SessionStates | None = None
    ) -> None:
        """Queue calls for the journal, with the state that a session's calls left. Thread-safe."""
        with self._appending:
            entries = tuple(map(self._next_entry, calls))
            self.changes.append(Appended(entries, session, states or SessionStates()))

    def _next_entry(self, call: NewCall) -> Entry:
        """Return the call's journal entry, with the next number, its request and its times."""
        number = self._entry_count = self._entry_count + 1
        return evolve(
            call.entry, number=number, call=call.entry.call and call_id(number),
            request=self._patch(number, call.request), times_ms=(call.began_ms, call.ended_ms),
        )  # fmt: skip

    def _patch(self, number: int, request: bytes) -> Patch:
        """Return the request as a delta to earlier ones, or () if requests are not recorded."""
        if not self.options.records_requests:
            return ()
        if self._requests is None:
            # The encoder must know the same bases as a reader that has decoded the saved requests.
            self._requests = Patcher()
            with contextlib.suppress(ValueError):
                for entry in (entry for entry in self.history.journal.entries if entry.request):
                    self._requests.text(entry.number, without_excerpts(entry.request))
        return self._requests.patch(number, recorded_body(request))

    def outcome(self, reply: bytes, outside: Named) -> Outcome:
        """Unpickle a call's saved result or exception, and start the rollout over if that fails.

        `outside` has the live objects that the pickle refers to by name.
        """
        try:
            outcome = Outcome(*pickles.loads(reply, outside))
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            self.diverge(f"a saved reply cannot be loaded: {error!r}")
        self.saw_failure |= outcome.raised
        return outcome

    def open_session(self, state: StateExporter, origin: str) -> None:
        """Start recording and replaying the calls to one environment instance (a session).

        `origin` is a digest of its constructor arguments and the calls that preceded it, by which
        its saved calls are found after a restore.
        """
        name = self.numbered(f"{state.holder.kind}:{origin}")
        calls, states = self._unopened.pop(name, []), self.history.states.get(name, SessionStates())
        self.sessions[id(state.holder.target)] = LiveSession(self, name, state, calls, states)

    def note_going_back(self, why: str) -> None:
        """Log and record that the rollout continues from its last call that matched the history."""
        saved_turns = self.history.call_count
        turns = saved_turns - len(self.unused)
        log.info(
            "%s goes back from turn %d to turn %d: %s", self.history.name, saved_turns, turns, why
        )
        self.changes.append(WentBack(turns))

    def missed(self) -> list[Entry]:
        """Return the saved calls that the loop has not made again."""
        entries = self.history.journal.entries
        return [entry for entry in entries if not entry.abandoned and entry.number not in self.used]

    def drop_unused(self) -> None:
        """Once the agent loop has finished, drop the saved calls that it did not make again."""
        self.changes.extend(Truncated(name, 0) for name in self._unopened)
        for session in list(self.sessions.values()):
            if not session.is_used and session.name in self.history.states:
                session.drop_saved_calls()
        self._unopened = {}
        if self.unused:
            self.changes.append(Abandoned(frozenset(self.unused)))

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
        request: Its JSON arguments by name, for people to read.
        values: Its arguments by name.
    """

    signature: str
    arguments: str
    is_compared: bool
    request: bytes
    values: Mapping[str, Any] = field(eq=False, repr=False)

    @property
    def method(self) -> str:
        """The name of the environment's method that is called."""
        return self.signature.partition(":")[0]


@frozen
class _SessionReply:
    """The pickled result or exception of an environment's call, and when the call ended."""

    pickled: bytes
    raised: bool
    ended_ms: int


class LiveSession:
    """Replays and records the calls to one environment instance (a session) during a run.

    A saved call is skipped only if the state that it left is restored and verified. Otherwise it is
    made again, and must return the saved reply.

    Attributes:
        rerun: Why the session's state is not trusted, or "".
        is_used: A method has been called or replayed.
    """

    def __init__(
        self,
        run: LocalRun,
        name: str,
        state: StateExporter,
        calls: Sequence[Entry],
        states: SessionStates,
    ) -> None:
        self._run, self.name, self._state, self.holder = run, name, state, state.holder
        self.is_used = self._has_made_calls = self._has_rerun = False
        self._is_recording = True
        # The calls begun since the state was last exported, each with the time at which it began.
        self._begun: list[tuple[SessionCall, int]] = []
        self._replies: dict[int, _SessionReply] = {}
        self._expected: dict[int, bytes] = {}  # the saved replies of calls that are made again
        self._follow(calls, states)

    def _follow(self, calls: Sequence[Entry], saved: SessionStates) -> None:
        """Start replaying these saved calls from the first."""
        self._unreplayed, self._states, self.rerun = deque(calls), deque(saved.states), saved.rerun
        self._calls = 0  # the number of calls replayed or saved so far
        self._export: Export | None = None  # the state after the calls that are being replayed
        self._last_reply = self._last_state = b""

    @property
    def halfway(self) -> bool:
        """Whether some of the saved calls have been replayed, and others still remain."""
        return bool(self._unreplayed and self._calls)

    def replayed(self, call: SessionCall) -> Outcome | None:
        """Return the call's saved outcome, or None if the call has to be made."""
        if not self.is_used:
            self.is_used = True
            self._state.remember_first()
        if not self._unreplayed:
            return None
        may_differ = not call.is_compared and self._run.is_live and not self.rerun
        signature, _, arguments = self._unreplayed[0].digest.partition(" ")
        if signature == call.signature and not may_differ:
            return self._replay(call, has_same_data=arguments in ("", call.arguments))
        if self._unreplayed[0].shared:
            self._run.diverge(f"{self._method(call)} is not called as in the shared turns")
        self._run.is_live = True  # this call may change what other sessions are given
        if self.halfway:
            self.leave_saved_calls(f"{self._method(call)} is not called as in the saved rollout")
        else:
            self.drop_saved_calls()
        return None

    def drop_saved_calls(self) -> None:
        """Delete the session's saved calls. Use this only before the first of them is replayed."""
        self._follow((), SessionStates())
        self._run.changes.append(Truncated(self.name, 0))

    def leave_saved_calls(self, why: str) -> None:
        """Handle an environment call that differs from the saved one, for the reason `why`.

        With `if_diverged="go_back"`, drop the remaining saved calls and continue from the current
        state. Otherwise, or partway through a set of concurrent calls, the rollout starts over.
        """
        if not self._run.options.goes_back or self._export is not None or self._begun:
            self._run.diverge(why)
        self._unreplayed.clear()
        self._states.clear()
        self._run.changes.append(Truncated(self.name, self._calls))
        self._run.note_going_back(why)

    def _replay(self, call: SessionCall, *, has_same_data: bool) -> Outcome | None:
        """Return the next saved outcome, or None if the call must run again to rebuild the state.

        `has_same_data` says whether the call's non-JSON arguments match the saved ones.
        """
        entry = self._unreplayed.popleft()
        assert isinstance(entry.outcome, Reply), "only abandoned calls have no reply"
        self._last_reply = binary_deltas.decode(entry.outcome.body, self._last_reply)
        self._run.used.add(entry.number)
        self._calls += 1
        if not self.rerun:
            try:
                if not has_same_data:
                    raise Untrusted(f"{self._method(call)} has other arguments than were saved")
                return self._skip(call)
            except Untrusted as reason:
                self._distrust(str(reason))
        if self._export is not None:  # calls were skipped, and their state is not loaded yet
            self._run.diverge(f"the state of {self.holder.kind} cannot be restored: {self.rerun}")
        if not self._has_rerun:
            self._has_rerun = True
            self._run.changes.append(Counted("sessions_rerun"))
            log.debug("repeating the saved calls of %s: %s", self.holder.kind, self.rerun)
        self._expected[len(self._begun)] = self._last_reply
        return None

    def _skip(self, call: SessionCall) -> Outcome:
        """Return the next saved outcome without making the call, and load the state after the call.

        For concurrent calls, only the state after all of them was saved. That state is verified at
        the first of those calls, and loaded at the last.
        """
        saved, reply = self._states[0], None
        is_first, is_last = self._export is None, saved.calls == self._calls
        if self._export is None:
            self._last_state = binary_deltas.decode(saved.delta, self._last_state)
            self._export = Export(self._last_state, saved.fingerprint, saved.has_reply)
        try:
            if is_last or (is_first and not self._state.is_declared_complete):
                reply = self._state.restore(self._export, call.values, only_verify=not is_last)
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
        rerun = self.rerun if len(self._begun) in self._expected else ""
        self._run.before_real_call(self.name, call.method, call.request, rerun=rerun)
        self._has_made_calls = True
        if not self._begun and not self.rerun:
            try:
                self._state.begin_calls()
            except Exception as error:  # noqa: BLE001  user classes may raise anything
                self._distrust(f"it cannot be read ({error!r})")
        self._begun.append((call, self._run.elapsed_ms()))
        return len(self._begun) - 1

    def place_of_new_call(self, number: int) -> str:
        """Return "session:position" for a call, or "" if the call repeats a saved one.

        `number` comes from `begin`. The result is stable across runs, so tests use it as a seed.
        """
        is_saved = number in self._expected
        return "" if is_saved else f"{self.name}:{self._calls + number - len(self._expected)}"

    def record(self, number: int, outcome: Outcome) -> None:
        """Record a call's outcome, and save the state if no other call is in flight.

        A cancelled call counts as in flight forever, so no later state is saved. Such a state could
        contain effects of a call that is missing from the history.
        """
        if number in self._expected:
            self._compare(number, outcome)
        if not self._is_recording:
            return
        try:
            pickled = outcome.pickled(self.holder.outside())
        except Exception as error:  # noqa: BLE001  user classes may raise anything
            _warn_of_unsaved_reply(outcome, error)
            self._is_recording = False
            return
        self._replies[number] = _SessionReply(pickled, outcome.raised, self._run.elapsed_ms())
        if len(self._replies) == len(self._begun):
            is_last = number == len(self._begun) - 1 and not outcome.raised
            self._save(outcome if is_last else Outcome(None))

    def note_changed_argument(self, name: str) -> None:
        """Note that a method mutated its argument `name`, which skipping the call would not do.

        A restore then makes the calls again, unless the user passed `complete=True`.
        """
        if not self._state.is_declared_complete:
            self._distrust(f"a method changes its argument {name!r}")

    def reset(self) -> bool:
        """Reset the environment before starting over, as the loop may not create a new one.

        Return whether the environment is known to be as it was before its first call.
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
                f"{self._method(self._begun[number][0])} gave another reply when its call was "
                f"repeated. It was repeated because {self.rerun}"
            )

    def _save(self, last: Outcome) -> None:
        """Queue the newly finished calls and the environment's state for the rollout's history.

        `last` has the last call's result, which may share objects with that state.
        """
        calls = []
        for number, (call, began_ms) in enumerate(self._begun):
            if number not in self._expected:
                ended = self._replies[number]
                delta = PickleDelta(binary_deltas.encode(ended.pickled, self._last_reply))
                reply, self._last_reply = delta.as_reply(raised=ended.raised), ended.pickled
                entry = session_entry(0, self.name, call.signature, call.arguments, reply)
                calls.append(NewCall(entry, call.request, began_ms, ended.ended_ms))
        self._calls += len(calls)
        # A state after several calls is verified at the first, which has other arguments.
        arguments = self._begun[0][0].values if len(self._begun) == 1 else {}
        self._begun = []
        self._replies = {}
        self._expected = {}
        states = () if self.rerun else self._exported(last, arguments)
        self._run.append(calls, self.name, SessionStates(states, self.rerun))

    def _exported(self, last: Outcome, arguments: Mapping[str, Any]) -> tuple[SessionState, ...]:
        """Return the current state as a delta, or an empty tuple if it cannot be saved."""
        try:
            export = self._state.export(last, arguments)
        except Exception as reason:  # noqa: BLE001  user classes may raise anything
            self._distrust(str(reason))
            return ()
        delta, self._last_state = binary_deltas.encode(export.data, self._last_state), export.data
        return (SessionState(self._calls, delta, export.fingerprint, export.has_reply),)

    def _distrust(self, reason: str) -> None:
        """Stop saving this session's state, so that a restore makes its calls again."""
        self.rerun = self.rerun or reason
        warn_once(
            f"sessions of {self.holder.kind} are not saved, so a restore repeats their calls "
            "and starts the rollout over if a reply differs",
            f"{reason}. Name what holds no state in `leave_out`, or define __getstate__ and "
            "__setstate__. If the pickle then has all of the state, pass complete=True to "
            "`checkpointed`, and test that with quiesce.testing.check_local_loop",
        )

    def _method(self, call: SessionCall) -> str:
        """Return "Class.method" for use in a message."""
        return f"{self.holder.kind}.{call.method}"


def _warn_of_unsaved_reply(outcome: Outcome, error: Exception) -> None:
    """Warn, once for each type, that a call's reply cannot be pickled and so is not saved."""
    kind = type(outcome.value).__qualname__
    warn_once(f"a reply of type {kind} cannot be pickled, so it is not saved", error)


_warned: set[str] = set()


def warn_once(what: str, why: object) -> None:
    """Log "what: why" as a warning, once per process for each `what`."""
    if what not in _warned:
        _warned.add(what)
        log.warning("%s: %s", what, why)
