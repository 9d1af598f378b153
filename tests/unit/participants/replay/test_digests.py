"""A digest that reuses work on the previous body equals one computed from scratch."""

from __future__ import annotations

import json
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from quiesce.participants.replay import digests
from quiesce.participants.rollouts.reply import body_digest

MEMBERS = st.tuples(
    st.sampled_from(["a", "b", "c", "_ng_", "_ng_rollout_id", "_ng_attempt_index"]),
    st.integers(0, 300).map("x".__mul__),
)
EDITS = st.lists(st.tuples(st.integers(0, 6), st.lists(MEMBERS, max_size=3)), max_size=8)


@given(EDITS, st.integers(0, 8))
@example([(0, [("a", "x" * 184), ("_ng", "")]), (1, [("_ng_rollout_id", "across two blocks")])], 0)
def test_an_incremental_digest_equals_the_digest_of_the_full_body(edits, replayed):
    series, members = digests.BodyDigests(), []
    with patch.object(digests, "BLOCK_BYTES", 100):
        for number, (kept, more) in enumerate(edits):
            members[kept:] = more
            body = json.dumps(dict(members)).encode()
            expected = body_digest(body)
            assert series.digest(body, expected if number < replayed else "") == expected
