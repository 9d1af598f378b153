"""A journal as it was at an earlier point."""

from __future__ import annotations

from attrs import evolve

from quiesce.participants.replay.journal import REPLY, Entry, Reads, Record


def cut(record: Record, issued: int, heard: int) -> Record:
    """When its loop had made so many calls, and heard of so many events. A call that it had given
    up by then, the replay gives up again."""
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
    """Call `number` is open again, and so are later calls to its server that the loop had made by
    then. A replay ends where the loop waits for it."""
    keys = [event.key for event in record.events]
    if (REPLY, number) in keys:
        heard = keys.index((REPLY, number))
        record = cut(record, record.events[heard].issued, heard)
    else:
        record = cut(record, len(record.entries), len(keys))
    server = record.entries[number - 1].server

    def then(entry: Entry) -> Entry:
        is_open = entry.server == server and entry.number >= number
        return evolve(entry, outcome=None, revision=None) if is_open else entry

    return evolve(record, entries=tuple(map(then, record.entries)))
