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
from itertools import chain
from typing import Any

import attrs
from attrs import frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.store import PartWriter
from quiesce.participants.controller.state import Records

NAME = "bookkeeping"
_LONGEST = "ledger"  # Its keys, which contain no slash, are used without a prefix.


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


def freeze(records: Records) -> dict[str, Mapping[str, object]]:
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


def write(part: PartWriter, lists: Mapping[str, Mapping[str, object]]) -> None:
    """Write the records that differ from those of the previous snapshot."""
    versions: dict[str, tuple[str | None, object]] = {}
    for name, values in lists.items():
        places = values if name == _LONGEST else map(f"{name}//".__add__, values)
        linked = zip(chain([None], values), values.values(), strict=False)
        versions.update(zip(places, linked, strict=True))
    stale, append = part.keyed(NAME, versions)
    for place in stale:
        name, key = (_LONGEST, place) if place in lists[_LONGEST] else place.split("//", 1)
        after, value = versions[place]
        record = json.loads(value.text) if isinstance(value, _Encoded) else strict.write(value)
        append(place, {"list": name, "key": key, "after": after, "record": record})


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
