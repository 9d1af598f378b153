"""The ledger, which has one entry per rollout and is the source of truth in a restore.

Entries are immutable. Each method that changes the ledger requires a `MutationPermit`, which proves
that it runs inside a barrier mutation. A trained or dropped rollout is removed once nothing is left
to acknowledge or clear for it, and remains counted in the totals.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, filterfalse
from operator import ne
from typing import Any, Literal, cast

from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import InvariantError
from quiesce.fsm.running.machine import IllegalEvent, Machine
from quiesce.fsm.tables import ledger as table
from quiesce.participants.controller.bookkeeping import LazyRecords
from quiesce.participants.data_plane.participant import TRAINING_ROW
from quiesce.participants.gym.protocol.wire import NEEDS_REPAIR, ResultRef
from quiesce.storage.upgrade import upgraded
from quiesce.util import strict
from quiesce.util.json_values import to_builtins

RolloutState = Literal["reserved", "dispatched", "sealed", "claimed", "trained", "dropped"]
UNFINISHED: tuple[RolloutState, ...] = ("reserved", "dispatched")
NEEDS_ROW: tuple[RolloutState, ...] = ("sealed", "claimed")
CLOSED: tuple[RolloutState, ...] = ("trained", "dropped")
Expect = Literal["fresh", "continuation", "finished", "recovery"]
# The `reason` of a rollout that was masked after an outage, and the column that marks its row.
MASKED = "masked"
# The reason of a rollout that had not started at the cut. Saved ledgers hold this text.
BEGAN_AFTER = "began after the snapshot"
# The reasons for sampling a rollout again after the agent's own failure.
LOOP_FAILED = "loop_failed"
BAD_RESULT = "bad_result"
NO_PROMPT = -1  # the `prompt` of a rollout that belongs to an evaluation or to `Job.fork`

GROUP_STATES = ("trained", "claimed", "buffered", "in_flight", "reserved", "dropped")
# A group's state has the name of its rollouts' state, except for these.
_GROUP_STATE_NAMES = {"dispatched": "in_flight", "sealed": "buffered"}


@frozen(kw_only=True)
class LedgerEntry:
    """The controller's record of one rollout: its state, current run and stored rows.

    Attributes:
        generation: Its index in the group.
        state: "reserved" until the current run is sent, and "sealed" once its row is stored.
        attempt_index: The number of its current run.
        lineage: The number of the run in which its current history began.
        expect: The state that its `/run` request expects to find on the server (R7).
        expect_call: The model call after which that request expects to continue.
        start_overs: How many times its history was discarded, as counted towards the limit.
        row_key: The key of its training row, while that row is in the data plane.
        ack_owed: Whether its result still has to be acknowledged to Gym.
        rows: The keys of the capture rows that still have to be cleared.
        discarded: How many times its history was discarded, for any reason.
        resampled: How many of those times the agent itself had failed.
    """

    rollout_id: str
    group: str
    generation: int
    prompt: int
    server: str
    state: RolloutState = "reserved"
    attempt_index: int = 0
    lineage: int = 0
    expect: Expect = "fresh"
    expect_call: str | None = None
    start_overs: int = 0
    reason: str = ""
    row_key: str = ""
    row_digest: str = ""
    result_digest: str = ""
    ack_owed: bool = False
    rows: tuple[str, ...] = ()
    discarded: int = 0
    resampled: int = 0

    @property
    def is_side(self) -> bool:
        """Whether it belongs to no training step. It is then a group by itself."""
        return self.prompt == NO_PROMPT

    @property
    def unfinished(self) -> bool:
        """Whether it is waiting to be sent or is running."""
        return self.state in UNFINISHED

    @property
    def starts_fresh(self) -> bool:
        """Whether the current run is not sent yet and has no history to continue from."""
        return self.state == "reserved" and self.expect == "fresh"

    @property
    def needs_row(self) -> bool:
        """Whether its training row must stay in the data plane."""
        return self.state in NEEDS_ROW

    @property
    def is_closed(self) -> bool:
        """Whether it has been trained on or dropped."""
        return self.state in CLOSED

    @property
    def settled(self) -> bool:
        """Whether the rollout is over, with no result to acknowledge and no rows to delete."""
        return self.is_closed and not (self.ack_owed or self.row_key or self.rows)

    def next_run(self, expect: Expect, call: str | None = None) -> LedgerEntry:
        """Return the entry for the next, unsent run, without the current run's result."""
        return evolve(
            self,
            state=state_after(self, table.REQUEUE),
            attempt_index=self.attempt_index + 1,
            expect=expect,
            expect_call=call,
            row_key="",
            row_digest="",
            result_digest="",
            ack_owed=False,
            rows=(),
        )

    def restarted(self, reason: str, *, counted: bool = True) -> LedgerEntry:
        """Return the entry for a next run that starts from the prompt.

        Args:
            reason: Why it starts over.
            counted: Whether to add one to `start_overs`.
        """
        return evolve(
            self.next_run("fresh"),
            lineage=self.attempt_index + 1,
            reason=reason,
            start_overs=self.start_overs + counted,
            discarded=self.discarded + (reason != BEGAN_AFTER),
            resampled=self.resampled + (reason in (LOOP_FAILED, BAD_RESULT)),
        )


