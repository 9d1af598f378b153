"""The saved calls of a rollout that runs again, each of which answers one equal request.

They stay in the journal meanwhile, so a snapshot of a rollout that is catching up loses nothing.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Container, Sequence

from attrs import evolve

from quiesce.storage.journal.journal import (
    REPLY,
    STEP,
    Beginning,
    Entry,
    Failure,
    Journal,
    Record,
    ReplayMismatch,
    as_unused,
)
from quiesce.storage.journal.unrecorded import CONNECTION, side_effect
from quiesce.util.reply import Reply

# These begin the names of the steps that are calls of checkpointed objects.
PICKLED_OBJECT, ATTACHED_OBJECT = "checkpointed/", "attached/"
NEW_IDS = "x-quiesce-new-ids", "yes"  # marks such a call that has drawn an id or a secret
# Marks such a call that a replay may execute if it lacks the state. The value seeds the call's ids.
REPEATABLE = "x-quiesce-repeatable"
UNTRAINED_CALL = "episode.call"  # names the step that has the reply to an episode's untrained call


def is_user_step(entry: Entry) -> bool:
    return entry.server == STEP and entry.route != UNTRAINED_CALL and not entry.unused


def is_repeatable(entry: Entry) -> bool:
    headers = entry.outcome.headers if isinstance(entry.outcome, Reply) else ()
    return REPEATABLE in dict(headers) and not entry.abandoned


def is_model_call(entry: Entry) -> bool:
    return entry.call is not None or entry.is_other_host


def has_tool_results(journal: Record) -> bool:
    """Return whether a replay would give the agent recorded results of tools or steps."""
    return any(not (is_model_call(entry) or entry.unused) for entry in journal.entries)


def can_rerun_objects(record: Record) -> bool:
    """Return whether a journal has calls of pickled objects, and they would do the same again."""
    calls = [e for e in record.entries if e.route.startswith(PICKLED_OBJECT) and not e.unused]
    outcomes = (call.outcome for call in calls if isinstance(call.outcome, Reply))
    return bool(calls) and not any(NEW_IDS in outcome.headers for outcome in outcomes)


def has_live_calls(record: Record) -> bool:
    """Return whether a rerun sends requests before it has caught up, which need the true time."""
    has_connection = any(action.kind == CONNECTION for action in record.unrecorded)
    return has_connection or any(entry.last_overlap for entry in record.entries)


def calls_with_last_ids(record: Record, servers: Container[str]) -> list[Entry]:
    """Return the calls to these servers that were made since a rerun last drew new ids."""
    return [entry for entry in record.entries[record.ids.since :] if entry.server in servers]


def can_keep_sessions(record: Record, attached: Container[str]) -> bool:
    """Return whether a rerun may continue in its sessions on these servers, with the same ids."""
    calls = calls_with_last_ids(record, attached)
    is_intact = bool(calls) and not any(call.unused for call in calls)
    return is_intact and not side_effect(record.unrecorded)


def has_replayed_step(journal: Journal) -> bool:
    """Return whether a replay has taken a step's outcome from its journal."""
    left = {entry.number for entry in journal.unclaimed()}
    steps = filter(is_user_step, journal.record().entries)
    return any(step.outcome and step.number not in left for step in steps)


def calls_before_failure(saved: Record, call: Entry) -> tuple[tuple[int, int], ...]:
    """Return the ranges of calls that earlier runs made before they got this call's failure."""
    if call.preceded_by:
        return call.preceded_by
    # A rerun repeats a failed call under a new number, which is above that of its saved fallback.
    kind = call.server, call.method, call.route, call.digest
    last = max(call.number, len(saved.entries))
    for older in reversed(saved.entries[: call.number - 1]):
        if older.preceded_by and older.is_kind(*kind):
            return *older.preceded_by, (call.number, last)
    issued = (event.issued for event in saved.events if event.key == (REPLY, call.number))
    return ((1, next(issued, last)),)


