"""What one rollout asked of the world and was told, in order: the record that a run replays.

A loop is a function of its task and of what it hears. Running it again, and letting it hear the
same things in the same order, brings it to where it stood; a call that was not the next one the
last time is a mismatch (specs/adr/0015).
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable, Iterator, Mapping
from typing import Generic, NamedTuple, Self, TypeVar

from attrs import evolve, field, frozen

from quiesce.participants.gym.protocol.credentials import without_credentials
from quiesce.participants.gym.protocol.growing import kept_of
from quiesce.participants.gym.protocol.reply import Reply, call_id, call_number
from quiesce.participants.replay.excerpts import ReplyPatcher, RequestPatch, with_excerpts
from quiesce.participants.replay.texts import Patch
from quiesce.participants.replay.untracked import untrack

STEP = "step"  # the server of entries that are steps: work inside the agent's process
REPLY, TIMER, JOB_EVENT, WAKE_UP = "reply", "timer", "job", "wake_up"  # kinds of events
SEED_BYTES = 32
SHARED = "shared-"  # in the key of a row that a fork copied from its parent: `child/shared-3`
GIVEN = "x-quiesce-given", "yes"  # the header of a reply that was given in place of the model's
MAX_QUOTED_CALLS = 16  # the latest calls, whose replies a request is compared with
_VERSIONS = itertools.count()
T = TypeVar("T")


class ReplayMismatch(Exception):
    """The loop did something else than the last time."""


@frozen
class Failure:
    """A call that ended in an exception of httpx: its class and message."""

    kind: str
    message: str
    good: bool = False


@frozen
class Entry:
    """One call. route: without the credentials in its query. outcome: None while it is only issued.
    call: its id among model calls, None for other servers. attempt_index: the run that got the
    outcome. row, revision: what the reply named. abandoned: the loop stopped waiting for it, and is
    never told. no_turn: the policy server answered with a good status, and named no row (W35).
    asked: of a program's model call, what is new in its request. request: of a loop's call, its
    body for people; empty if it was not recorded."""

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

    @property
    def committed(self) -> bool:
        """A finished model call that generated something: a turn."""
        answered = self.call is not None and self.outcome is not None and self.outcome.good
        return answered and not self.no_turn

    @property
    def shared(self) -> bool:
        """A turn of a fork's parent: no policy server knows it under the fork's name."""
        return f"/{SHARED}" in (self.row or "")

    @property
    def given(self) -> bool:
        """The action that a fork was given. It has no tokens, so it is not `committed`."""
        return self.no_turn and isinstance(self.outcome, Reply) and GIVEN in self.outcome.headers

    def is_kind(self, *kind: str) -> bool:
        return kind == (self.server, self.method, self.route, self.digest)


@frozen
class Event:
    """One thing that the loop heard: the reply to call `number`, the ring of its timer `number`,
    something from its thread job `number`, or the wake-up of its task `number` by somebody else.
    issued: how many calls it had made before. at_us, wall_us: of the run's clock and of the
    calendar's, when it heard it."""

    kind: str
    number: int
    issued: int
    at_us: int
    wall_us: int

    @property
    def key(self) -> tuple[str, int]:
        return self.kind, self.number


@frozen
class Reads:
    """How often one line of execution of a run looked at its clock, and at which of those looks
    the clock had moved on by itself: (look, at_us, wall_us)."""

    looks: int = 0
    ticks: tuple[tuple[int, int, int], ...] = ()


AllReads = Mapping[str, Reads]  # by line of execution


def reads_since(before: AllReads, now: AllReads) -> AllReads | None:
    """Of what is new or goes on. None: it does not go on from `before`."""
    changed = {name: reads for name, reads in now.items() if reads != before.get(name)}
    for name, reads in changed.items():
        ticks = before.get(name, Reads()).ticks
        if reads.ticks[: len(ticks)] != ticks:
            return None
        changed[name] = Reads(reads.looks, reads.ticks[len(ticks) :])
    return changed


def reads_then(before: AllReads, more: AllReads) -> AllReads:
    """The reverse of `reads_since`."""
    ticks = {name: before.get(name, Reads()).ticks + reads.ticks for name, reads in more.items()}
    return {**before, **{name: Reads(more[name].looks, ticks[name]) for name in more}}


@frozen
class Beginning:
    """What a run is given at its start. seed: hex, of all its randomness."""

    seed: str
    at_us: int
    wall_us: int

    @classmethod
    def now(cls, at_us: int, wall_us: int) -> Beginning:
        return cls(os.urandom(SEED_BYTES).hex(), at_us, wall_us)