def state_after(entry: LedgerEntry, event: str) -> RolloutState:
    """Return the entry's state after an event of `LEDGER`, or raise `InvariantError`."""
    try:
        return cast("RolloutState", Machine(table.LEDGER, entry.state).fire(event).target)
    except IllegalEvent as error:
        message = f"{entry.rollout_id} is {entry.state}, so the ledger cannot {event} it."
        raise InvariantError(message) from error


class MutationPermit:
    """Permission to change the ledger, valid only in one block that keeps snapshots out."""

    def __init__(self, kind: str) -> None:
        self.kind, self._open = kind, True

    def close(self) -> None:
        """Expire the permit, so that `check` fails from now on."""
        self._open = False

    def check(self, *kinds: str) -> None:
        """Raise `InvariantError` if the permit has expired, or its `kind` is not among `kinds`."""
        if not self._open:
            raise InvariantError(
                f"The ledger was changed after its mutation({self.kind!r}) block had ended. Make "
                "the change inside the block."
            )
        if self.kind not in kinds:
            raise InvariantError(
                f"The ledger was changed inside mutation({self.kind!r}), but this change is "
                f"allowed only in a mutation of one of these kinds: {kinds}."
            )


@frozen
class Totals:
    """The number of trained groups, the last trained step, and the dropped groups by reason.

    These only grow.
    """

    trained: int = 0
    trained_step: int = 0
    dropped: dict[str, int] = field(factory=dict)

    def after_drop(self, reason: str, groups: int = 1) -> Totals:
        """Return the totals with this many more groups counted as dropped for this reason."""
        dropped = {**self.dropped, reason: self.dropped.get(reason, 0) + groups}
        return evolve(self, dropped=dropped)


