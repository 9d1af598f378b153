"""The conversions that the folders in `tests/released` do not all reach."""

import copy
import json

import msgspec
import pytest

from quiesce.participants.local.records import decode_history
from quiesce.storage.journal.journal import new_record
from quiesce.storage.journal.pickled import PickleDelta
from quiesce.storage.journal.records import encode_journal
from quiesce.storage.upgrade import CONVERSIONS, upgraded
from quiesce.storage.upgrade.records import known_models

JOURNAL = {"beginning": ["", 0, 0], "version": 2}
EFFECTS = {"id": "p0_g0", "repeated_effects": True}
MARKED = EFFECTS | {"marks": ["repeated_effects"]}


@pytest.mark.parametrize(
    ("kind", "old", "changes"),
    [
        ("journal", JOURNAL, {"version": 3, "kind": "program"}),
        ("journal", JOURNAL | {"beginning": ["ab", 0, 0]}, {"version": 3, "kind": "loop"}),
        ("ledger entry", {"start_overs": 2}, {"discarded": 2}),
        ("logged step", {"groups": [[EFFECTS]]}, {"groups": [[MARKED]]}),
        ("row's end", {"end": "task_error", "error": "the sandbox failed: no"}, {"end": "lost"}),
        ("sandbox state", {"version": 1}, {"version": 2}),
    ],
)
def test_a_record_is_converted_once_and_not_in_place(kind, old, changes):
    stored = copy.deepcopy(old)
    new = upgraded(kind, stored)
    assert new == old | changes
    assert stored == old
    assert upgraded(kind, new) is new


def test_a_present_journal_and_one_of_an_unknown_version_stay_as_they_are():
    present = encode_journal(new_record("local"))
    for journal in (present, present | {"version": 1}, present | {"version": 99}):
        assert upgraded("journal", journal) is journal


@pytest.mark.parametrize("kind", CONVERSIONS)
def test_what_is_no_record_is_left_for_its_reader_to_reject(kind):
    assert upgraded(kind, [1]) == [1]


def test_a_damaged_record_raises_value_error():
    with pytest.raises(ValueError, match="damaged"):
        upgraded("journal", {"version": 2})


def test_only_a_converted_call_has_an_unknown_model():
    old = upgraded("token row", {"choice_lengths": [1], "policy_version": 0})
    row = {"model": json.dumps([old["model"], "", "judge"]), "restored_at": [2]}
    assert known_models(row) == ["", "judge"]


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack])
def test_a_local_history_without_a_journal_is_joined_from_its_parts(codec):
    first = PickleDelta(b"\x80first")
    second = PickleDelta(b"\x80second")
    parts = [
        {"calls": {"a": first.id()}, "replies": {first.id(): first}},
        {"calls": {"a": second.id(), "b": first.id()}, "replies": {second.id(): second}},
    ]
    history = None
    for part in parts:
        record = codec.decode(codec.encode({"group": "g", "member": 0, "task": "t", **part}))
        history = decode_history(record, history)
    replies = {key: entry.outcome.body for key, entry in history.calls.items()}
    assert replies == {"a": second.data, "b": first.data}
    assert [entry.abandoned for entry in history.journal.entries] == [True, False, False]