@frozen
class History(Generic[T]):
    """One copy of what only grows; nothing in it changes (H4). kept: of a part of one, how many
    entries and events before it count."""

    beginning: Beginning
    entries: tuple[T, ...] = ()
    events: tuple[Event, ...] = ()
    reads: AllReads = field(factory=dict)
    kept: tuple[int, int] = (0, 0)

    def since(self, before: Self) -> Self | None:
        """The part that makes this of `before`; None where that was another history."""
        reads = reads_since(before.reads, self.reads)
        if reads is None or self.beginning != before.beginning:
            return None
        entries = kept_of(before.entries, self.entries)
        events = kept_of(before.events, self.events)
        return evolve(
            self,
            entries=self.entries[entries:],
            events=self.events[events:],
            reads=reads,
            kept=(entries, events),
        )

    def then(self, part: Self) -> Self:
        """The reverse: this and the part that follows it."""
        entries, events = part.kept
        return evolve(
            self,
            entries=self.entries[:entries] + part.entries,
            events=self.events[:events] + part.events,
            reads=reads_then(self.reads, part.reads),
        )


class Address(NamedTuple):
    """Where a service was, from run `attempt_index` on. digest: of its URL, whose path may be a
    secret; path_bytes: the length of that path."""

    service: str
    attempt_index: int
    path_bytes: int
    digest: str


class Fork(NamedTuple):
    """Where a history left that of the rollout `parent`: after so many turns. When it hears event
    number `event` (from 1; 0: when it begins), its randomness goes on from `seed`."""

    parent: str
    turns: int
    event: int
    seed: str


class Resumption(NamedTuple):
    """A run continued the history in this way, such as "restored", after so many turns."""

    kind: str
    turns: int


@frozen
class Record(History[Entry]):
    """Of a journal. task: as JSON; empty if it was not recorded, and in every part but the first.
    forks, resumptions: the oldest first. earlier: of a part, the entries before it, whose replies
    it may quote."""

    addresses: tuple[Address, ...] = ()
    task: str = ""
    forks: tuple[Fork, ...] = ()
    resumptions: tuple[Resumption, ...] = ()
    earlier: tuple[Entry, ...] = field(default=(), eq=False, repr=False)

    def since(self, before: Self) -> Self | None:
        part = super().since(before)
        if part is None:
            return None
        task = "" if before.task else self.task
        return evolve(part, task=task, earlier=self.entries[: part.kept[0]])

    def then(self, part: Self) -> Self:
        whole, task = super().then(part), self.task or part.task
        return evolve(
            whole,
            addresses=part.addresses,
            task=task,
            forks=part.forks,
            resumptions=part.resumptions,
        )


