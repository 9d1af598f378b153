"""Gives a loaded set the hash table of the one that was saved.

The order of a set, and what `pop` takes next, depend on the items that it has had. A pickle has
only the present ones. So the table is read when the set is saved, and is built again with ordinary
set operations.
"""

from __future__ import annotations

import ctypes
from itertools import compress, cycle, islice
from typing import Any

_Header = ctypes.c_ssize_t * 6  # the fields of CPython's `PySetObject`
_ENTRY_BYTES = 2 * ctypes.sizeof(ctypes.c_ssize_t)  # an item's address and its hash
_REMOVED_HASH = -1

# Whether each slot was ever used, the slots of removed items, and the slot at which `pop` begins.
Table = tuple[bytes, list[int], int]
# The items in their order, a digest of their hashes, and their table.
Layout = tuple[list[Any], int, Table]


def layout_of(members: set[Any] | frozenset[Any]) -> Layout | None:
    """Return the layout of a set, or None if loading its pickle gives it the same one."""
    kind: Any = set if isinstance(members, set) else frozenset
    items = list(kind.__iter__(members))
    loaded = kind(items)
    if _entries(loaded) == _entries(members):
        return None
    return items, hash(tuple(items)), _table(members)


def arrange(members: set[Any] | frozenset[Any], layout: Layout) -> bool:
    """Give a loaded set its saved layout, and return whether that was possible."""
    items, digest, table = layout
    if hash(tuple(items)) != digest:  # Its order differs between any two processes anyway.
        return True
    if isinstance(members, frozenset):
        return list(members) == items
    used, removed, finger = table
    if finger:
        set.clear(members)
        set.update(members, range(finger))
        for number in range(finger - 1):
            set.discard(members, number)
        set.pop(members)
    set.clear(members)
    slots = list(compress(range(len(used)), used))
    # `update` sizes the table for all of the dict's keys, which then turn out to be duplicates.
    fillers = dict.fromkeys(map(_Filler, islice(cycle(slots), len(used) // 2 - 1)))
    for filler in fillers:
        filler.equals_others = True
    set.update(members, fillers)
    set.update(members, (_Filler(slot, equals_others=True) for slot in slots))
    # Each item takes the only slot that has been freed.
    for slot, item in zip(sorted({*slots} - {*removed}), items, strict=True):
        set.discard(members, _Filler(slot, equals_others=True))
        set.add(members, item)
    for slot in removed:
        set.discard(members, _Filler(slot, equals_others=True))
    return _table(members) == table and list(set.__iter__(members)) == items


class _Filler:
    """Occupies one slot of a set's table."""

    def __init__(self, slot: int, *, equals_others: bool = False) -> None:
        self.slot = slot
        self.equals_others = equals_others

    def __hash__(self) -> int:
        return self.slot

    def __eq__(self, other: object) -> bool:
        return self.equals_others and isinstance(other, _Filler)


def _entries(members: set[Any] | frozenset[Any]) -> tuple[bytes, int]:
    """Return a copy of the set's table, and the slot at which `pop` begins."""
    _, _, mask, address, _, finger = _Header.from_address(id(members) + object.__basicsize__)
    return ctypes.string_at(address, (mask + 1) * _ENTRY_BYTES), finger


def _table(members: set[Any] | frozenset[Any]) -> Table:
    entries, finger = _entries(members)
    words = memoryview(entries).cast("l")
    removed = compress(range(len(words)), map(_REMOVED_HASH.__eq__, words[1::2]))
    return bytes(map(bool, words[::2])), list(removed), finger