class RolloutLedger:
    """All rollouts that still need work or cleanup. Groups are in the order of their prompts."""

    def __init__(self, entries: Iterable[LedgerEntry] = (), totals: Totals | None = None) -> None:
        self._entries: dict[str, LedgerEntry] = {}
        self._groups: dict[str, list[str]] = {}
        # Indexes over the entries. The dicts serve as ordered sets.
        self._expected: dict[str, None] = {}
        self._fresh: dict[str, None] = {}
        self._sent: dict[str, tuple[str, int]] = {}  # with the server and number of each run
        self._side: dict[str, None] = {}  # unfinished, and in none of the three above
        self._unclaimed: dict[str, None] = {}  # the rollouts that a step may still take
        self._acks: dict[str, None] = {}
        self._uncleared: dict[str, None] = {}
        self._row_keys: dict[str, str] = {}  # of the training rows that must exist
        self._group_states: dict[str, str] = {}  # of the open groups, as of the last count
        self._group_counts = Counter[str]()
        self._uncounted = set[str]()  # the groups that have changed since
        self.totals = totals or Totals()
        self.on_change: Callable[[LedgerEntry], None] = lambda _: None
        for entry in entries:
            if not entry.rollout_id:
                raise ValueError(f"a rollout of group {entry.group!r} has no id in the ledger")
            if entry.rollout_id in self._entries:
                raise ValueError(f"rollout {entry.rollout_id} is in the ledger twice")
            self._put(entry)

    # -- reading -------------------------------------------------------------------------------

    def get(self, rollout_id: str) -> LedgerEntry | None:
        """Return the record of this rollout, or None if it is unknown or has been removed."""
        return self._entries.get(rollout_id)

    def __contains__(self, rollout_id: object) -> bool:
        return rollout_id in self._entries

    def is_unfinished(self, rollout_id: str) -> bool:
        """Return whether the rollout is known, and is running or waiting to be sent."""
        return (entry := self.get(rollout_id)) is not None and entry.unfinished

    def entries(self) -> tuple[LedgerEntry, ...]:
        """Return the record of every rollout that is still tracked."""
        return tuple(self._entries.values())

    def group(self, group: str) -> tuple[LedgerEntry, ...]:
        """Return a group's entries, or () if the group is unknown or has been removed."""
        return tuple(self._entries[rollout_id] for rollout_id in self._groups.get(group, ()))

    def unsent(self) -> Iterator[str]:
        """Yield the ids of unsent rollouts in order of arrival, those with a history first."""
        yield from self._expected
        yield from self._fresh

    def sent(self) -> Collection[str]:
        """Return the rollouts that have a run in flight."""
        return self._sent.keys()

    def unfinished(self) -> dict[str, None]:
        """Return the ids of the rollouts that are running or unsent, as a new ordered set."""
        ids = dict.fromkeys(self._sent)
        ids.update(self._expected | self._fresh | self._side)
        return ids

    def may_be_playing(self) -> bool:
        """Return whether a run is in flight, or an evaluation or fork is unfinished."""
        return bool(self._sent or self._side)

    def unclaimed(self) -> Iterator[LedgerEntry]:
        """Iterate over the rollouts that a step may still take, oldest first."""
        return map(self._entries.__getitem__, self._unclaimed)

    def needed_rows(self) -> tuple[str, ...]:
        """Return the keys of the training rows that must be in the data plane."""
        return tuple(self._row_keys.values())

    def finished(self) -> tuple[str, ...]:
        return tuple(filterfalse(self.unfinished().__contains__, self._entries))

    def unfinished_entries(self) -> Iterator[LedgerEntry]:
        return map(self._entries.__getitem__, self.unfinished())

    def started_except(self, runs: Mapping[str, object]) -> list[LedgerEntry]:
        """Return the started rollouts, except those in flight with a server and run in `runs`."""
        others = compress(self._sent, map(ne, self._sent.values(), map(runs.get, self._sent)))
        entries = map(self._entries.__getitem__, chain(others, self._expected, self._side))
        return [entry for entry in entries if not entry.starts_fresh]

    def unacknowledged(self) -> tuple[ResultRef, ...]:
        """Return the unacknowledged results, which Gym still retains."""
        entries = (self._entries[rollout_id] for rollout_id in self._acks)
        return tuple(
            ResultRef(entry.rollout_id, entry.attempt_index, entry.result_digest)
            for entry in entries
        )

    def uncleared(self) -> tuple[LedgerEntry, ...]:
        """Return the rollouts that have rows which are no longer needed."""
        return tuple(self._entries[rollout_id] for rollout_id in self._uncleared)

    def count_by_state(self) -> dict[str, int]:
        """Count the groups in each state. Raise `InvariantError` if siblings' states conflict."""
        for name in self._uncounted:
            self._uncount(name)
            members = self.group(name)
            state = _group_state(name, {member.state for member in members})
            if state not in CLOSED and not members[0].is_side:
                self._group_states[name] = state
                self._group_counts[state] += 1
        self._uncounted.clear()
        counts = self._group_counts.copy()
        counts["trained"] = self.totals.trained
        counts["dropped"] = sum(self.totals.dropped.values())
        return {state: counts[state] for state in GROUP_STATES}

    def _uncount(self, group: str) -> None:
        if (state := self._group_states.pop(group, None)) is not None:
            self._group_counts[state] -= 1

    def records(self) -> Sequence[Any]:
        """Return the entries as JSON records for a snapshot, serialized on access."""
        return LazyRecords(self._entries)

    @classmethod
    def read(cls, records: Iterable[object], totals: object) -> RolloutLedger:
        """Parse a saved ledger. Raise ValueError for invalid keys or a duplicate rollout."""
        current = (upgraded("ledger entry", record) for record in records)
        entries = (strict.read(LedgerEntry, record, "a record of the ledger") for record in current)
        return cls(entries, strict.read(Totals, totals, "the ledger's totals"))

    # -- changes, each inside a barrier mutation -------------------------------------------------

    def begin(self, permit: MutationPermit, step: int) -> None:
        """Record the step that the trainer had reached before the first prompt was drawn."""
        permit.check("draw")
        _require(
            all(entry.is_side for entry in self._entries.values()),
            f"Cannot start at step {step}. The ledger already has rollouts.",
        )
        self.totals = evolve(self.totals, trained_step=int(step))

    def reserve(
        self,
        permit: MutationPermit,
        group: str,
        prompt: int,
        servers: Sequence[str],
        generations: Sequence[int] = (),
        *,
        first_run: int = 0,
    ) -> None:
        """Add a group for a drawn prompt, with one rollout for each item of `servers`.

        `generations` has their indexes in the group, which by default count from 0. Their runs
        count from `first_run`.
        """
        permit.check("draw")
        _require(
            group not in self._groups and bool(servers),
            f"Group {group} is already reserved, or has no servers.",
        )
        for number, server in zip(generations or range(len(servers)), servers, strict=True):
            self._put(
                LedgerEntry(
                    rollout_id=f"{group}_g{number}",
                    group=group,
                    generation=number,
                    prompt=to_builtins(prompt),  # A loader may return a NumPy integer.
                    server=server,
                    attempt_index=first_run,
                    lineage=first_run,
                )
            )

    def reserve_side(self, permit: MutationPermit, name: str, index: int, server: str) -> None:
        """Add a rollout that belongs to no training step."""
        permit.check("draw")
        self._put(
            LedgerEntry(
                rollout_id=name, group=name, generation=index, prompt=NO_PROMPT, server=server
            )
        )

    def dispatch(
        self, permit: MutationPermit, rollout_id: str, server: str | None = None
    ) -> LedgerEntry:
        """Mark the run as sent to `server`, by default the one that it was assigned to."""
        permit.check("dispatch")
        entry = self._entries[rollout_id]
        return self._change(table.DISPATCH, evolve(entry, server=server or entry.server))

    def note_reason(self, permit: MutationPermit, rollout_id: str, reason: str) -> None:
        """Record why the run that is being sent starts from the prompt again."""
        permit.check("dispatch")
        entry = self._entries[rollout_id]
        self._put(evolve(entry, reason=reason, discarded=entry.discarded + 1))

    def await_repair(self, permit: MutationPermit, rollout_id: str, result: str) -> None:
        """Record that the run's failure was not its own, so that its next run replays it."""
        permit.check("recover")
        entry = self._entries[rollout_id]
        self._put(evolve(entry, reason=NEEDS_REPAIR, result_digest=result, start_overs=0))

    def seal(
        self, permit: MutationPermit, rollout_id: str, result: str, row: str, rows: tuple[str, ...]
    ) -> None:
        """Mark the rollout as finished, once its training row is in the data plane.

        `result` is the digest of the server's result, and `row` that of the training row. `rows`
        has the keys of the model calls' tokens, which can now be deleted.
        """
        permit.check("finish")
        before = self._entries[rollout_id]
        self._change(
            table.SEAL,
            evolve(
                before,
                result_digest=result,
                row_digest=row,
                row_key=rollout_id,
                ack_owed=True,
                rows=before.rows + rows,
            ),
        )

    def mask(self, permit: MutationPermit, rollout_id: str) -> None:
        """Record that a sandbox or server failure left this rollout without reward or tokens."""
        permit.check("finish")
        self._put(evolve(self._entries[rollout_id], reason=MASKED))

    def restart(
        self,
        permit: MutationPermit,
        rollout_id: str,
        reason: str,
        rows: tuple[str, ...],
        *,
        counted: bool = True,
    ) -> None:
        """Discard the rollout's history, so that its next run starts from the prompt.

        `rows` has the keys of the discarded model calls' tokens. They are deleted only after the
        next run ends, because the servers refer to them until it arrives. `counted` says whether to
        add one to `start_overs`.
        """
        permit.check("start_over")
        self._change(
            table.RETRY,
            evolve(self._entries[rollout_id].restarted(reason, counted=counted), rows=rows),
        )

    def unclaim(self, permit: MutationPermit, group: str) -> None:
        """Take a group back from a step whose rows could not be read."""
        permit.check("start_over")
        for entry in self.group(group):
            self._change(table.UNCLAIM, entry)

    def unseal(self, permit: MutationPermit, rollout_id: str, reason: str) -> None:
        """Start a finished rollout over, without counting that, because its row is lost."""
        permit.check("start_over")
        entry = self._entries[rollout_id]
        self._change(table.DISCARD, evolve(entry.restarted(reason, counted=False), rows=entry.rows))

    def restart_member(
        self,
        permit: MutationPermit,
        rollout_id: str,
        reason: str,
        rows: tuple[str, ...],
        *,
        counted: bool = False,
    ) -> None:
        """Start a rollout over along with its group, however far it is."""
        permit.check("start_over")
        entry = self._entries[rollout_id]
        self._change(table.DISCARD, evolve(entry.restarted(reason, counted=counted), rows=rows))

    def run_again(
        self,
        permit: MutationPermit,
        rollout_id: str,
        reason: str,
        reused_rows: Collection[str],
        *,
        counted: bool,
    ) -> None:
        """Like `restart_member`, but keep the history, whose replies the next run reuses."""
        permit.check("start_over")
        entry = self._entries[rollout_id]
        again = evolve(
            entry.next_run("recovery"),
            reason=reason,
            start_overs=entry.start_overs + counted,
            rows=tuple(key for key in entry.rows if key not in reused_rows),
        )
        self._change(table.DISCARD, again)

    def recover(self, permit: MutationPermit, rollout_id: str, server: str) -> None:
        """Schedule the next run on `server` with the same history, after a server was lost."""
        permit.check("recover")
        entry = self._entries[rollout_id]
        self._change(
            table.RETRY, evolve(entry.next_run("recovery"), server=server, rows=entry.rows)
        )

    def claim(self, permit: MutationPermit, group: str) -> None:
        """Mark a finished group's rollouts as taken by a training step."""
        permit.check("claim")
        for entry in self.group(group):
            self._change(table.CLAIM, entry)

    def train(
        self,
        permit: MutationPermit,
        groups: Sequence[str],
        step: int,
        rows: Mapping[str, tuple[str, ...]],
    ) -> None:
        """Mark a committed step's groups as trained. `rows` names per-call rows to delete."""
        permit.check("optimizer_commit")
        # The step can be an earlier one, if it claimed groups after a restore whose anchor already
        # covered its number (R12).
        _require(
            step <= self.totals.trained_step + 1,
            f"Cannot commit step {step}. The next step is {self.totals.trained_step + 1}.",
        )
        for entry in chain.from_iterable(map(self.group, groups)):
            self._change(table.TRAIN, evolve(entry, rows=rows.get(entry.rollout_id, ())))
        trained = self.totals.trained + len(groups)
        last_step = max(step, self.totals.trained_step)
        self.totals = evolve(self.totals, trained=trained, trained_step=last_step)

    def drop(
        self, permit: MutationPermit, group: str, reason: str, rows: Mapping[str, tuple[str, ...]]
    ) -> None:
        """Mark a group as dropped. `rows` names the per-call token rows to delete, by rollout."""
        permit.check("drop")
        _require(group in self._groups, f"Cannot drop group {group}, which is not in the ledger.")
        for entry in self.group(group):
            capture = rows.get(entry.rollout_id, ())
            self._change(table.DROP, evolve(entry, reason=reason, rows=capture))
        if not entry.is_side:
            self.totals = self.totals.after_drop(reason)

    def cleared(self, permit: MutationPermit, rollouts: Iterable[LedgerEntry]) -> None:
        """Record that the unneeded rows listed in `rollouts` have been deleted from storage.

        `rollouts` has the entries as they were before the deletion. Rows added since then remain to
        be deleted.
        """
        permit.check("finish", "start_over", "drop", "optimizer_commit", "clear")
        for before in rollouts:
            entry = self._entries.get(before.rollout_id)
            if entry is not None:
                rows = tuple(filterfalse(set(before.rows).__contains__, entry.rows))
                row_key = "" if before.is_closed else entry.row_key
                self._put(evolve(entry, rows=rows, row_key=row_key))

    def acknowledged(self, permit: MutationPermit, results: Iterable[ResultRef]) -> None:
        """Record that Gym has deleted these results. Entries that are gone are ignored."""
        permit.check("acknowledge")
        for result in results:
            entry = self._entries.get(result.rollout_id)
            if entry is not None and entry.attempt_index == result.attempt_index:
                self._put(evolve(entry, ack_owed=False))

    # -- helpers -------------------------------------------------------------------------------

    def _change(self, event: str, entry: LedgerEntry) -> LedgerEntry:
        """Store a changed entry, in the state to which `event` leads from the stored one."""
        name = entry.rollout_id
        entry = evolve(entry, state=state_after(self._entries[name], event))
        _require(
            bool(entry.row_key) or not entry.needs_row,
            f"{name} is {entry.state}, but has no training row.",
        )
        self._put(entry)
        self.on_change(entry)
        return entry

    def _put(self, entry: LedgerEntry) -> None:
        """Store an entry and update the indexes. Every change of an entry goes through here."""
        name = entry.rollout_id
        if name not in self._entries:
            self._groups.setdefault(entry.group, []).append(name)
        self._entries[name] = entry
        self._uncounted.add(entry.group)
        if entry.is_side:
            _set_membership(self._side, name, entry.unfinished)
        else:
            continues = entry.state == "reserved" and not entry.starts_fresh
            _set_membership(self._expected, name, continues)
            _set_membership(self._fresh, name, entry.starts_fresh)
            run = entry.server, entry.attempt_index
            _set_membership(self._sent, name, entry.state == "dispatched", run)
            _set_membership(self._unclaimed, name, entry.unfinished or entry.state == "sealed")
        _set_membership(self._row_keys, name, entry.needs_row, entry.row_key)
        _set_membership(self._acks, name, entry.ack_owed)
        uncleared = bool(entry.rows or (entry.is_closed and entry.row_key))
        _set_membership(self._uncleared, name, uncleared and not entry.unfinished)
        if entry.settled:
            self._forget(entry)

    def _forget(self, entry: LedgerEntry) -> None:
        """Remove an entry, and its group if that becomes empty."""
        del self._entries[entry.rollout_id]
        siblings = self._groups[entry.group]
        siblings.remove(entry.rollout_id)
        if not siblings:
            del self._groups[entry.group]
            self._uncounted.remove(entry.group)
            self._uncount(entry.group)


