"""Truncates a journal to an earlier point in its history."""

from __future__ import annotations

from attrs import evolve

from quiesce.participants.replay.journal import REPLY, Entry, Reads, Record


def cut(record: Record, issued: int, heard: int) -> Record:
    """Return the journal truncated to its first `issued` calls and first `heard` events.

    The `abandoned` flags are cleared, because the replay abandons again any call that the loop had
    abandoned by that point.
    """
    reads = record.reads
    if heard < len(record.events):
        at_us = record.events[heard].at_us
        reads = {
            name: Reads(seen.looks, tuple(tick for tick in seen.ticks if tick[1] <= at_us))
            for name, seen in reads.items()
        }
    entries = (evolve(e, abandoned=False) if e.abandoned else e for e in record.entries[:issued])
    turns = sum(entry.committed or entry.given for entry in record.entries[:issued])
    forks = tuple(fork._replace(turns=min(fork.turns, turns)) for fork in record.forks)
    committed = sum(entry.committed for entry in record.entries[:issued])
    resumptions = tuple(one for one in record.resumptions if one.turns <= committed)
    return evolve(
        record, entries=tuple(entries), events=record.events[:heard], reads=reads, forks=forks,
        resumptions=resumptions,
    )  # fmt: skip


def rewound(record: Record, number: int) -> Record:
    """Return the journal as it was just before the loop received the reply to call `number`.

    That call has no outcome in the result, and neither do later calls to the same server that the
    loop had made by then. A replay therefore ends with the loop waiting for the reply.
    """
    keys = [event.key for event in record.events]
    if (REPLY, number) in keys:
        heard = keys.index((REPLY, number))
        record = cut(record, record.events[heard].issued, heard)
    else:
        record = cut(record, len(record.entries), len(keys))
    server = record.entries[number - 1].server

    def then(entry: Entry) -> Entry:
        """Return the entry, without its outcome if the loop must wait for it again."""
        is_open = entry.server == server and entry.number >= number
        return evolve(entry, outcome=None, revision=None) if is_open else entry

    return evolve(record, entries=tuple(map(then, record.entries)))
