"""A digest that reuses work on the previous body equals one computed from scratch."""

from __future__ import annotations

import hashlib
import json
import random
from unittest.mock import patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quiesce.replay import digests
from quiesce.storage.journal import seeds
from quiesce.util.reply import body_digest
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.replay.support import ASK, restored, saved_at_the_model

OLD_SEED = "ab" * 32
SEED = "ab" * 34
MEMBERS = st.tuples(
    st.sampled_from(["a", "b", "c", "_ng_", "_ng_rollout_id", "_ng_attempt_index"]),
    st.integers(0, 300).map("x".__mul__),
)
EDITS = st.lists(st.tuples(st.integers(0, 6), st.lists(MEMBERS, max_size=3)), max_size=8)


@given(EDITS, st.integers(0, 8))
@example([(0, [("a", "x" * 184), ("_ng", "")]), (1, [("_ng_rollout_id", "across two blocks")])], 0)
def test_an_incremental_digest_equals_the_digest_of_the_full_body(edits, replayed):
    series, members = digests.BodyDigests(OLD_SEED), []
    with patch.multiple(digests, BLOCK_BYTES=100, SLICE_BYTES=50):
        for number, (kept, more) in enumerate(edits):
            members[kept:] = more
            body = json.dumps(dict(members)).encode()
            expected = body_digest(body)
            assert series.digest(body, expected if number < replayed else "") == expected


@given(st.lists(st.lists(st.sampled_from([b"aaaaa", b"a", b"b", b'"', b"_"])).map(b"".join)))
@example([b'"aaaa"b', b'""baaaa', b'"aaab"b', b'"aaaa"b'])
def test_sliced_digests_are_equal_only_for_equal_bodies(bodies):
    series = digests.BodyDigests(SEED)
    with patch.multiple(digests, BLOCK_BYTES=2, SLICE_BYTES=4):
        found = [series.digest(body) for body in bodies]
        assert found == [digests.BodyDigests(SEED).digest(body) for body in bodies]
    assert len(set(found)) == len(set(bodies))


def test_a_sliced_digest_depends_on_where_its_slices_are():
    long = b"a" * digests.SLICE_BYTES
    series = digests.BodyDigests(SEED)
    assert series.digest(b'"' + long + b'""') != series.digest(b'""' + long + b'"')


def test_a_body_with_a_long_string_may_name_its_run():
    series = digests.BodyDigests(SEED)
    bodies = [json.dumps({"a": "x" * 50_000, "_ng_attempt_index": n}).encode() for n in (0, 1)]
    assert series.digest(bodies[0]) == series.digest(bodies[1])


def test_saved_digests_of_long_strings_stay_valid():
    body = json.dumps({"a": "x" * 50_000, "b": 1}).encode()
    assert digests.BodyDigests(SEED).digest(body) == (
        "f2637a5395f4569be40a0602717dc23b78690d8e790ce63cecd8c39f4ef27082"
    )


def test_pictures_that_have_only_moved_are_not_hashed_again():
    pictures = [random.Random(n).randbytes(digests.SLICE_BYTES).hex() for n in range(3)]
    series = digests.BodyDigests(SEED)
    series.digest(json.dumps({"max_tokens": 100, "images": pictures}).encode())
    with patch.object(hashlib, "sha256", wraps=hashlib.sha256) as hashing:
        series.digest(json.dumps({"max_tokens": 99, "images": pictures[1:]}).encode())
    assert not hashing.called


@pytest.mark.parametrize("seed_bytes", [32, 33, seeds.SEED_BYTES])
async def test_a_request_with_a_long_string_is_replayed(tmp_path, monkeypatch, seed_bytes):
    async def loop(task, http):
        await http.post("http://policy/v1/chat/completions", json=ASK | {"a": "x" * 50_000})
        return 1

    with monkeypatch.context() as release:
        release.setattr(seeds, "SEED_BYTES", seed_bytes)
        if seed_bytes < len(SEED) // 2:
            release.setattr(digests.BodyDigests, "digest", lambda _, body, __: body_digest(body))
        world = GymHarness(tmp_path, loop)
        running, snapshot, saved = await saved_at_the_model(world)
        await world.release(fence(1))
        await running
    assert (await restored(tmp_path, loop, snapshot, saved)).result == 1