def for_rerun(
    record: Record,
    now: Beginning,
    unsaved_tools: Container[str],
    *,
    keeps_steps: bool,
    kept_sessions: Container[str] = (),
) -> Record:
    """Return a journal with the same calls, but without the events and clock reads of their run.

    It begins so long ago that its calls end now. The calls to `unsaved_tools` are made again, and
    so are those to a session in which calls have overlapped, except for the `kept_sessions`.
    """
    begun = record.beginning
    issued = [event.issued for event in record.events]
    # Round as `note_times` does, or a call could seem to precede the reply that led to it.
    times_ms = [0, *(round((event.at_us - begun.at_us) / 1000) for event in record.events)]
    ended_ms = {
        event.number: (at_ms,)
        for event, at_ms in zip(record.events, times_ms[1:], strict=True)
        if event.kind == REPLY
    }
    overlapped = {e.server for e in record.entries if e.last_overlap and not e.unused}
    entries = []
    for entry in record.entries:
        began_ms = entry.times_ms[:1] or (times_ms[bisect_left(issued, entry.number)],)
        # Release 0.4.0 did not record when a call was given up.
        unknown_ms = tuple(times_ms[-1:]) if entry.abandoned else ()
        span_ms = began_ms + (entry.times_ms[1:] or ended_ms.get(entry.number, unknown_ms))
        is_live = entry.server in unsaved_tools or (is_user_step(entry) and not keeps_steps)
        is_live = (is_live or entry.server in overlapped) and entry.server not in kept_sessions
        entries.append(evolve(as_unused(entry) if is_live else entry, times_ms=span_ms))
    took_us = 1000 * max((at_ms for entry in entries for at_ms in entry.times_ms), default=0)
    return evolve(
        record,
        beginning=Beginning(begun.seed, now.at_us - took_us, now.wall_us - took_us),
        entries=tuple(entries),
        events=(),
        reads={},
        # Only a step that is skipped leaves a gap in the seeded numbers.
        handovers=record.handovers if any(map(is_user_step, entries)) else (),
    )


