"""A search that skips stretches of a text finds what a plain search finds."""

from __future__ import annotations

import re
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from quiesce.util import scanning


@given(st.lists(st.sampled_from(["_", "_ab", "a", "b", "x" * 70])).map("".join), st.integers(1, 9))
def test_no_match_is_lost_or_repeated_at_the_edge_of_a_window(text, window_chars):
    pattern = re.compile("_ab(?<!a_ab)")
    with patch.object(scanning, "WINDOW_CHARS", window_chars):
        starts = list(scanning.match_starts(pattern, "_", text))
    assert starts == [found.start() for found in pattern.finditer(text)]
