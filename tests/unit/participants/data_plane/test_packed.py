"""Packed rows hold exactly the same data as plain rows, but store each token only once."""

import asyncio
import copy
import pickle
import weakref
from array import array

from hypothesis import given
from hypothesis import strategies as st

from quiesce.controller import CAPTURE, MemoryDataPlane
from quiesce.participants.data_plane.packed import (
    concatenate,
    get_packed,
    pack_row,
    put_capture,
    unpack_row,
)
from quiesce.participants.data_plane.tokens import PrefixTree, TokenSpans
from tests.unit.participants.data_plane.rows import capture_rows, rows, stored_tokens

sequences = st.lists(st.lists(st.sampled_from([0, 1, 256, -1]), max_size=12), max_size=12)


def packed(ids):
    return array("i", ids).tobytes()


@given(sequences)
def test_the_tree_stores_each_distinct_prefix_once(sequences):
    tree = PrefixTree()
    added = [tree.add(packed(ids)) for ids in sequences]
    assert [one.tolist() for one in added] == sequences
    prefixes = {tuple(ids[: n + 1]) for ids in sequences for n in range(len(ids))}
    assert stored_tokens(added) == len(prefixes)


@given(sequences, st.data())
def test_spans_behave_like_a_list(sequences, data):
    tree, whole = PrefixTree(), [token for ids in sequences for token in ids]
    spans = TokenSpans.joined([tree.add(packed(ids)) for ids in sequences])
    part = data.draw(st.slices(len(whole)))
    assert list(spans[part]) == whole[part]
    assert [spans[at] for at in range(-len(whole), len(whole))] == whole * 2
    assert list(pickle.loads(pickle.dumps(spans))) == whole


@given(st.lists(rows, max_size=5))
def test_packing_keeps_values_types_and_order(rows):
    tree = PrefixTree()
    once = [pack_row(row, tree) for row in rows]
    twice = [pack_row(row, PrefixTree()) for row in once]
    assert repr(list(map(unpack_row, once))) == repr(list(map(unpack_row, twice))) == repr(rows)


def test_calls_siblings_and_training_rows_share_their_tokens():
    tree = PrefixTree()
    one, sibling = (list(capture_rows(name, 20, seed).values()) for seed, name in enumerate("ab"))
    training = {name: [item for call in one for item in call[name]] for name in one[0]}
    kept = [pack_row(row, tree) for row in (*one, *sibling, training)]
    length, first_prompt = len(one[-1]["prompt_token_ids"] + one[-1]["token_ids"]), 40
    values = [value for row in kept for value in row.values()]
    assert stored_tokens(values) == 2 * length - first_prompt


def test_rows_are_deleted_in_any_order_and_free_their_tokens():
    async def check():
        plane, rows = MemoryDataPlane(), capture_rows("a", 1200, per_turn=1)
        await plane.put_rows(CAPTURE, rows, {})
        *earlier, last = rows
        await plane.clear(CAPTURE, earlier)
        assert await copy.deepcopy(plane).get_rows(CAPTURE, [last]) == {last: rows[last]}
        found = await plane.get_packed(CAPTURE, [last])
        chunk = weakref.ref(found.pop(last)["token_ids"].spans[0].chunk.parent)
        await plane.clear(CAPTURE, [last])
        assert chunk() is None

    asyncio.run(check())


def test_a_subclass_that_overrides_a_plain_method_still_sees_plain_rows():
    seen = []

    class Spy(MemoryDataPlane):
        async def put(self, key, row):
            seen.append(row)
            await super().put(key, row)

    async def check():
        plane, ((key, row),) = Spy(), capture_rows("a", 1).items()
        await put_capture(plane, key, pack_row(row, PrefixTree()))
        assert seen == [row]
        assert await get_packed(plane, CAPTURE, [key]) == {key: row}

    asyncio.run(check())


@given(st.lists(st.integers(-1, 2**31), max_size=4))
def test_a_short_first_prompt_expands_none_of_the_later_ones(first):
    later = PrefixTree().add(array("i", range(100)).tobytes())
    joined = concatenate([first, later, later])
    assert list(joined) == [*first, *later, *later]
    assert isinstance(joined, TokenSpans) == all(0 <= token < 2**31 for token in first)
