"""Reusing an earlier request's strings and image ids changes no result."""

from __future__ import annotations

import json
from unittest.mock import patch

from hypothesis import example, given
from hypothesis import strategies as st

from quiesce.models import images
from quiesce.servers.policy import long_strings
from quiesce.util.json_values import json_of

TEXTS = st.lists(st.sampled_from(["a" * 20, "a", "b", '"', "\\", "\n", "é", ":"])).map("".join)
VALUES = st.recursive(
    TEXTS | st.integers(),
    lambda x: st.lists(x, max_size=3) | st.dictionaries(TEXTS, x, max_size=3),
    max_leaves=15,
)
VALID = VALUES.map(lambda value: json.dumps({"a": value}, ensure_ascii=False))


@given(st.lists(VALID | TEXTS.map('{{"a": "{}"}}'.format), max_size=4))
def test_any_series_of_bodies_is_parsed_as_without_the_cache(bodies):
    strings = long_strings.LongStrings()
    with patch.multiple(long_strings, MIN_BYTES=8, SAMPLE_CHARS=0):
        for body in map(str.encode, bodies * 2):
            assert strings.parse(body, json_of) == json_of(body)


@given(
    st.recursive(
        st.text(st.characters(max_codepoint=128)) | st.text() | st.floats() | st.none(),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
        max_leaves=15,
    ),
    st.booleans(),
)
@example({"b": "".join(map(chr, range(127))), "a": {"\x7f": "\x7f", "": {}}}, True)
def test_an_image_is_encoded_as_json_dumps_does(image, sort_keys):
    expected = json.dumps(image, sort_keys=sort_keys).encode()
    assert images.image_json(image, sort_keys=sort_keys) == expected


def test_an_image_is_decoded_and_hashed_once():
    screens = [letter + "A" * 50_000 + "=" * length for length, letter in enumerate("abc")]
    strings = long_strings.LongStrings()
    ids = images.ImageIds()
    expected = list(map(images.image_id, screens))
    with (
        patch.object(images, "image_id", wraps=images.image_id) as hashing,
        patch.object(long_strings, "json_of", wraps=json_of) as decoding,
    ):
        for shown in ([0], [0, 1], [0, 1, 0], [1, 0, 2]):
            body = json.dumps({"images": [screens[number] for number in shown]}).encode()
            parsed = strings.parse(body, json_of)["images"]
            assert ids.of(parsed) == [expected[number] for number in shown]
    assert hashing.call_count == decoding.call_count == len(screens)
