"""The faster encoder never changes a request's bytes, on which saved digests depend."""

from __future__ import annotations

import json
from collections import OrderedDict

from hypothesis import example, given
from hypothesis import strategies as st

from quiesce.participants.replay.patches.httpx_json import compact_json

SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.uuids()
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(SCALARS, inner))


def standard(value):
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), allow_nan=False).encode()


@given(VALUES)
@example({1e-5: 1})
@example({True: 1, None: 2})
@example([1e16])
def test_any_value_gets_the_standard_bytes_or_none(value):
    assert (body := compact_json(value)) is None or body == standard(value)


def test_usual_values_are_encoded_and_others_are_left_to_httpx():
    usual = {"text": "".join(map(chr, range(0xD800))) + "😀", "n": [0.7, -0.0, 1e-4, 1e14, 10**30]}
    assert compact_json(usual) == standard(usual)
    cycle = []
    cycle.append(cycle)
    for other in (cycle, "\ud800", b"a", {1}, float("nan"), OrderedDict(a=1)):
        assert compact_json({"value": other}) is None
