"""The recovery ledger: one entry per rollout, the authority of the join.

Entries are frozen; every change is one small method that demands a `Slot`: the proof that it
happens inside a barrier mutation. A trained or dropped rollout leaves the ledger when nothing is
owed for it any more, and stays counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

from attrs import evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.outcome import InvariantError
from quiesce.participants.controller.rollout import MASKED, OVER, Rollout, State
from quiesce.participants.data_plane.participant import TRAINING_ROW
from quiesce.participants.gym.protocol.values import to_builtins
from quiesce.participants.gym.protocol.wire import Finished

# What a rollout may become, and from what.
FOLLOWS: Mapping[State, tuple[State, ...]] = {
    "dispatched": ("reserved",),
    "reserved": ("dispatched",),  # as run n+1
    "sealed": ("dispatched",),
    "claimed": ("sealed",),
    "trained": ("claimed",),
    "dropped": ("reserved", "dispatched", "sealed"),
}


class Slot:
    """A barrier mutation under way. It is void once the mutation has ended."""

    def __init__(self, kind: str) -> None:
        self.kind, self._open = kind, True

    def close(self) -> None:
        self._open = False

    def check(self, *kinds: str) -> None:
        """Raises InvariantError outside of the mutation, or inside one of another kind."""
        if not self._open:
            raise InvariantError(f"ledger change after its barrier mutation {self.kind!r} ended")
        if self.kind not in kinds:
            raise InvariantError(f"ledger change in mutation {self.kind!r}, not in one of {kinds}")


@frozen
class Totals:
    """Groups trained, the last trained step, and groups dropped by reason; they only grow."""

    trained: int = 0
    trained_step: int = 0
    dropped: dict[str, int] = field(factory=dict)

    def after_drop(self, reason: str, groups: int = 1) -> Totals:
        dropped = {**self.dropped, reason: self.dropped.get(reason, 0) + groups}
        return evolve(self, dropped=dropped)


class Written(Sequence[Any]):
    """Entries as records, made when they are read: thousands at once would stall the trainer."""

    def __init__(self, entries: tuple[Rollout, ...]) -> None:
        self._entries = entries

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, index: Any) -> Any:
        return strict.write(self._entries[index])


class Ledger:
    """All rollouts that something is owed for. Groups are in the order of their prompts."""

    def __init__(self, entries: Iterable[Rollout] = (), totals: Totals | None = None) -> None:
        self._entries: dict[str, Rollout] = {}
        self._groups: dict[str, list[str]] = {}
        # Indexes over the entries; dicts as ordered sets.
        self._expected: dict[str, None] = {}
        self._fresh: dict[str, None] = {}
        self._sent: dict[str, None] = {}
        self._acks: dict[str, None] = {}
        self._uncleared: dict[str, None] = {}
        self.totals = totals or Totals()
        for entry in entries:
            if not entry.rollout_id:
                raise ValueError(f"a rollout of group {entry.group!r} has no id in the ledger")
            if entry.rollout_id in self._entries:
                raise ValueError(f"rollout {entry.rollout_id} is in the ledger twice")
            self._put(entry)

    # -- reading -------------------------------------------------------------------------------

    def get(self, rollout_id: str) -> Rollout | None:
        return self._entries.get(rollout_id)

    def entries(self) -> tuple[Rollout, ...]:
        return tuple(self._entries.values())

    def group(self, group: str) -> tuple[Rollout, ...]:
        """Its rollouts; empty for a group that is unknown or has left."""
        return tuple(self._entries[rollout_id] for rollout_id in self._groups.get(group, ()))

    def unsent(self) -> Iterator[str]:
        """Runs to be sent: those that Gym waits for, then the others; each in order of arrival."""
        yield from self._expected
        yield from self._fresh

    def sent(self) -> Collection[str]:
        """Runs that are in flight."""
        return self._sent.keys()

    def owed(self) -> tuple[Finished, ...]:
        """Results that Gym keeps until they are acknowledged."""
        owing = (self._entries[rollout_id] for rollout_id in self._acks)
        return tuple(
            Finished(entry.rollout_id, entry.attempt_index, entry.result_digest) for entry in owing
        )

    def uncleared(self) -> tuple[Rollout, ...]:
        """Rollouts with rows that nobody needs any more."""
        return tuple(self._entries[rollout_id] for rollout_id in self._uncleared)

    def places(self) -> dict[str, int]:
        """Groups by where they are. Raises InvariantError for siblings that contradict."""
        counts = Counter({"trained": self.totals.trained})
        counts["dropped"] = sum(self.totals.dropped.values())
        for name in self._groups:
            place = _place(name, {entry.state for entry in self.group(name)})
            if place not in OVER:
                counts[place] += 1
        return {place: counts[place] for place in PLACES}

    def records(self) -> Sequence[Any]:
        return Written(self.entries())

    @classmethod
    def read(cls, records: Iterable[object], totals: object) -> Ledger:
        """Raises ValueError naming every bad key, or a rollout that is there twice."""
        entries = (strict.read(Rollout, record, "a record of the ledger") for record in records)
        return cls(entries, strict.read(Totals, totals, "the ledger's totals"))

    # -- changes, each inside a barrier mutation -------------------------------------------------

    def begin(self, slot: Slot, step: int) -> None:
        """The trainer has trained up to this step before the first prompt was drawn here."""
        slot.check("draw")
        _must(not self._entries, f"step {step} cannot be where a ledger with rollouts begins")
        self.totals = evolve(self.totals, trained_step=int(step))

    def reserve(self, slot: Slot, group: str, prompt: int, servers: Sequence[str]) -> None:
        """A prompt was drawn: one rollout per server named."""
        slot.check("draw")
        _must(group not in self._groups and bool(servers), f"group {group} is reserved twice")
        for number, server in enumerate(servers):
            self._put(
                Rollout(
                    rollout_id=f"{group}_g{number}",
                    group=group,
                    generation=number,
                    prompt=to_builtins(prompt),  # a loader may shuffle with numpy
                    server=server,
                )
            )

    def dispatch(self, slot: Slot, rollout_id: str, server: str | None = None) -> Rollout:
        """server: where it goes, if not to its own."""
        slot.check("dispatch")
        entry = self._entries[rollout_id]
        return self._change(evolve(entry, state="dispatched", server=server or entry.server))

    def seal(
        self, slot: Slot, rollout_id: str, result: str, row: str, rows: tuple[str, ...]
    ) -> None:
        """Its training row is in the data plane. result, row: digests; rows: to be cleared."""
        slot.check("finish")
        before = self._entries[rollout_id]
        self._change(
            evolve(
                before,
                state="sealed",
                result_digest=result,
                row_digest=row,
                row_key=rollout_id,
                ack_owed=True,
                rows=before.rows + rows,
            )
        )

    def mask(self, slot: Slot, rollout_id: str) -> None:
        """The row that it was sealed with only holds its place."""
        slot.check("finish")
        self._put(evolve(self._entries[rollout_id], reason=MASKED))

    def restart(
        self,
        slot: Slot,
        rollout_id: str,
        reason: str,
        rows: tuple[str, ...],
        *,
        counted: bool = True,
    ) -> None:
        """Its history is thrown away: run n+1 begins anew. Gym names `rows` until that run is
        there, so they are cleared when it is over."""
        slot.check("start_over")
        self._change(evolve(self._entries[rollout_id].anew(reason, counted=counted), rows=rows))

    def recover(self, slot: Slot, rollout_id: str, server: str) -> None:
        """A server that it used is lost: its history goes on there, as run n+1."""
        slot.check("recover")
        entry = self._entries[rollout_id]
        self._change(evolve(entry.next_run("recovery"), server=server, rows=entry.rows))

    def claim(self, slot: Slot, group: str) -> None:
        slot.check("claim")
        for entry in self.group(group):
            self._change(evolve(entry, state="claimed"))

    def train(
        self, slot: Slot, groups: Sequence[str], step: int, rows: Mapping[str, tuple[str, ...]]
    ) -> None:
        """The step that used these groups is durable. rows: their capture rows, to be cleared."""
        slot.check("optimizer_commit")
        # An earlier one has claimed after a restore whose anchor had its number (R12).
        _must(step <= self.totals.trained_step + 1, f"step {step} is not the next one")
        for entry in chain.from_iterable(map(self.group, groups)):
            self._change(evolve(entry, state="trained", rows=rows.get(entry.rollout_id, ())))
        trained = self.totals.trained + len(groups)
        last_step = max(step, self.totals.trained_step)
        self.totals = evolve(self.totals, trained=trained, trained_step=last_step)

    def drop(
        self, slot: Slot, group: str, reason: str, rows: Mapping[str, tuple[str, ...]]
    ) -> None:
        """Give a group up. rows: capture rows of its rollouts, to be cleared."""
        slot.check("drop")
        _must(group in self._groups, f"group {group} has left, and cannot be dropped")
        for entry in self.group(group):
            capture = rows.get(entry.rollout_id, ())
            self._change(evolve(entry, state="dropped", reason=reason, rows=capture))
        self.totals = self.totals.after_drop(reason)

    def cleared(self, slot: Slot, rollouts: Iterable[Rollout]) -> None:
        """The rows that these entries named are gone from the data plane. An entry that has moved
        on in between owes only what it has named since."""
        slot.check("finish", "start_over", "drop", "optimizer_commit", "clear")
        for before in rollouts:
            entry = self._entries.get(before.rollout_id)
            if entry is not None:
                rows = tuple(key for key in entry.rows if key not in before.rows)
                row_key = "" if before.over else entry.row_key
                self._put(evolve(entry, rows=rows, row_key=row_key))

    def acknowledged(self, slot: Slot, results: Iterable[Finished]) -> None:
        """Gym has dropped these results. One that has left in between is fine."""
        slot.check("acknowledge")
        for result in results:
            entry = self._entries.get(result.rollout_id)
            if entry is not None and entry.attempt_index == result.attempt_index:
                self._put(evolve(entry, ack_owed=False))

    # -- helpers -------------------------------------------------------------------------------

    def _change(self, entry: Rollout) -> Rollout:
        """Its state is another one."""
        name, before, of = entry.rollout_id, self._entries[entry.rollout_id], FOLLOWS[entry.state]
        _must(before.state in of, f"{name} is {before.state}; {entry.state} follows only {of}")
        _must(bool(entry.row_key) or not entry.held, f"{name}: no training row")
        self._put(entry)
        return entry

    def _put(self, entry: Rollout) -> None:
        """The only place that changes an entry: keeps the indexes with it."""
        name = entry.rollout_id
        if name not in self._entries:
            self._groups.setdefault(entry.group, []).append(name)
        self._entries[name] = entry
        _mark(self._expected, name, entry.state == "reserved" and not entry.begins_anew)
        _mark(self._fresh, name, entry.begins_anew)
        _mark(self._sent, name, entry.state == "dispatched")
        _mark(self._acks, name, entry.ack_owed)
        uncleared = bool(entry.rows or (entry.over and entry.row_key))
        _mark(self._uncleared, name, uncleared and not entry.unfinished)
        if entry.settled:
            self._forget(entry)

    def _forget(self, entry: Rollout) -> None:
        del self._entries[entry.rollout_id]
        siblings = self._groups[entry.group]
        siblings.remove(entry.rollout_id)
        if not siblings:
            del self._groups[entry.group]


PLACES = ("trained", "claimed", "buffered", "in_flight", "reserved", "dropped")
_CALLED = {"dispatched": "in_flight", "sealed": "buffered"}  # the others as the state itself


def _place(group: str, states: set[State]) -> str:
    if len(states) == 1:
        (state,) = states
        return _CALLED.get(state, state)
    _must(
        states <= {"reserved", "dispatched", "sealed"},
        f"siblings of {group} contradict: {sorted(states)}",
    )
    return "in_flight"


def _mark(names: dict[str, None], name: str, present: bool) -> None:
    if present:
        names[name] = None
    else:
        names.pop(name, None)


def _must(condition: bool, otherwise: str) -> None:
    if not condition:
        raise InvariantError(otherwise)


def references(entries: Iterable[Rollout]) -> dict[str, Any]:
    """What a saved ledger says of other parts, in the words of `quiesce verify`: training rows
    that must be there, and the rollouts (`_live`) whose capture rows still matter."""
    entries = list(entries)
    rows = {entry.row_key: entry.rollout_id for entry in entries if entry.row_key and entry.held}
    live = [entry.rollout_id for entry in entries if entry.unfinished]
    return {"_needs": {TRAINING_ROW: rows}, "_live": [*live, *rows.values()]}
