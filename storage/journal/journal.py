"""The journal, which is the ordered record of a rollout's calls and events that a run replays.

A restore runs the agent loop again, and gives each call the outcome of an equal recorded one, in
the recorded order. A call that has no equal is a mismatch.
"""

from __future__ import annotations

import ctypes
import gc
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Literal, NamedTuple, Self
from urllib.parse import unquote

from attrs import evolve, field, frozen
from msgspec import Struct

from quiesce.models.trained_models import OTHER_MODEL
from quiesce.storage.journal.blobs import Blobs, ReadBlob, resolved
from quiesce.storage.journal.credentials import recorded_route
from quiesce.storage.journal.deltas import (
    Patch,
    ReplyPatcher,
    RequestPatch,
    common_prefix_length,
    with_excerpts,
)
from quiesce.storage.journal.readings import readings_before
from quiesce.storage.journal.seeds import new_seed
from quiesce.storage.journal.unrecorded import Unrecorded
from quiesce.storage.journal.url_keys import UrlKeys, converted, spells_out
from quiesce.util.reply import Reply, call_id, call_number

_untrack = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
# What plays the rollout: a loop in an agent server, a program, or a loop in the trainer's process.
Kind = Literal["loop", "program", "local"]
STEP = "step"  # `Entry.server` of a recorded step, which runs inside the agent's process
# The kinds of events: the loop gets a call's outcome or more of a stream, gives a call up, or has
# let time pass before its next call. Any other kind, as of an earlier release, is like the last.
REPLY, PIECE, GIVEN_UP, TIME = "reply", "piece", "given_up", "time"
SHARED = "shared-"  # marks the key of a row that a fork copied from its parent: `child/shared-3`
SUPPLIED = "x-quiesce-given", "yes"  # the header of a reply supplied in place of the model's
MAX_QUOTED_CALLS = 16  # how many recent replies a request is searched for repeats of
_VERSIONS = itertools.count()


def untrack(*records: object) -> None:
    """Stop the garbage collector from tracking these records. Safe to repeat.

    Journals grow with every turn, and Python would visit each of their records in every collection.
    Pass only frozen records of plain values, which cannot be part of a cycle. Reference counting
    still frees them.
    """
    for record in filter(gc.is_tracked, records):  # others, such as None, may have no GC header
        _untrack(record)


class ReplayMismatch(Exception):
    """The replayed loop did something different from the saved run."""


@frozen
class Failure:
    """The class name and message of the exception in which a call or step ended."""

    kind: str
    message: str
    good: bool = False
    verdict: str = ""  # whose fault it is (W83)


@frozen
class Entry:
    """One call in a journal.

    Attributes:
        route: The path and query, with credentials removed from the query.
        call: The id of a model call, or None for a call to another server.
        outcome: The reply or failure, or None while there is none yet.
        attempt_index: The index of the run that received the outcome.
        row: The key of the token-capture row that the reply named.
        revision: The session revision that the reply named.
        abandoned: The loop stopped waiting for the call, and never receives its outcome.
        no_turn: The policy server returned a success status but named no row (W35).
        asked: For a program's model call, what is new in its request.
        request: The request body as a patch, or empty if it was not recorded or is in `asked`. It
            is stored for reading; replay compares `digest` instead.
        times_ms: When the call began and, if it has, when it ended, on the rollout's clock. It is
            empty for an agent server's loops, whose events have the times, unless the reply was
            recorded before its time had come, the loop gave the call up, or it has run again since.
        unused: The rollout ran again without repeating the call, which therefore does not count.
        inputs: A digest of a tool call's headers or a step's variables, which a rerun compares too.
        holds_images: `request` is verbatim, so the call's row need not contain its images.
        last_overlap: If it overlapped other calls to its session, the highest number among them and
            itself, or else 0. Their revisions are in the order in which they ended (W97).
        preceded_by: If it is a failed call to a model, the calls that any run had made by the time
            it got that failure, as ranges from a first to a last number. They are no retries.
            A call leaves them when a run makes it as a reaction to the failure. One that a rerun
            makes again under a new number joins them.
        sender: If its run had several tasks or threads, a number for the one that made it.
    """

    number: int
    server: str
    method: str
    route: str
    digest: str
    call: str | None = None
    outcome: Reply | Failure | None = None
    attempt_index: int = 0
    row: str | None = None
    revision: int | None = None
    abandoned: bool = False
    no_turn: bool = False
    asked: str = ""
    request: RequestPatch = ()
    times_ms: tuple[int, ...] = ()
    unused: bool = False
    inputs: str = ""
    holds_images: bool = False
    last_overlap: int = 0
    preceded_by: tuple[tuple[int, int], ...] = ()
    sender: int = 0

    @property
    def committed(self) -> bool:
        """Whether this is a turn, which is a finished model call that generated something."""
        if self.call is None or self.outcome is None or self.no_turn:
            return False
        return self.outcome.good or self.row is not None  # An error may have tokens too.

    @property
    def shared(self) -> bool:
        """Whether this model call was copied from the rollout that this one was forked from.

        No policy server has a record of such a call under the fork's rollout id.
        """
        return f"/{SHARED}" in (self.row or "")

    @property
    def supplied(self) -> bool:
        """Whether the user wrote this reply for a fork, in place of calling the model.

        Such a reply has no tokens, and does not count as a model turn.
        """
        return self.no_turn and isinstance(self.outcome, Reply) and SUPPLIED in self.outcome.headers

    @property
    def other_model(self) -> str:
        """The untrained model on the policy's server that answered this call, or ""."""
        if self.no_turn and not self.abandoned and isinstance(self.outcome, Reply):
            return unquote(dict(self.outcome.headers).get(OTHER_MODEL, ""))
        return ""

    @property
    def is_other_host(self) -> bool:
        """Whether the call went to a model outside the job, whose `server` is a URL."""
        return "://" in self.server

    def is_preceded_by(self, number: int) -> bool:
        return any(first <= number <= last for first, last in self.preceded_by)

    def is_kind(self, *kind: str) -> bool:
        """Return whether the entry has this server, method, route and digest."""
        return kind == (self.server, self.method, self.route, self.digest)