class SavedCalls:
    """Matches the calls of a run to those in its journal, by content.

    Calls form series: all calls to one tool session, or else those to one route. A series ends at
    its first difference, but the others continue. A tool call may have a new id, for example,
    although the model's prompts stay the same.

    Args:
        on_difference: Called with a description of the first difference.
        is_rescored: Whether the policy refuses new turns. A new call to it is then a judge's, which
            ends no series.
        was_replay: Whether the run began as a replay. A new call may then be work for
            other runs, and ends no series either. No session can go back.

    Attributes:
        has_stood_in: Whether a saved reply has answered another request than its own.
    """

    def __init__(
        self,
        journal: Journal,
        on_difference: Callable[[str], None],
        *,
        is_rescored: bool,
        was_replay: bool = False,
    ) -> None:
        self._journal = journal
        self._was_replay = was_replay
        self._has_skipped_step = was_replay and has_replayed_step(journal)
        self._on_difference: Callable[[str], None] | None = on_difference
        self._sessions = set(journal.revisions)
        self._left = defaultdict[tuple[str, str], list[Entry]](list)  # by series
        for entry in journal.begin_rerun():
            self._left[self._series_of(entry.server, entry.route)].append(entry)
        # In such a series, a new call may only mean that one task is ahead of the others.
        self._concurrent = {
            series
            for series, calls in self._left.items()
            if _overlap(calls)
            or (is_rescored and calls[0].call is not None)
            or (was_replay and not is_user_step(calls[0]))
        }
        self.has_stood_in = False
        self._unanswered: dict[int, Entry] = {}  # abandoned calls, by the number that repeats each
        self._turns_before_new_call: int | None = None

    @property
    def has_model_calls(self) -> bool:
        """Whether the run has yet to repeat a saved call for a turn, and has made no other."""
        left = itertools.chain(*self._left.values())
        is_missing = any(entry.call and not (entry.abandoned or entry.no_turn) for entry in left)
        return is_missing and self._turns_before_new_call is None

    def has_calls_to(self, servers: Container[str]) -> bool:
        """Return whether the run has yet to repeat a saved call to one of these servers."""
        return any(calls for (server, _), calls in self._left.items() if server in servers)

    def _series_of(self, server: str, route: str) -> tuple[str, str]:
        return server, "" if server in self._sessions else route.partition("?")[0]

    def stand_in(self, server: str, route: str, digest: str) -> str:
        """Return the digest with which a call takes the next saved reply, even if it differs."""
        left = self._left.get(self._series_of(server, route), [])
        answered = [entry.digest for entry in left if entry.outcome and not entry.abandoned]
        if not answered or digest in answered:
            return digest
        self.has_stood_in = True
        return answered[0]

    def turn_at_risk(self, server: str, method: str, route: str, digest: str) -> Entry | None:
        """Return the next saved turn if this call differs from those of its series, or else None.

        Other results in any series may lead to other prompts.
        """
        left = [e for e in self._left.get(self._series_of(server, route), []) if not e.abandoned]
        if not left or any(entry.is_kind(server, method, route, digest) for entry in left):
            return None
        turns = (entry for entry in itertools.chain(*self._left.values()) if entry.committed)
        return min(turns, key=lambda turn: turn.number, default=None)

    def take(self, kind: tuple[str, str, str, str], inputs: str, sender: int) -> int | None:
        """Return the number of the saved call that this one repeats, or None if it is new.

        Raises:
            ReplayMismatch: The call differs, and the run cannot continue from here.
        """
        server, method, route, digest = kind
        series = self._series_of(server, route)
        left = self._left.get(series, [])
        is_session = server in self._sessions
        candidates = left[:1] if is_session else left
        equal = [
            entry
            for entry in candidates
            if entry.is_kind(server, method, route, digest) and entry.inputs in ("", inputs)
        ]
        equal.sort(key=lambda entry: entry.sender != sender)
        entry = next((e for e in equal if _is_usable(e, is_session=is_session)), None)
        if not is_session and (in_vain := _first_in_vain(equal, entry, sender)):
            entry = next((e for e in equal if not (e.outcome or e.abandoned)), None)
            left.remove(in_vain)
            self._unanswered[entry.number if entry else self._journal.size + 1] = in_vain
            if entry is None:
                return None
        if entry is not None:
            left.remove(entry)
            self._has_skipped_step |= is_user_step(entry) and entry.outcome is not None
            return entry.number
        if not left or (not is_session and all(entry.abandoned for entry in left)):
            return None
        if self._turns_before_new_call is None and left[0].call is not None:
            self._turns_before_new_call = self._journal.replayed_turns
        if is_session or not (equal or series in self._concurrent):
            call = f"{method} {server}{route.partition('?')[0]}"
            self._drop(f"{call} differs from the saved call {left[0].number}", [series])
        return None

    def unanswered_s(self, entry: Entry) -> float:
        """Return for how long an earlier run has waited in vain for the call that this repeats."""
        saved = self._unanswered.get(entry.number)
        return 0.0 if saved is None else (saved.times_ms[-1] - saved.times_ms[0]) / 1e3

    def replace_unanswered(self, entry: Entry) -> None:
        """Let a call take the place of the one that it repeats, now that it has waited as long."""
        if saved := self._unanswered.pop(entry.number, None):
            self._journal.discard(saved)

    def finish(self, *, has_failed: bool) -> None:
        """Take the calls that the loop has not repeated out of the sample.

        Raises:
            ReplayMismatch: The result cannot be trusted.
        """
        missed = [e for calls in self._left.values() for e in calls if e.committed]
        if missed:
            detail = f"the loop ended without repeating the saved call {missed[0].number}"
            has_moved_on = self._was_replay and self._turns_before_new_call is not None
            # It may have stumbled over what the saved run left behind.
            if has_failed and not has_moved_on:
                raise ReplayMismatch(detail)
            self._drop(detail, [series for series in self._left if series[0] not in self._sessions])
        for entry in itertools.chain(*self._left.values(), self._unanswered.values()):
            if entry.server not in self._sessions:
                self._journal.discard(entry)

    def _drop(self, detail: str, series: list[tuple[str, str]]) -> None:
        """End these series, and those of steps, whose results depend on more than their calls."""
        journal = self._journal
        lost = [entry for name in series for entry in self._left[name]]
        # The difference may come from the lack of something that a skipped step had set up.
        if self._has_skipped_step or any(journal.is_inherited(e.number) for e in lost):
            raise ReplayMismatch(detail)
        if self._was_replay and any(name[0] in self._sessions for name in series):
            raise ReplayMismatch(detail)
        steps = [name for name, calls in self._left.items() if calls and is_user_step(calls[0])]
        for name in {*series, *steps}:
            for entry in self._left.pop(name):
                journal.discard(entry)
        if any(entry.committed for entry in lost):
            turns = self._turns_before_new_call
            journal.note_going_back(journal, journal.replayed_turns if turns is None else turns)
        if self._on_difference is not None:
            self._on_difference(detail)
            self._on_difference = None


def _is_usable(entry: Entry, *, is_session: bool) -> bool:
    """Return False if the loop got no outcome, or it is unclear what the call did to a session."""
    is_certain = not is_session or isinstance(entry.outcome, Reply | None)
    return is_certain and not entry.abandoned


def _first_in_vain(equal: Sequence[Entry], usable: Entry | None, sender: int) -> Entry | None:
    """Return the abandoned call that precedes the usable one, unless an outage was its cause."""

    def rank(entry: Entry) -> tuple[bool, int]:
        return entry.sender != sender, entry.times_ms[0]

    in_vain = [
        entry
        for entry in equal
        if entry.abandoned and not (isinstance(entry.outcome, Failure) and entry.outcome.verdict)
    ]
    first = min([*in_vain, *filter(None, [usable])], key=rank, default=None)
    return None if first is usable else first


def _overlap(calls: Sequence[Entry]) -> bool:
    """Return whether the saved run made one of these calls before the previous one had ended."""
    awaited = (entry for entry in calls if not entry.abandoned)
    return any(
        first.outcome is None or second.times_ms[0] < first.times_ms[-1]
        for first, second in itertools.pairwise(awaited)
    )
