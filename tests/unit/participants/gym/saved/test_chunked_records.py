"""Joining a rollout's saved lines gives its complete history, however that history changed."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest

from quiesce.participants.gym.saved import chunked_records
from quiesce.participants.gym.saved.chunked_records import (
    GrowingRecords,
    increment_key,
    join_increments,
    parse_increment,
    rollout_of,
)
from quiesce.storage.journal.deltas import GrowingList

NAMES = ("a", "b")


class Saved:
    """Two histories, and a simulated log that holds each of their lines as it was written."""

    def __init__(self) -> None:
        self.now: dict[str, list[int]] = {name: [] for name in NAMES}
        self.versions = dict.fromkeys(NAMES, 0)
        self.records = GrowingRecords(self._whole, _line)
        self.log: dict[str, tuple[Any, bytes]] = {}
        self.written = 0

    def _whole(self, name: str) -> tuple[int, GrowingList[int]]:
        return self.versions[name], GrowingList(tuple(self.now[name]))

    def change(self, name: str, items: list[int]) -> None:
        self.now[name], self.versions[name] = items, self.versions[name] + 1

    def see(self) -> None:
        for name in NAMES:
            if self.records.version(name) != self.versions[name]:
                self.records.put(name, self.versions[name])

    def write(self) -> None:
        entries = self.records.versions.entries
        self.log = {key: line for key, line in self.log.items() if key in entries}
        for key, version in entries.items():
            if key not in self.log or self.log[key][0] != version:
                self.log[key] = self.records.line(key)
                self.written += len(self.log[key][1])

    def read(self) -> dict[str, list[int]]:
        def lines() -> Any:
            for _, data in random.sample(list(self.log.values()), len(self.log)):
                record, part, (kept,) = parse_increment(json.loads(data), 1)
                yield (
                    record["name"],
                    part,
                    record["name"],
                    GrowingList((*record["items"],), (kept,)),
                )

        return {name: list(saved.complete.items) for name, saved in join_increments(lines())}


def _line(name: str, part: GrowingList[int], number: int) -> bytes:
    return json.dumps({"name": name, "items": part.items, **increment_key(number, part)}).encode()


@pytest.fixture
def saved(monkeypatch) -> Saved:
    monkeypatch.setattr(chunked_records, "LONG_BYTES", 60)
    return Saved()


@pytest.mark.parametrize("seed", range(20))
def test_a_randomly_changing_history_is_read_back_exactly(saved, seed):
    chance = random.Random(seed)
    for _ in range(60):
        for name in NAMES:
            items = saved.now[name]
            if chance.random() < 0.8:
                items = [*items, *chance.choices(range(100), k=chance.randrange(5))]
            if chance.random() < 0.2:  # An earlier item is settled late.
                at = chance.randrange(len(items) + 1)
                items = [*items[:at], chance.randrange(100), *items[at + 1 :]]
            if chance.random() < 0.03:  # A new run begins.
                items = []
            saved.change(name, items)
            if chance.random() < 0.02:
                saved.records.drop(name)
        if chance.random() < 0.9:
            saved.see()
        saved.write()  # This may write a history that has changed since the last `see()`.
        saved.see()
        saved.write()
        assert saved.read() == saved.now


def test_unchanged_items_are_not_rewritten(saved):
    for number in range(1000):
        saved.change("a", [*saved.now["a"], number])
        saved.see()
        saved.write()
    assert saved.written < 100 * 1000
    assert {rollout_of(key) for key in saved.log} == set(NAMES)


def test_lines_that_are_changed_again_and_again_do_not_pile_up(saved):
    saved.change("a", list(range(100)))
    for number in range(50):
        saved.change("a", [number, *saved.now["a"][1:]])
        saved.see()
        saved.write()
    assert len(saved.log) <= len(NAMES) + 1


@pytest.mark.parametrize("numbers", [(0, 0), (1,), (0, 2)])
def test_a_missing_or_duplicate_increment_is_refused(numbers):
    lines = [("a", number, "a", GrowingList((1,))) for number in numbers]
    with pytest.raises(ValueError, match=r"rollout a (appears twice|is missing)"):
        list(join_increments(lines))


@pytest.mark.parametrize("part", [3, [1], [1, "2"], [True, 2], [1, 2, 3], [1, -1]])
def test_a_malformed_part_field_is_refused(part):
    with pytest.raises(ValueError, match="`part` must be 2 whole numbers"):
        parse_increment({"part": part}, 1)


def test_only_the_last_line_keeps_what_is_bulky(saved):
    bulk = b" " * chunked_records.BULKY_BYTES
    saved.records = GrowingRecords(saved._whole, lambda *of: _line(*of) + bulk, trimmed_line=_line)
    for count in range(1, 6):
        saved.change("a", list(range(count)))
        saved.see()
        saved.write()
        assert saved.read() == saved.now
        assert sum(bulk in line for _, line in saved.log.values()) == len(NAMES)
