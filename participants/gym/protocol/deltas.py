"""Tracks the changes to long lists, so that only those are sent (W20).

The sender remembers the last version that it sent, and the receiver the last one that it received.
If the two differ, the complete lists are sent. So a restart on either side costs one long message.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import compress, filterfalse
from operator import attrgetter, is_not
from typing import Any
from uuid import uuid4

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import wire

Changes = dict[str, None]  # an ordered set of the names whose entries have changed

Lists = dict[str, dict[str, Any]]  # by name of the list, then by rollout
MAPPINGS, TUPLES = ("revisions", "rows"), ("continuations", "finished")

# -- tracking changes ------------------------------------------------------------------------------


class TrackedDict[V]:
    """A dict that records changes. Read `entries` directly, but change it only through methods.

    It lets a pause skip unchanged rollouts. With thousands of parked rollouts, comparing each with
    its saved state takes longer than saving the few that changed.
    """

    def __init__(self) -> None:
        self.entries: dict[str, V] = {}
        self._readers: list[Changes] = []

    def changes(self) -> Changes:
        """Register a reader, and return its live set of added, changed and removed names.

        The set starts with all names. The reader removes those that it has processed.
        """
        dirty = dict.fromkeys(self.entries)
        self._readers.append(dirty)
        return dirty

    def put(self, name: str, value: V) -> None:
        """Set an entry, and mark it as changed for all readers."""
        self.entries[name] = value
        self.mark_dirty(name)

    def drop(self, name: str) -> None:
        """Remove the entry, if there is one."""
        if name in self.entries:
            del self.entries[name]
            self.mark_dirty(name)

    def mark_dirty(self, name: str) -> None:
        """Mark the entry as changed for all readers."""
        for dirty in self._readers:
            dirty[name] = None

    def replace_all(self, entries: Mapping[str, V]) -> None:
        """Replace all entries, and mark those that differ as changed.

        Values are compared by identity first, so this is fast if the caller reuses unchanged ones.
        """
        old, self.entries = self.entries, dict(entries)
        for name in changed_names(old, self.entries):
            self.mark_dirty(name)


def changed_names[V](old: Mapping[str, V], new: Mapping[str, V]) -> list[str]:
    """Return the added, changed and removed names, without a Python loop over identical values."""
    others = compress(new, map(is_not, map(old.get, new), new.values()))
    names = [name for name in others if name not in old or old[name] != new[name]]
    return [*names, *filterfalse(new.__contains__, old)]


def by_rollout[V](lines: Sequence[V]) -> dict[str, V]:
    return dict(zip(map(attrgetter("rollout_id"), lines), lines, strict=True))


TrackedDicts = Mapping[str, TrackedDict[Any]]  # by the name of the list, such as "rows"


# -- sending only changes --------------------------------------------------------------------------


class DeltaSender:
    """Tracks which changes one receiver has yet to get."""

    def __init__(self, lists: TrackedDicts) -> None:
        self._lists = lists
        self._dirty = {name: tracked.changes() for name, tracked in lists.items()}
        self.now = ""

    def changes_since(self, known: str) -> tuple[Lists, wire.Delta]:
        """Return the changes since version `known`, or everything if it is not the latest."""
        since = known if known == self.now else ""
        changed, gone, self.now = Lists(), dict[str, tuple[str, ...]](), uuid4().hex
        for name, tracked in self._lists.items():
            dirty, entries = self._dirty[name], tracked.entries
            changed[name] = {
                key: entries[key] for key in (dirty if since else entries) if key in entries
            }
            if since and (lost := tuple(key for key in dirty if key not in entries)):
                gone[name] = lost
            dirty.clear()
        return changed, wire.Delta(since, self.now, gone)

    def forget(self) -> None:
        """Make the next message contain the complete lists."""
        self.now = ""


class DeltaReceiver:
    """Rebuilds one sender's complete lists from its deltas."""

    def __init__(self) -> None:
        self.lists: dict[str, TrackedDict[Any]] = defaultdict(TrackedDict)
        self.now = ""

    def apply(self, received: Mapping[str, Mapping[str, Any]], delta: wire.Delta) -> TrackedDicts:
        """Apply a message, and return the complete lists.

        Raises Refused(unknown_delta) if its changes apply to a version that this receiver lacks.
        """
        if delta.since and delta.since != self.now:
            self.forget()
            raise Refused(
                wire.UNKNOWN_DELTA,
                "The message has only the changes to an earlier version of its lists, and this "
                "process does not have that version. Send the complete lists.",
            )
        for name, new in received.items():
            if not delta.since:
                self.lists[name].replace_all(new)
                continue
            for key, value in new.items():
                self.lists[name].put(key, value)
            for key in delta.gone.get(name, ()):
                self.lists[name].drop(key)
        self.now = delta.now
        return self.lists

    def forget(self) -> None:
        """Forget the last version received, so that the sender must send complete lists."""
        self.now = ""


def lists_of(report: wire.Report) -> Lists:
    """Return the report's per-rollout fields as {field name: {rollout id: value}}.

    These are the fields of which a server may send only the changes.
    """
    lists: Lists = {name: getattr(report, name) for name in MAPPINGS}
    return lists | {name: by_rollout(getattr(report, name)) for name in TUPLES}


def with_lists(
    report: wire.Report, lists: Mapping[str, Mapping[str, Any]], delta: wire.Delta
) -> wire.Report:
    """Return a copy of the report with its per-rollout fields replaced by `lists`.

    `lists` is {field name: {rollout id: value}}. `delta` says which earlier report they are changes
    to, if any.
    """
    fields: dict[str, Any] = {name: dict(lists[name]) for name in MAPPINGS if name in lists}
    fields |= {name: tuple(lists[name].values()) for name in TUPLES if name in lists}
    return evolve(report, **fields, delta=delta)


def changed_rollouts(old: wire.Report, new: wire.Report) -> Iterator[str]:
    """Yield the rollouts whose entries differ between two complete reports."""
    for name in MAPPINGS + TUPLES:
        both = getattr(old, name), getattr(new, name)
        if both[0] != both[1]:
            yield from changed_names(*(both if name in MAPPINGS else map(by_rollout, both)))


def only(rollouts: Mapping[str, None], report: wire.Report) -> wire.Report:
    """Return the report without the entries of other rollouts."""
    lists = {
        name: {key: entries[key] for key in filter(rollouts.__contains__, entries)}
        for name, entries in lists_of(report if rollouts else wire.Report("")).items()
    }
    return with_lists(report, lists, report.delta)


def expand_report(report: wire.Report, receiver: DeltaReceiver) -> wire.Report:
    """Apply a report that may contain only changes, and return it with complete lists."""
    lists = receiver.apply(lists_of(report), report.delta)
    return with_lists(
        report, {name: tracked.entries for name, tracked in lists.items()}, wire.Delta()
    )