def _group_state(group: str, states: set[RolloutState]) -> str:
    """Return the state of a group, given the states of its rollouts."""
    if len(states) == 1:
        (state,) = states
        return _GROUP_STATE_NAMES.get(state, state)
    _require(
        states <= {"reserved", "dispatched", "sealed"},
        f"The rollouts of group {group} are in conflicting states {sorted(states)}.",
    )
    return "in_flight"


def _set_membership(names: dict[str, Any], name: str, present: bool, value: object = None) -> None:
    """Add `name` to the index `names` if `present`, and otherwise remove it."""
    if present:
        names[name] = value
    else:
        names.pop(name, None)


def _require(condition: bool, otherwise: str) -> None:
    """Raise `InvariantError` with the message `otherwise` if the condition is false."""
    if not condition:
        raise InvariantError(otherwise)


def references(entries: Iterable[LedgerEntry]) -> dict[str, Any]:
    """Return the rows that these rollouts depend on, so that `quiesce verify` can check them.

    `_needs` lists the training rows that must exist, and `_live` lists the rollouts whose per-call
    token rows still matter.
    """
    entries = list(entries)
    rows = {
        entry.row_key: entry.rollout_id for entry in entries if entry.row_key and entry.needs_row
    }
    live = [entry.rollout_id for entry in entries if entry.unfinished]
    return {"_needs": {TRAINING_ROW: rows}, "_live": [*live, *rows.values()]}
