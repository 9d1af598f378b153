"""Histories grow with the tokens, and a save writes only what is new."""

import asyncio
import pickle
import random
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce import FolderStore
from quiesce.local import recorded
from quiesce.storage.journal.pickled import ReplyCodec
from tests.unit.participants.local.job import job_attempt
from tests.unit.participants.local.support import TURNS, converse, new_ids


async def three_at_once():
    return await asyncio.gather(converse(), converse(), converse())


@pytest.mark.parametrize(
    ("loop", "conversations", "tool_bytes"),
    [(converse, 1, 0), (three_at_once, 3, 0), (partial(converse, tool_calls=9), 1, 9 * 1200)],
)
async def test_prompt_ids_in_replies_are_stored_about_once(store, loop, conversations, tool_bytes):
    async with job_attempt(store) as first:
        before = await first.play(loop)
        await first.save()
    stored = sum(len(one.outcome.body) for one in first.rollouts.history("g", 0).journal.entries)
    assert stored < TURNS * (2.5 * conversations * len(pickle.dumps(new_ids())) + tool_bytes)
    async with job_attempt(store) as second:
        assert await second.play(loop) == before


async def test_a_save_after_one_more_turn_writes_about_one_turn_even_after_a_restore(tmp_path):
    def files():
        found = (path.stat() for path in tmp_path.glob("snapshot_*/local_rollouts/*"))
        return {one.st_ino: one.st_size for one in found}

    async with job_attempt(FolderStore(tmp_path)) as first:
        playing = first.play(lambda: converse(101))
        await asyncio.sleep(100.5)
        await first.save()
        old = files()
        before = await playing
        await first.save()
    async with job_attempt(FolderStore(tmp_path)) as second:
        after = await second.play(lambda: converse(102))
        await second.save()
    assert sum(size for file, size in files().items() if file not in old) < sum(old.values()) / 20
    async with job_attempt(FolderStore(tmp_path)) as third:
        assert await third.play(lambda: converse(102)) == [*before, after[-1]]


async def test_replies_encoded_against_a_rejected_reply_still_decode_after_a_restore(store):
    async def loop(rejected=None):
        def call():
            return asyncio.sleep(0, shared + random.randbytes(8))

        first = await recorded(0, call, repeat_if=lambda reply: reply == rejected)
        return first, await recorded(1, call)

    shared, results = random.randbytes(5000), [(None, None)]
    for _ in range(3):
        async with job_attempt(store) as living:
            results.append(await living.play(partial(loop, results[-1][0])))
            await living.save()
    firsts, seconds = zip(*results[1:], strict=True)
    assert (len(set(firsts)), len(set(seconds))) == (3, 1)


@given(st.lists(st.lists(st.integers(0, 5), max_size=8), min_size=1, max_size=12), st.data())
def test_replies_decode_exactly_in_any_order_or_not_at_all(recipes, data):
    blocks = [random.Random(seed).randbytes(40 * 3**seed) for seed in range(6)]
    pickles = [b"".join(blocks[number] for number in recipe) for recipe in recipes]
    encoder = ReplyCodec({})
    pairs = [(encoder.encode(pickled, None), pickled) for pickled in pickles]
    lost = data.draw(st.sets(st.sampled_from([reply.id() for reply, _ in pairs]), max_size=1))
    decoder = ReplyCodec({reply.id(): reply for reply, _ in pairs if reply.id() not in lost})
    for reply, pickled in data.draw(st.permutations(pairs)):
        decoded = decoder.decode(reply)
        assert decoded == pickled or (lost and decoded is None)
        decoder.remember(reply, pickled, None)
