"""Rows for the packing tests: realistic ones, and arbitrary ones that a data plane accepts."""

import random

from hypothesis import strategies as st

from quiesce.participants.data_plane.tokens import TOKEN_BYTES, TokenSpans


def capture_rows(rollout, turns, seed=0, per_turn=30):
    """Return the rows of a rollout whose first prompt is the same for every seed."""
    dice, ids, found = random.Random(seed), list(range(1000, 1040)), {}
    for turn in range(1, turns + 1):
        generated, written = ([dice.randrange(150_000) for _ in range(per_turn)] for _ in "ab")
        found[f"{rollout}/call-{turn}"] = {
            "prompt_token_ids": ids,
            "prompt_lengths": [len(ids)],
            "token_ids": generated,
            "choice_lengths": [per_turn],
            "logprobs": [-dice.random() for _ in generated],
        }
        ids = ids + generated + written
    return found


def stored_tokens(values):
    """Return how many tokens the chunks behind these values hold."""
    sizes = {}
    for value in values:
        for chunk, _, _ in value.spans if isinstance(value, TokenSpans) else ():
            while chunk is not None:
                sizes[id(chunk)], chunk = len(chunk.data), chunk.parent  # noqa: PLW2901
    return sum(sizes.values()) // TOKEN_BYTES


def _long(items):
    return st.lists(items, min_size=16, max_size=20)


_ids = st.lists(st.integers(0, 2), max_size=20) | _long(st.integers(0, 2))
_values = st.one_of(
    _ids,
    _long(st.sampled_from([0, -1, 2**31, 2**63])),
    _long(st.floats()),
    _long(st.floats(width=32)),
    _long(st.sampled_from([1, 1.0, True])),
    st.lists(st.integers(-1, 10), max_size=3),
    st.lists(st.lists(st.floats(), min_size=2, max_size=2), max_size=2),
    st.text(max_size=3),
    st.floats(),
)
_names = ["prompt_token_ids", "prompt_lengths", "token_ids", "choice_lengths", "logprobs"]


def _of_calls(prompts, choices):
    return {
        "prompt_token_ids": [token for ids in prompts for token in ids],
        "prompt_lengths": list(map(len, prompts)),
        "token_ids": [token for ids in choices for token in ids],
        "choice_lengths": list(map(len, choices)),
    }


_calls = st.builds(_of_calls, st.lists(_ids, max_size=3), st.lists(_ids, max_size=3))
_columns = st.dictionaries(st.sampled_from(_names), _values, min_size=1)
rows = _calls | _columns | st.builds(lambda one, other: one | other, _calls, _columns)
