"""Stores all lists of an `RlController` as one keyed collection, so a save writes what changed.

Keyed records come back in any order, so each line names the key of the line before it:

    {"list": "ledger", "key": "p0_g1", "after": "p0_g0", "record": {...}}

The list `replay/claims` holds the members of the object `claims` in the only record of `replay`.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import chain, compress, filterfalse
from operator import is_not, ne
from typing import Any, NamedTuple

import attrs
from attrs import frozen

from quiesce.fsm.ports.store import PartWriter
from quiesce.participants.controller.state import Records
from quiesce.util import strict

NAME = "bookkeeping"
_LONGEST = "ledger"  # Its keys, which contain no slash, are used without a prefix.


class _LinkedList(NamedTuple):
    values: Mapping[str, object]  # None is no record.
    links: Mapping[str, str | None]  # the key before each key


_EMPTY = _LinkedList({}, {})

Lists = Mapping[str, Mapping[str, object]]
Linked = dict[str, _LinkedList]
Change = dict[str, dict[str, Any] | None]


class LazyRecords(Sequence[Any]):
    """Serializes frozen records lazily, because thousands at once would stall the trainer."""

    def __init__(self, by_key: Mapping[str, object]) -> None:
        self.by_key = dict(by_key)

    @cached_property
    def _values(self) -> tuple[object, ...]:
        return tuple(self.by_key.values())

    def __len__(self) -> int:
        return len(self.by_key)

    def __getitem__(self, index: Any) -> Any:
        return strict.write(self._values[index])


class SplitRecord(Sequence[Any]):
    """A list of one record: `head`, and under `field` an object with many frozen members."""

    def __init__(self, head: dict[str, Any], field: str, members: Mapping[str, object]) -> None:
        self.head = head
        self.field = field
        self.members = dict(members)

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: Any) -> Any:
        return [{**self.head, self.field: strict.write(self.members)}][index]


@frozen
class _Encoded:
    text: str


@frozen
class _Line:
    list: str
    key: str = attrs.field(repr=False)
    after: str | None
    record: Any


def freeze(records: Records) -> Lists:
    """Return each list as immutable values by key, which `write` can store after the pause."""
    lists: dict[str, Mapping[str, object]] = {}
    for name, lines in records.items():
        if isinstance(lines, LazyRecords):
            lists[name] = lines.by_key
        elif isinstance(lines, SplitRecord):
            lists[name] = _encode(name, [{**lines.head, lines.field: {}}])
            lists[f"{name}/{lines.field}"] = lines.members
        else:
            lists[name] = _encode(name, lines)
    return lists


def _encode(name: str, lines: Iterable[Any]) -> dict[str, object]:
    return {str(number): _Encoded(strict.encoded(line, name)) for number, line in enumerate(lines)}


def _place(name: str, key: str) -> str:
    return key if name == _LONGEST else f"{name}//{key}"


def _line(name: str, key: str, after: str | None, value: object) -> dict[str, Any]:
    record = json.loads(value.text) if isinstance(value, _Encoded) else strict.write(value)
    return {"list": name, "key": key, "after": after, "record": record}


def write(part: PartWriter, lists: Lists) -> None:
    """Write the records that differ from those of the previous snapshot."""
    versions: dict[str, tuple[str | None, object]] = {}
    for name, values in lists.items():
        places = values if name == _LONGEST else map(f"{name}//".__add__, values)
        pairs = zip(chain([None], values), values.values(), strict=False)
        versions.update(zip(places, pairs, strict=True))
    stale, append = part.keyed(NAME, versions)
    for place in stale:
        name, key = place.split("//", 1) if "//" in place else (_LONGEST, place)
        append(place, _line(name, key, *versions[place]))


def linked(lists: Lists) -> Linked:
    return {
        name: _LinkedList(values, dict(zip(values, chain([None], values), strict=False)))
        for name, values in lists.items()
    }


def difference(before: Linked, after: Linked) -> Change:
    """Return the new and changed lines by their places, and None for those that are gone.

    A job calls this for every line of its ledger, so no Python code runs for an unchanged record.
    """
    lines: Change = {}
    for name in before | after:
        old_values, old_links = before.get(name, _EMPTY)
        values, links = after.get(name, _EMPTY)
        for key in filterfalse(values.__contains__, old_values):
            lines[_place(name, key)] = None
        replaced = compress(values, map(is_not, values.values(), map(old_values.get, values)))
        changed = [key for key in replaced if values[key] != old_values.get(key)]
        moved = compress(values, map(ne, links.values(), map(old_links.get, values)))
        for key in dict.fromkeys(chain(changed, moved)):
            lines[_place(name, key)] = _line(name, key, links[key], values[key])
    return lines


def updated(saved: Iterable[Any], changes: Iterable[Change]) -> list[Any]:
    """Apply results of `difference` to a snapshot's lines, which `read` must have accepted."""
    lines: Change = {}
    for line in saved:
        lines[_place(line["list"], line["key"])] = line
    for change in changes:
        lines |= change
    return list(filter(None, lines.values()))


def read(saved: Iterable[Any]) -> dict[str, list[Any]]:
    """Return the lists that are not empty, in their order. Raise ValueError if one is broken."""
    lists = defaultdict[str, list[_Line]](list)
    for number, data in enumerate(saved, start=1):
        line = strict.read(_Line, data, f"{NAME}.jsonl:{number}")
        lists[line.list].append(line)
    records: dict[str, list[Any]] = {}
    for path in sorted(lists):
        values = _in_order(path, lists[path])
        name, _, field = path.partition("/")
        match records.get(name):
            case None if not field:
                records[name] = list(values.values())
            case [dict() as head]:
                head[field] = values
            case _:
                raise ValueError(f"{NAME}.jsonl has {path!r}, but not the record {name!r}")
    return records


def _in_order(name: str, lines: Sequence[_Line]) -> dict[str, Any]:
    following = {line.after: line for line in lines}
    values = {}
    key = None
    while (line := following.pop(key, None)) is not None:
        key = line.key
        values[key] = line.record
    if len(values) != len(lines):
        raise ValueError(f"a record of {name!r} in {NAME}.jsonl is missing or repeated")
    return values