class Journal:
    """The calls of one history in the order of their issue, and what the loop heard.

    version: another one, of all journals, after each change. A run at rest changes nothing.
    """

    def __init__(self, record: Record) -> None:
        self.version = next(_VERSIONS)
        self.beginning, self.reads = record.beginning, dict(record.reads)
        self._entries, self._events = list(record.entries), list(record.events)
        untrack(*record.entries, *[entry.outcome for entry in record.entries], *record.events)
        self.addresses, self.task, self.forks = record.addresses, record.task, record.forks
        self.resumptions = record.resumptions
        self.heard = 0  # events that this run has heard again
        # Entries before the first model call under way, and which of them are finished model calls:
        # a turn must not look at all those before it.
        self._looked_at, self._before = 0, list[Entry]()
        self.replayed_turns = 0
        self.revisions: dict[str, int] = {
            entry.server: entry.revision for entry in self._entries if entry.revision is not None
        }
        self.left = len(self._entries)  # entries that the loop has not asked for again
        last = next((entry.call for entry in reversed(self._entries) if entry.call), "call-0")
        self._calls = call_number(last)
        self._patchers: dict[str, ReplyPatcher] = {}  # by server

    # -- calls ---------------------------------------------------------------------------------

    @property
    def issued(self) -> int:
        """Calls that this run has made."""
        return len(self._entries) - self.left

    def issue(
        self, server: str, method: str, route: str, digest: str, *, model: bool, request: Patch = ()
    ) -> Entry:
        """The loop makes a call. While entries are left, it was made before.

        Raises ReplayMismatch: then it has to be the next one of them.
        """
        route = without_credentials(route)
        event = self.next_event()
        if event is not None and self.issued >= event.issued:
            raise ReplayMismatch(
                f"{method} {server}{route} is call {self.issued + 1} before it heard of "
                f"{event.kind} {event.number}; the saved run had made {event.issued}"
            )
        if self.left:
            return self._claim(server, method, route, digest)
        self._calls += model
        number = len(self._entries) + 1
        call = call_id(self._calls) if model else None
        patch = with_excerpts(request, _replies_of(self._since_last_turn()))
        entry = Entry(number, server, method, route, digest, call, request=patch)
        self._entries.append(entry)
        self.version = next(_VERSIONS)
        return entry

    def _since_last_turn(self) -> Iterator[Entry]:
        """Yield the latest entries, newest first, up to and including the last turn."""
        for entry in reversed(self._entries[-MAX_QUOTED_CALLS:]):
            yield entry
            if entry.committed:
                return

    def _claim(self, *kind: str) -> Entry:
        entry = self._entries[self.issued]
        if not entry.is_kind(*kind):
            server, method, route, digest = kind
            raise ReplayMismatch(
                f"{method} {server}{route} with body {digest[:8]} is not what the saved run did "
                f"here, call {entry.number}: {entry.method} {entry.server}{entry.route} with body "
                f"{entry.digest[:8]}"
            )
        self.left -= 1
        self.replayed_turns += entry.committed
        return entry

    def entry(self, number: int) -> Entry:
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
        """Record the outcome of a call that was issued. What the loop was told already stays."""
        known = self.entry(entry.number)
        if known.outcome is None:
            if isinstance(outcome, Reply):
                outcome = self._patcher_of(known.server).patch(known.number, outcome)
            no_turn = known.no_turn or (known.call is not None and outcome.good and row is None)
            known = evolve(
                known, outcome=outcome, attempt_index=attempt_index, row=row, revision=revision,
                no_turn=no_turn,
            )  # fmt: skip
        else:
            known = evolve(known, revision=revision)
        self._put(known)

    def _patcher_of(self, server: str) -> ReplyPatcher:
        if server not in self._patchers:
            earlier = _replies_of(entry for entry in self._entries if entry.server == server)
            self._patchers[server] = ReplyPatcher(list(earlier))
        return self._patchers[server]

    def abandon(self, entry: Entry) -> None:
        """The loop stopped waiting for this call."""
        self._put(evolve(self.entry(entry.number), abandoned=True))

    def note_address(self, address: Address) -> None:
        self.addresses += (address,)
        self.version = next(_VERSIONS)

    def note_resumption(self, kind: str) -> None:
        """Record that a run continues this history from its present turn."""
        self.resumptions += (Resumption(kind, len(self.committed())),)
        self.version = next(_VERSIONS)

    def note_going_back(self, whole: Journal) -> None:
        """Record that this history is the start of `whole`, and keep what happened to that one."""
        turns = len(self.committed())
        self.resumptions = tuple(
            one._replace(turns=min(one.turns, turns)) for one in whole.resumptions
        )
        self.note_resumption("went_back")

    def _put(self, entry: Entry) -> None:
        untrack(entry, entry.outcome)
        self._entries[entry.number - 1] = entry
        self.version = next(_VERSIONS)
        if entry.revision is not None:
            self.revisions[entry.server] = entry.revision

    # -- what was heard ------------------------------------------------------------------------

    def next_event(self) -> Event | None:
        """What the loop heard next the last time; None when all of it was heard again."""
        return self._events[self.heard] if self.heard < len(self._events) else None

    @property
    def seed(self) -> str:
        """Of the run's randomness, after what it has heard so far (B5)."""
        passed = [fork.seed for fork in self.forks if fork.event <= self.heard]
        return passed[-1] if passed else self.beginning.seed

    def hear_again(self) -> None:
        self.heard += 1
        self.version = next(_VERSIONS)  # it looks at its clock again

    def hear(self, event: Event) -> None:
        """Something new."""
        untrack(event)
        self._events.append(event)
        self.heard += 1
        self.version = next(_VERSIONS)

    # -- views ---------------------------------------------------------------------------------

    def record(self) -> Record:
        """A copy; entries never change (H4)."""
        entries, events = tuple(self._entries), tuple(self._events)
        return Record(
            self.beginning, entries, events, dict(self.reads),
            addresses=self.addresses, task=self.task, forks=self.forks,
            resumptions=self.resumptions,
        )  # fmt: skip

    def committed(self) -> list[Entry]:
        """Finished model calls, in their order, which is that of the entries."""
        before, later = self._finished()
        return before + later

    def is_inherited(self, number: int) -> bool:
        """Did a fork's parent make this call, before the fork's first own turn?"""
        turns = sum(entry.committed or entry.given for entry in self._entries[:number])
        return bool(self.forks) and turns <= self.forks[-1].turns

    def rows(self) -> tuple[str, ...]:
        return tuple([entry.row for entry in self.committed() if entry.row is not None])

    def last_call(self) -> Entry | None:
        """The last finished model call, if a policy server knows it."""
        before, later = self._finished()
        return _last_known(later or before)

    def after(self) -> str | None:
        """The last finished model call before which no call is under way: the policy server may
        forget replies up to it, and must know it (lineage_lost)."""
        last = _last_known(self._finished()[0])
        return None if last is None else last.call

    def row_of(self, call: str) -> str:
        """Of a finished model call that `after` has named."""
        return next(entry.row for entry in reversed(self._before) if entry.call == call) or ""

    def _finished(self) -> tuple[list[Entry], list[Entry]]:
        """Finished model calls: those before the first that is under way, and those after it."""
        for entry in self._entries[self._looked_at :]:
            if entry.call is not None and entry.outcome is None and not entry.abandoned:
                break
            self._looked_at += 1
            if entry.committed:
                self._before.append(entry)
        return self._before, [e for e in self._entries[self._looked_at :] if e.committed]


def _replies_of(entries: Iterable[Entry]) -> Iterator[tuple[int, Reply]]:
    return ((entry.number, entry.outcome) for entry in entries if isinstance(entry.outcome, Reply))


def _last_known(turns: list[Entry]) -> Entry | None:
    return turns[-1] if turns and not turns[-1].shared else None
