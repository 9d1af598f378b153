"""Cached replies are returned byte for byte, and repeated token ids are stored once."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.servers.http import limits
from quiesce.servers.http.reply_cache import ReplyCache
from quiesce.util.reply import Reply

IDS = json.dumps(list(range(100_000, 130_000)))[1:-1].encode()
PIECES = st.sampled_from([b"[", b"]", b"text" * 300, IDS[:100], IDS[:5000], IDS[:9000]])
BODIES = st.lists(PIECES, max_size=8).map(b"".join)


@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from("123"), BODIES), max_size=8))
def test_replies_are_returned_unchanged_and_dropping_them_empties_the_cache(puts):
    kept, latest = ReplyCache(), {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "KEPT_BYTES", 60_000)
        for rollout, call, body in puts:
            reply = latest[rollout, call] = Reply(200, (), body)
            kept.put(rollout, call, "", reply)
            assert kept.get(rollout, call, "") in (reply, None if len(body) > 50_000 else reply)
    for rollout in "ab":
        assert all(kept.get(*name, "") in (reply, None) for name, reply in latest.items())
        kept.drop(rollout)
    assert (kept._bytes, kept._blocks, kept._uses, kept._pages) == (0, {}, {}, {})


def test_each_prompt_id_is_stored_once():
    kept = ReplyCache()
    for turn in range(1, 11):
        body = b'{"prompt_token_ids": [%b]}' % IDS[: turn * len(IDS) // 10]
        kept.put("p7", f"call-{turn}", "", Reply(200, (), body))
    assert len(IDS) < kept._bytes < 1.25 * len(IDS)
