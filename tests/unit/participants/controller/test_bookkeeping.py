"""The controller's lists as one keyed collection."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.participants.controller import bookkeeping
from quiesce.participants.controller.bookkeeping import LazyRecords, SplitRecord


class Collection:
    """Keeps keyed records as a store does, with the changed ones last."""

    def __init__(self) -> None:
        self.lines: dict[str, tuple[Any, str]] = {}
        self.stale: list[str] = []

    def keyed(self, _: str, versions: dict[str, Any]) -> Any:
        self.lines = {key: old for key, old in self.lines.items() if versions.get(key) == old[0]}
        self.stale = [key for key in versions if key not in self.lines]
        return self.stale, lambda key, it: self.lines.update({key: (versions[key], json.dumps(it))})

    def save(self, records: Any) -> list[Any]:
        bookkeeping.write(self, bookkeeping.freeze(records))
        return [json.loads(text) for _, text in self.lines.values()]


def records_of(values: dict[str, int]) -> dict[str, Any]:
    return {
        "ledger": LazyRecords(values),
        "tasks": LazyRecords({f"/{key}//": value for key, value in values.items()}),
        "replay": SplitRecord({"buffered": []}, "claims", values),
        "totals": [{"trained": 0}],
    }


@given(st.lists(st.dictionaries(st.sampled_from("abcde"), st.integers(0, 2))))
def test_each_save_reads_back_in_order(states: list[dict[str, int]]) -> None:
    collection = Collection()
    for records in map(records_of, states):
        found = bookkeeping.read(collection.save(records))
        for name, lines in records.items():
            assert json.dumps(found.get(name, [])) == json.dumps(list(lines))


def test_only_changed_records_are_written() -> None:
    collection = Collection()
    values = {str(number): 0 for number in range(100)}
    collection.save(records_of(values))
    collection.save(records_of(values))
    assert not collection.stale
    collection.save(records_of(values | {"50": 1, "100": 0}))
    assert len(collection.stale) == 3 * 2


def test_a_missing_or_repeated_line_is_refused() -> None:
    lines = Collection().save(records_of({"a": 0, "b": 0}))
    for broken in lines[1:], lines + lines[:1]:
        with pytest.raises(ValueError, match="missing or repeated"):
            bookkeeping.read(broken)


@given(st.lists(st.dictionaries(st.sampled_from("abcde"), st.integers(0, 2)), min_size=1))
def test_a_save_and_the_later_differences_give_the_last_state(states: list[dict[str, int]]) -> None:
    versions = [bookkeeping.linked(bookkeeping.freeze(records_of(state))) for state in states]
    changes = json.loads(json.dumps(list(map(bookkeeping.difference, versions, versions[1:]))))
    lines = bookkeeping.updated(Collection().save(records_of(states[0])), changes)
    assert bookkeeping.read(lines) == bookkeeping.read(Collection().save(records_of(states[-1])))