def describe_difference(saved: Entry, server: str, method: str, route: str, digest: str) -> str:
    return (
        f"{method} {server}{route} with body {digest[:8]} differs from the saved run's "
        f"call {saved.number}: {saved.method} {saved.server}{saved.route} with body "
        f"{saved.digest[:8]}"
    )


def as_unused(entry: Entry) -> Entry:
    """Return a call as one that does not count. It stays because later calls may quote it."""
    return evolve(entry, unused=True, abandoned=True, no_turn=True, row=None, revision=None)


class Event(Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """One thing that happened to the loop.

    Attributes:
        kind: `REPLY`, `PIECE`, `GIVEN_UP` or `TIME`.
        number: The number of its call, if it has one.
        issued: How many calls the loop had made before the event.
        at_us: The run's monotonic time at delivery.
        wall_us: The run's wall-clock time at delivery.
        ahead_us: How far the clocks that the loop reads were ahead of those two, which its timers
            follow, and which leave out holds.
        size: For a piece, how many bytes of its reply the loop has got in all.
    """

    kind: str
    number: int
    issued: int
    at_us: int
    wall_us: int
    ahead_us: int = 0
    size: int = 0

    @property
    def key(self) -> tuple[str, int]:
        """The (kind, number) pair that matches this event to its counterpart in a replay."""
        return self.kind, self.number


@frozen
class Reads:
    """The clock reads of one thread of a run, which is its event loop or one of its jobs.

    Attributes:
        looks: How many times it read the stepped clock of a release up to 0.3.0.
        ticks: The reads at which that clock jumped ahead, each as (read number, at_us, wall_us).
        readings: Its later readings, as `ReadingsWriter` encodes them.
    """

    looks: int = 0
    ticks: tuple[tuple[int, int, int], ...] = ()
    readings: str = ""


NO_READS = Reads()
AllReads = Mapping[str, Reads]  # by thread: "main", or the name of a job


def reads_since(before: AllReads, now: AllReads) -> AllReads | None:
    """Return the recorded clock reads that `now` adds to `before`, by thread job.

    Return None if `now` does not extend `before`.
    """
    changed = {name: reads for name, reads in now.items() if reads != before.get(name)}
    for name, reads in changed.items():
        old = before.get(name, NO_READS)
        has_old_ticks = reads.ticks[: len(old.ticks)] == old.ticks
        if not (has_old_ticks and reads.readings.startswith(old.readings)):
            return None
        changed[name] = Reads(
            reads.looks, reads.ticks[len(old.ticks) :], reads.readings[len(old.readings) :]
        )
    return changed


def reads_then(before: AllReads, more: AllReads) -> AllReads:
    """Return the recorded clock reads of `before` followed by those of `more`, by thread job."""
    joined = dict(before)
    for name, new in more.items():
        old = before.get(name, NO_READS)
        joined[name] = Reads(new.looks, old.ticks + new.ticks, old.readings + new.readings)
    return joined


@frozen
class Beginning:
    """A run's initial clock values, and the hex seed of all its randomness."""

    seed: str
    at_us: int
    wall_us: int

    @classmethod
    def now(cls, at_us: int, wall_us: int) -> Beginning:
        """Return the starting values of a new run: these times and a fresh random seed."""
        return cls(new_seed(), at_us, wall_us)


@frozen
class IncrementalHistory[T]:
    """An immutable copy of a growing history, or of a part that continues one (H4).

    Attributes:
        kept: For a part, how many entries and events of the earlier history precede it.
    """

    beginning: Beginning
    entries: tuple[T, ...] = ()
    events: tuple[Event, ...] = ()
    reads: AllReads = field(factory=dict)
    kept: tuple[int, int] = (0, 0)

    def since(self, before: Self) -> Self | None:
        """Return the part added since `before`, or None if `before` is a different history."""
        fields = self._fields_since(before)
        return None if fields is None else evolve(self, **fields)

    def _fields_since(self, before: Self) -> dict[str, Any] | None:
        reads = reads_since(before.reads, self.reads)
        if reads is None or self.beginning != before.beginning:
            return None
        entries = common_prefix_length(before.entries, self.entries)
        events = common_prefix_length(before.events, self.events)
        return {
            "entries": self.entries[entries:],
            "events": self.events[events:],
            "reads": reads,
            "kept": (entries, events),
        }

    def then(self, part: Self) -> Self:
        """Return this history followed by `part`, reversing `since`."""
        entries, events = part.kept
        return evolve(
            self,
            entries=self.entries[:entries] + part.entries,
            events=self.events[:events] + part.events,
            reads=reads_then(self.reads, part.reads),
        )


class Address(NamedTuple):
    """The address that a service had from run `attempt_index` onwards.

    Attributes:
        path_bytes: The length of the URL's path.
        digest: The digest of the URL, which is not stored because its path may be a secret.
    """

    service: str
    attempt_index: int
    path_bytes: int
    digest: str


class Fork(NamedTuple):
    """The point at which a history branched from that of the rollout `parent`.

    Attributes:
        turns: How many turns precede the branch point.
        event: The event at which randomness switches to `seed`, counted from 1. If it is 0, the new
            seed applies from the start.
    """

    parent: str
    turns: int
    event: int
    seed: str


class Ids(NamedTuple):
    """The seed from which a rerun has drawn new ids, and how many calls its journal had by then."""

    seed: str = ""
    since: int = 0


FIRST_IDS = Ids()


class Resumption(NamedTuple):
    """Records that a run resumed after `turns` turns, with a `kind` such as "restored"."""

    kind: str
    turns: int


class Handover(NamedTuple):
    """Records that a seeded random generator passed to another thread or step.

    Attributes:
        uses: How often each thread had used the generator, including the use that takes it over.
            Threads that have not used it since its previous handover are omitted. A seed rounds
            the count up to a multiple of `USES_PER_SEED`.
        kept: How many characters of its state, as JSON, are those of its previous handover.
        rest: The remainder of its state.
        issued: How many calls the loop had made.
        delivered: How many events the loop had received.
    """

    generator: str
    thread: str
    uses: tuple[tuple[str, int], ...]
    kept: int
    rest: str
    issued: int
    delivered: int


@frozen
class Record(IncrementalHistory[Entry]):
    """An immutable copy of a journal, or of a part of one.

    Attributes:
        task: The task as JSON. It is empty if it was not recorded, and in every part but the first.
        forks: The branch points, oldest first.
        resumptions: The resumptions, oldest first.
        earlier: For a part, the entries before it, whose replies it may quote.
        unrecorded: What the rollout did outside the journal.
        suspects: The evidence that its calls have caused an outage, as its server encodes it.
        max_turns: The limit of its newest run, if that had one.
        trained_models: The models whose calls counted towards that limit, if not all did.
        worked_ms: For how long the rollout was not at rest, which a restore cannot skip.
        ids: Those of its last rerun, if its job has tools whose sessions outlive a crash.
    """

    addresses: tuple[Address, ...] = ()
    task: str = ""
    forks: tuple[Fork, ...] = ()
    resumptions: tuple[Resumption, ...] = ()
    earlier: tuple[Entry, ...] = field(default=(), eq=False, repr=False)
    kind: Kind = "loop"
    handovers: tuple[Handover, ...] = ()
    unrecorded: tuple[Unrecorded, ...] = ()
    suspects: str = ""
    max_turns: int | None = None
    trained_models: tuple[str, ...] = ()
    worked_ms: int = 0
    ids: Ids = FIRST_IDS

    def _fields_since(self, before: Self) -> dict[str, Any] | None:
        fields = super()._fields_since(before)
        known = len(before.handovers)
        if fields is None or self.handovers[:known] != before.handovers:
            return None
        fields["task"] = "" if before.task else self.task
        fields["earlier"] = self.entries[: fields["kept"][0]]
        fields["handovers"] = self.handovers[known:]
        return fields

    def then(self, part: Self) -> Self:
        """Return this journal followed by `part`, reversing `since`."""
        joined, task = super().then(part), self.task or part.task
        return evolve(
            joined,
            addresses=part.addresses,
            task=task,
            forks=part.forks,
            resumptions=part.resumptions,
            handovers=self.handovers + part.handovers,
            unrecorded=part.unrecorded,
            suspects=part.suspects,
            max_turns=part.max_turns,
            trained_models=part.trained_models,
            worked_ms=part.worked_ms,
            ids=part.ids,
        )


def other_models(record: Record) -> tuple[str, ...]:
    """Return the model of each answered call to an untrained model on the policy's server."""
    return tuple(filter(None, (entry.other_model for entry in record.entries)))


def with_references(record: Record, blobs: Blobs) -> Record:
    """Return the journal with references in place of its large states, which go to `blobs`."""
    return _with_step_replies(record, blobs.referring)


def with_blobs(record: Record, read: ReadBlob) -> Record:
    """Return the journal with its states in place of references, so that it is complete alone."""
    return _with_step_replies(record, partial(resolved, read=read))


def _with_step_replies(record: Record, convert: Callable[[Reply], Reply]) -> Record:
    def converted_entry(entry: Entry) -> Entry:
        if entry.server != STEP or not isinstance(entry.outcome, Reply):
            return entry
        reply = convert(entry.outcome)
        return entry if reply is entry.outcome else evolve(entry, outcome=reply)

    return evolve(record, entries=tuple(map(converted_entry, record.entries)))


def new_record(kind: Kind, task: str = "") -> Record:
    """Return an empty journal, begun now, for a rollout whose clock and RNG are not replayed."""
    return Record(Beginning("", 0, time.time_ns() // 1000), task=task, kind=kind)


class Journal:
    """A history's calls in the order they were issued, and the events delivered to its loop.

    Attributes:
        version: A number that is unique across all journals and is replaced on every change. It
            stays the same while the run is idle.
        blobs: Where the large states of new steps go, if not into their entries.
    """

    blobs: Blobs | None = None

    def __init__(self, record: Record) -> None:
        self.version = next(_VERSIONS)
        self.beginning, self.reads = record.beginning, dict(record.reads)
        self._entries, self._events = list(record.entries), list(record.events)
        untrack(*record.entries, *[entry.outcome for entry in record.entries])
        self.addresses, self.task, self.forks = record.addresses, record.task, record.forks
        self.resumptions, self.kind = record.resumptions, record.kind
        self.handovers = list(record.handovers)
        self.unrecorded = list(record.unrecorded)
        self.suspects = record.suspects
        self.max_turns = record.max_turns
        self.trained_models = record.trained_models
        self.worked_ms = record.worked_ms
        self.ids = record.ids
        self.delivered = 0  # events delivered to this run so far
        # The number of entries before the first model call in flight, and the turns among them.
        # They are cached so that each turn does not scan all earlier ones.
        self._scanned, self._before = 0, list[Entry]()
        self.replayed_turns = 0
        self.repeated = 0  # how many saved calls this run has made again
        self.revisions = _last_revisions(self._entries)
        self._order: dict[int, int] | None = None  # in a rerun, each call's position, by number
        self._furthest = 0
        self.unreplayed = len(self._entries)  # entries from the first that is yet to be reissued
        self._early = set[int]()  # those among them that were issued out of order
        last = next((entry.call for entry in reversed(self._entries) if entry.call), "call-0")
        self._calls = call_number(last)
        self._patchers: dict[str, ReplyPatcher] = {}  # by server
        self.keys = UrlKeys(record.beginning.seed)

    # -- calls ---------------------------------------------------------------------------------

    @property
    def issued(self) -> int:
        """The number of calls that this run has made, up to the first that it has yet to repeat."""
        return len(self._entries) - self.unreplayed

    @property
    def size(self) -> int:
        """The number of its calls, saved or new."""
        return len(self._entries)

    @property
    def model_calls(self) -> int:
        return sum(entry.call is not None for entry in self._entries)

    @property
    def reached(self) -> int:
        """How far the run's calls have come. Only in a rerun is that less than `issued`."""
        return self.issued if self._order is None else self._furthest

    def begin_rerun(self) -> list[Entry]:
        """Allow new calls at once, and return the saved ones, which may recur in any order."""
        left = self.unclaimed()
        repeated = [*range(1, self.issued + 1), *sorted(self._early)]
        self._order = {number: position for position, number in enumerate(repeated)}
        self._furthest = max(repeated, default=0)
        self._early.clear()
        self.unreplayed = 0
        return [entry for entry in left if not entry.unused]

    def forget_order(self, timed: Iterable[Entry]) -> None:
        """Drop the events in the middle of a replay. `timed` has the entries with their times."""
        self._entries = list(timed)
        self._events = []
        self.delivered = 0
        for at, handover in enumerate(self.handovers[:]):  # Threads may be appending.
            self.handovers[at] = handover._replace(delivered=0)
        self.version = next(_VERSIONS)

    def unclaimed(self) -> list[Entry]:
        """Return the saved calls that this run has yet to repeat."""
        return [entry for entry in self._entries[self.issued :] if entry.number not in self._early]

    def claim_unused(self) -> None:
        """Pass the next saved calls if they do not count, because no run repeats those."""
        while self.unreplayed and (entry := self.entry(self.issued + 1)).unused:
            self._claim(entry, entry.server, entry.method, entry.route, entry.digest)

    def issue(
        self,
        server: str,
        method: str,
        route: str,
        digest: str,
        *,
        model: bool,
        request: Patch = (),
        number: int | None = None,
        inputs: str = "",
        holds_images: bool = False,
        sender: int = 0,
    ) -> Entry:
        """Return the entry for the loop's next call, which is a saved one while any are left.

        A replay or a rerun passes the `number` that it has chosen for the call.

        Raises:
            ReplayMismatch: The call differs from the saved one with that number.
        """
        number = number or self.issued + 1
        if "=" in route:
            self.keys.note(number, route, self._has_received, model=model)
        route = recorded_route(route)
        if self._order is not None:
            self._order[number] = len(self._order)
            self._furthest = max(self._furthest, number)
        if number <= len(self._entries):
            return self._claim(self.entry(number), server, method, route, digest)
        if self.unreplayed:
            self.unreplayed += 1
            self._early.add(number)
        self._calls += model
        call = call_id(self._calls) if model else None
        patch = with_excerpts(request, _replies_of(self._since_last_turn()))
        entry = Entry(
            number,
            server,
            method,
            route,
            digest,
            call,
            request=patch,
            inputs=inputs,
            holds_images=holds_images,
            sender=sender,
        )
        self._entries.append(entry)
        self.version = next(_VERSIONS)
        return entry

    def masked_result(self, result: Any, task: Mapping[str, Any]) -> Any:
        """Mask the keys in a result, except values that came from the task or from a server."""

        def is_data(value: str) -> bool:
            calls = (entry for entry in self._entries[: self.issued] if entry.server != STEP)
            bodies = [reply.body for _, reply in _replies_of(calls)]
            # The agent may have added a key to its task since that was recorded.
            given = self.task or repr(task)
            return any(spells_out(body, value) for body in (given.encode(), *bodies))

        return self.keys.mask_result(result, is_data)

    def _has_received(self, text: str) -> bool:
        """Return whether the task or a server's reply to an earlier call contains this text."""
        calls = (entry for entry in reversed(self._entries[: self.issued]) if entry.server != STEP)
        data = text.encode()
        return text in self.task or any(data in reply.body for _, reply in _replies_of(calls))

    def revealed(self, entry: Entry, outcome: Reply | Failure) -> Reply | Failure:
        """Return a call's recorded outcome as it was received, with its blobs and keys of URLs.

        Raises:
            ReplayMismatch: The outcome is a step's, and has a key that is no longer available.
        """
        if entry.server == STEP and isinstance(outcome, Reply):
            outcome = self.resolved(outcome)
        try:
            return self._convert_keys(entry, outcome, self.keys.reveal)
        except KeyError:
            raise ReplayMismatch(
                f"the saved outcome of step {entry.route!r} has a URL with a key from an "
                "environment variable, which has changed or is unset. Keys are not saved, so "
                "leave the URL out of what the step returns or raises"
            ) from None

    def resolved(self, reply: Reply) -> Reply:
        """Return a step's recorded reply with the blobs that it refers to, unless they are lost."""
        return reply if self.blobs is None else resolved(reply, self.blobs.read)

    def _convert_keys(
        self, entry: Entry, outcome: Reply | Failure, convert: Callable[[str], str]
    ) -> Reply | Failure:
        """Apply `convert` to the texts of an outcome that may quote a URL's key."""
        if not (self.keys.were_sent or entry.server == STEP):
            return outcome
        if isinstance(outcome, Failure):
            return evolve(outcome, message=convert(outcome.message))
        if entry.call is not None and outcome.good:
            return outcome  # a model's reply must agree with its captured tokens
        return converted(outcome, convert)

    def _since_last_turn(self) -> Iterator[Entry]:
        """Yield the latest entries, newest first, up to and including the last turn."""
        for entry in reversed(self._entries[-MAX_QUOTED_CALLS:]):
            yield entry
            if entry.committed:
                return

    def _claim(self, entry: Entry, *kind: str) -> Entry:
        """Consume a saved entry, or raise `ReplayMismatch` if the new call differs from it.

        `kind` is the new call's server, method, route and body digest.
        """
        if not entry.is_kind(*kind):
            raise ReplayMismatch(describe_difference(entry, *kind))
        self.repeated += 1
        self._early.add(entry.number)
        while self.issued + 1 in self._early:
            self._early.remove(self.issued + 1)
            self.unreplayed -= 1
        self.replayed_turns += entry.committed
        return entry

    def entry(self, number: int) -> Entry:
        """Return the entry of the call with this number, counted from 1."""
        return self._entries[number - 1]

    def settle(
        self,
        entry: Entry,
        outcome: Reply | Failure,
        attempt_index: int,
        *,
        row: str | None = None,
        revision: int | None = None,
    ) -> None:
        """Record a call's reply or failure. If it already has one, update only `revision`.

        Args:
            attempt_index: The number of the run that received the outcome.
            row: The key under which a model call's tokens are stored.
            revision: The version of the tool's session after the call.
        """
        current = self.entry(entry.number)
        if current.outcome is None:
            hide = partial(
                self.keys.hide,
                number=current.number,
                is_success=isinstance(outcome, Reply) and outcome.status < 300,
                is_step=current.server == STEP,
            )
            outcome = self._convert_keys(current, outcome, hide)
            if isinstance(outcome, Reply):
                if self.blobs is not None and current.server == STEP:
                    outcome = self.blobs.referring(outcome)
                outcome = self._reply_patcher(current.server).patch(current.number, outcome)
            no_turn = current.no_turn or (current.call is not None and outcome.good and row is None)
            current = evolve(
                current, outcome=outcome, attempt_index=attempt_index, row=row, revision=revision,
                no_turn=no_turn,
            )  # fmt: skip
        else:
            current = evolve(current, revision=revision)
        self._put(current)

    def _reply_patcher(self, server: str) -> ReplyPatcher:
        """Return the encoder that stores this server's replies as deltas, creating it once."""
        if server not in self._patchers:
            earlier = _replies_of(entry for entry in self._entries if entry.server == server)
            self._patchers[server] = ReplyPatcher(list(earlier))
        return self._patchers[server]

    def abandon(self, entry: Entry) -> None:
        """Record that the loop stopped waiting for this call."""
        self._put(evolve(self.entry(entry.number), abandoned=True))

    def amend(self, entry: Entry, outcome: Failure | None) -> None:
        """Record or withdraw the verdict on a call that the loop has abandoned."""
        self._put(evolve(self.entry(entry.number), outcome=outcome))

    def discard_turn(self, entry: Entry) -> None:
        """Keep a recorded model reply out of the sample, because the loop never receives it."""
        self._put(evolve(self.entry(entry.number), no_turn=True, row=None))
        self._before = [turn for turn in self._before if turn.number != entry.number]

    def discard(self, entry: Entry) -> None:
        """Mark a saved call as unused. Its session then has to go back to the call before it."""
        self.discard_turn(entry)
        self._put(as_unused(self.entry(entry.number)))
        if entry.revision is not None:
            self.revisions = _last_revisions(self._entries)

    def note_times(self, entry: Entry, *times_s: float) -> None:
        """Record when a call began and ended, given on the run's monotonic clock."""
        times_ms = tuple(round(at_s * 1e3 - self.beginning.at_us / 1e3) for at_s in times_s)
        self._put(evolve(self.entry(entry.number), times_ms=times_ms))

    def note_failure_received(self, entry: Entry, earlier: Iterable[tuple[int, int]]) -> None:
        """Record which calls precede this failure: the ranges `earlier`, and this run's calls."""
        made = self._order or (*range(1, self.issued + 1), *self._early)
        self._put_order(entry.number, [*earlier, *((number, number) for number in made)])

    def note_order(self, failed: Entry, entry: Entry, *, is_reaction: bool) -> None:
        """Record whether this call follows from that failure, wherever this run has it."""
        number = entry.number
        ranges = [
            part
            for first, last in self.entry(failed.number).preceded_by
            for part in ((first, min(last, number - 1)), (max(first, number + 1), last))
            if part[0] <= part[1]
        ]
        self._put_order(failed.number, ranges if is_reaction else [*ranges, (number, number)])

    def _put_order(self, failed: int, preceded_by: Iterable[tuple[int, int]]) -> None:
        ranges: list[tuple[int, int]] = []
        for first, last in sorted(preceded_by):
            if ranges and first <= ranges[-1][1] + 1:
                ranges[-1] = ranges[-1][0], max(ranges[-1][1], last)
            else:
                ranges.append((first, last))
        if (current := self.entry(failed)).preceded_by != tuple(ranges):
            self._put(evolve(current, preceded_by=tuple(ranges)))

    def note_overlap(self, numbers: Collection[int]) -> None:
        """Record that these calls to one session are open together."""
        for entry in map(self.entry, numbers):
            self._put(evolve(entry, last_overlap=max(entry.last_overlap, *numbers)))

    def note_address(self, address: Address) -> None:
        """Record a service's address, so that a replay recognises the calls to it."""
        self.addresses += (address,)
        self.version = next(_VERSIONS)

    def note_unrecorded(self, action: Unrecorded) -> bool:
        """Record an action if it is the first of its kind, and return whether it is."""
        if any(earlier.kind == action.kind for earlier in self.unrecorded):
            return False
        self.unrecorded.append(action)
        self.version = next(_VERSIONS)
        return True

    def note_suspects(self, suspects: str) -> None:
        self.suspects = suspects
        self.version = next(_VERSIONS)

    def note_resumption(self, kind: str, turns: int | None = None) -> None:
        """Record how the rollout resumes, such as "restored". By default it has all its turns."""
        self.resumptions += (Resumption(kind, len(self.committed()) if turns is None else turns),)
        self.version = next(_VERSIONS)

    def note_going_back(self, original: Journal, turns: int | None = None) -> None:
        """Record that the rollout went back to an earlier turn of the journal `original`.

        That journal's list of restores, recoveries and forks is copied.
        """
        turns = len(self.committed()) if turns is None else turns
        self.resumptions = tuple(
            resumption._replace(turns=min(resumption.turns, turns))
            for resumption in original.resumptions
        )
        self.note_resumption("went_back", turns)

    def _put(self, entry: Entry) -> None:
        """Replace the entry with the same number, and note its tool session's version, if any."""
        untrack(entry, entry.outcome)
        before = self.entry(entry.number)
        self._entries[entry.number - 1] = entry
        self.version = next(_VERSIONS)
        # The loop may abandon a call after a later one has advanced the session.
        if entry.revision is not None and entry.revision != before.revision:
            _note_revision(self.revisions, entry)

    # -- events --------------------------------------------------------------------------------

    def next_event(self) -> Event | None:
        """Return the next saved event to replay, or None if all have been replayed."""
        return self._events[self.delivered] if self.delivered < len(self._events) else None

    @property
    def seed(self) -> str:
        """The random seed now in effect: that of the last fork point passed, or the first."""
        for fork in self.forks[::-1]:
            if fork.event <= self.delivered:
                return fork.seed
        return self.beginning.seed

    def pass_events(self, count: int) -> None:
        """Note that a replay has got past this many saved events."""
        self.delivered = max(self.delivered, count)

    @property
    def ends_with_piece(self) -> bool:
        return bool(self._events) and self._events[-1].kind == PIECE

    def record_event(self, event: Event) -> None:
        """Record a new event. Of consecutive pieces, only the first and the last are kept."""
        before = self._events[-2:] if event.kind == PIECE else ()
        if [(it.key, it.issued) for it in before] == [(event.key, event.issued)] * 2:
            self._events[-1] = event
        else:
            self._events.append(event)
            self.delivered += 1
        self.version = next(_VERSIONS)

    # -- views ---------------------------------------------------------------------------------

    def record(self) -> Record:
        """Return a copy of the journal, which can share the entries as they are immutable (H4)."""
        entries, events = tuple(self._entries), tuple(self._events)
        return Record(
            self.beginning,
            entries,
            events,
            dict(self.reads),
            addresses=self.addresses,
            task=self.task,
            forks=self.forks,
            resumptions=self.resumptions,
            kind=self.kind,
            handovers=tuple(self.handovers),
            unrecorded=tuple(self.unrecorded),
            suspects=self.suspects,
            max_turns=self.max_turns,
            trained_models=self.trained_models,
            worked_ms=self.worked_ms,
            ids=self.ids,
        )

    def committed(self) -> list[Entry]:
        """Return the turns, which are the model calls that generated something, in issue order."""
        before, later = self._finished()
        return before + later

    def is_inherited(self, number: int) -> bool:
        """Return whether this rollout is a fork and call `number` precedes its first new turn."""
        turns = sum(entry.committed or entry.supplied for entry in self._entries[:number])
        return bool(self.forks) and turns <= self.forks[-1].turns

    def rows(self) -> tuple[str, ...]:
        """Return the data plane key under which each turn's tokens are stored."""
        turns = self.committed()
        if order := self._order:
            turns.sort(key=lambda entry: order.get(entry.number, len(order)))
        return tuple([entry.row for entry in turns if entry.row is not None])

    def last_call(self) -> Entry | None:
        """Return the last finished model call, if any, unless a fork's parent made it."""
        before, later = self._finished()
        return _last_own_turn(later or before)

    def after(self) -> str | None:
        """Return the id of the last finished model call before the first one still in flight.

        The id tells the policy server (the model's proxy) which cached replies it may forget. If
        that server does not know the id, it responds with the error `lineage_lost`. Return None if
        there is no such call, or if it was copied from a fork's parent.
        """
        last = _last_own_turn(self._finished()[0])
        return None if last is None else last.call

    def row_key(self, call: str) -> str:
        """Return the key under which a finished model call's tokens are stored, or "" if none.

        `call` is an id such as `call-3`. It must come from `Journal.after()`, because only calls
        before the first one in flight are searched.
        """
        return next(entry.row for entry in reversed(self._before) if entry.call == call) or ""

    def _finished(self) -> tuple[list[Entry], list[Entry]]:
        """Return the finished model calls as two lists, split at the first one in flight."""
        for entry in self._entries[self._scanned :]:
            if entry.call is not None and entry.outcome is None and not entry.abandoned:
                break
            self._scanned += 1
            if entry.committed:
                self._before.append(entry)
        return self._before, [e for e in self._entries[self._scanned :] if e.committed]


def _last_revisions(entries: Iterable[Entry]) -> dict[str, int]:
    revisions: dict[str, int] = {}
    for entry in entries:
        _note_revision(revisions, entry)
    return revisions


def _note_revision(revisions: dict[str, int], entry: Entry) -> None:
    if entry.revision is not None:
        at_least = revisions.get(entry.server, 0) if entry.last_overlap else 0
        revisions[entry.server] = max(entry.revision, at_least)


def sessions_in_overlap(record: Record) -> set[str]:
    """Return the tools amid whose overlapping calls the journal ends. No saved state matches it."""
    return {
        entry.server
        for entry in record.entries
        if entry.last_overlap and not entry.unused
        if entry.revision is None or entry.last_overlap > len(record.entries)
    }


def _replies_of(entries: Iterable[Entry]) -> Iterator[tuple[int, Reply]]:
    """Yield (call number, reply) for each entry that received a reply."""
    return ((entry.number, entry.outcome) for entry in entries if isinstance(entry.outcome, Reply))


def _last_own_turn(turns: list[Entry]) -> Entry | None:
    """Return the last of these model calls, or None if there is none or a fork's parent made it.

    No policy server has a record of a parent's call under the fork's rollout id.
    """
    return turns[-1] if turns and not turns[-1].shared else None


# -- going back to an earlier point --------------------------------------------------------------


def truncated(record: Record, issued: int, delivered: int) -> Record:
    """Return the journal truncated to its first `issued` calls and first `delivered` events.

    Calls lose their `abandoned` flag, which says that the agent loop stopped waiting for them. A
    replay sets the flag again where it still applies.
    """

    def kept(entry: Entry) -> Entry:
        if not (entry.abandoned or entry.preceded_by):
            return entry
        # New calls get the numbers of those that are cut off.
        ranges = (
            (first, min(last, issued)) for first, last in entry.preceded_by if first <= issued
        )
        return evolve(entry, abandoned=entry.unused, preceded_by=tuple(ranges))

    reads = record.reads
    if delivered < len(record.events):
        cut = record.events[delivered]
        reads = {
            name: Reads(
                seen.looks,
                tuple(tick for tick in seen.ticks if tick[1] <= cut.at_us),
                readings_before(seen.readings, cut.at_us + cut.ahead_us),
            )
            for name, seen in reads.items()
        }
    entries = map(kept, record.entries[:issued])
    turns = sum(entry.committed or entry.supplied for entry in record.entries[:issued])
    forks = tuple(fork._replace(turns=min(fork.turns, turns)) for fork in record.forks)
    committed = sum(entry.committed for entry in record.entries[:issued])
    resumptions = tuple(
        resumption for resumption in record.resumptions if resumption.turns <= committed
    )
    handovers = tuple(
        handover
        for handover in record.handovers
        if handover.issued <= issued and handover.delivered <= delivered
    )
    return evolve(
        record, entries=tuple(entries), events=record.events[:delivered], reads=reads, forks=forks,
        resumptions=resumptions, handovers=handovers,
    )  # fmt: skip


def until_issued(record: Record, number: int) -> Record:
    """Return the journal as it was before the first event that followed call `number`."""
    for delivered, event in enumerate(record.events):
        if event.issued >= number:
            return truncated(record, event.issued, delivered)
    return record


def rewound(record: Record, number: int) -> Record:
    """Return the journal as it was just before the loop received the reply to call `number`.

    The outcomes of that call and of later calls to the same server are removed. A replay of the
    result therefore ends with the agent loop waiting for that reply.
    """
    keys = [event.key for event in record.events]
    if (REPLY, number) in keys:
        delivered = keys.index((REPLY, number))
        record = truncated(record, record.events[delivered].issued, delivered)
    else:
        record = truncated(record, len(record.entries), len(keys))
    server = record.entries[number - 1].server

    def then(entry: Entry) -> Entry:
        """Return the entry, without its outcome if the loop must wait for it again."""
        if entry.server != server or entry.number < number:
            return entry
        return evolve(entry, outcome=None, revision=None, preceded_by=())

    return evolve(record, entries=tuple(map(then, record.entries)))
