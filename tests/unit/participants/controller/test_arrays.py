"""Packed rows, rows of arrays and batches hold the same samples as plain rows."""

import math
import tracemalloc

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.controller import packed_batch, padded_batch, trajectories
from quiesce.jobs.results import Rollout
from quiesce.participants.controller.arrays import with_arrays
from quiesce.participants.controller.marks import MARKS, marks_of
from quiesce.participants.controller.training_rows import assemble
from quiesce.participants.data_plane import packed
from quiesce.participants.data_plane.tokens import PrefixTree
from tests.unit.participants.controller.support import opened, tasks
from tests.unit.participants.controller.token_rows import (
    GROWING,
    Call,
    assembled,
    reply_of,
    rollouts,
    row,
)

SUMMARIZED = ([1, 2], [8]), ([5], [6, 7])


def listed(batch):
    return {name: values.tolist() for name, values in batch.items()}


def samples(row):
    return repr(trajectories(row, need_logprobs=False))


@given(rollouts([None, None, "logprobs", "token_ids", "prompt_token_ids"]), st.integers(1, 4))
def test_packed_calls_give_the_same_row_and_samples(calls, min_packed):
    captured = [packed.unpack_row(call.captured(number)) for number, call in enumerate(calls)]
    plain, tree = assembled(captured), PrefixTree()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(packed, "MIN_PACKED", min_packed)
        made = assemble([packed.pack_row(call, tree) for call in captured], reply_of(captured))
        stored = packed.pack_row({**made, "rollout": "p0_g0"}, tree)
    assert repr(packed.unpack_row(stored)) == repr(plain)
    assert samples(stored) == samples(with_arrays(stored)) == samples(plain)


def test_a_padded_batch_has_a_line_for_each_sequence():
    rows = [row(*GROWING), {"masked": "tools"}, row(*SUMMARIZED) | {"reward": 0.5}]
    assert listed(padded_batch(rows, pad_id=99)) == {
        "input_ids": [[1, 2, 8, 3, 8, 16, 24], [1, 2, 8, *[99] * 4], [5, 6, 7, *[99] * 4]],
        "attention_mask": [[1] * 7, [1, 1, 1, 0, 0, 0, 0], [1, 1, 1, 0, 0, 0, 0]],
        "position_ids": [[*range(7)], [0, 1, 2, 0, 0, 0, 0], [0, 1, 2, 0, 0, 0, 0]],
        "loss_mask": [[0, 0, 1, 0, 1, 1, 1], [0, 0, 1, 0, 0, 0, 0], [0, 1, 1, 0, 0, 0, 0]],
        "logprobs": [
            [0, 0, -1, 0, -101, -102, -201],
            [0, 0, -1, 0, 0, 0, 0],
            [0, -101, -102, 0, 0, 0, 0],
        ],
        "policy_versions": [[-1, -1, 4, 5, 5, 5, 6], [-1, -1, 4, *[-1] * 4], [-1, 5, 5, *[-1] * 4]],
        "calls": [[-1, -1, 0, 1, 1, 1, 2], [-1, -1, 0, *[-1] * 4], [-1, 1, 1, *[-1] * 4]],
        "lengths": [7, 3, 3],
        "prompt_lengths": [2, 2, 1],
        "row_indices": [0, 2, 2],
        "rewards": [1, 0.5, 0.5],
        "rolled_back": [[False] * 7] * 3,
        "shared": [[False] * 7] * 3,
        **{f"is_{mark}": [False] * 3 for mark in MARKS},
    }


def test_a_batch_marks_the_sampled_tokens_of_a_call_and_every_sequence_of_a_row():
    marks = {
        "rolled_back": [0, 1, 0],
        "shared": [1, 0, 0],
        "finish_reason": '["stop", "stop", "stop length"]',
        "attempts": 2,
        "regenerated_at": [0],
    }
    batch = listed(padded_batch([row(*GROWING) | marks, row(*SUMMARIZED) | {"end": "timeout"}]))
    assert batch["rolled_back"][0] == [0, 0, 0, 0, 1, 1, 0]
    assert batch["shared"][0] == [0, 0, 1, 0, 0, 0, 0]
    assert {mark: batch[f"is_{mark}"] for mark in MARKS if any(batch[f"is_{mark}"])} == {
        "failed": [0, 1, 1],
        **{mark: [1, 0, 0] for mark in ("truncated", "rolled_back", "started_over", "regenerated")},
    }


@given(st.lists(rollouts([None]), max_size=3), st.sampled_from(["left", "right"]))
def test_a_packed_batch_is_a_padded_one_without_its_padding(rollouts, side):
    rows = [row(*calls) for calls in rollouts]
    flat, padded = packed_batch(rows), padded_batch(rows, side=side, length=40)
    is_token = padded.pop("attention_mask") == 1
    assert is_token[:, 0 if side == "right" else -1].all()
    assert flat.pop("cu_seqlens").tolist() == [0, *np.cumsum(padded["lengths"])]
    assert listed(flat) == listed({k: v[is_token] if v.ndim == 2 else v for k, v in padded.items()})
    assert all(v.flags.c_contiguous and v.flags.writeable for v in (flat | padded).values())


def test_a_sequence_is_never_truncated():
    with pytest.raises(ValueError, match="has 7 tokens, and length is 6"):
        padded_batch([row(*GROWING)], length=6)


@pytest.mark.parametrize("wrong", [{"p0_g0": {}}, [[{}]]])
def test_a_dict_of_rows_or_a_list_of_groups_raises_a_clear_error(wrong):
    with pytest.raises(ValueError, match="not a training row or a rollout"):
        packed_batch(wrong)


def test_missing_logprobs_and_rewards_become_nan_if_logprobs_are_not_needed():
    without = row(Call([1], [[8]], "logprobs"))
    del without["reward"]
    batch = packed_batch([without], need_logprobs=False)
    assert batch["loss_mask"].tolist() == [0, 1]
    assert math.isnan(batch["logprobs"][1])
    assert math.isnan(batch["rewards"][0])


def test_a_row_of_arrays_has_the_same_types_at_any_length():
    for ids in ([], [1], [1] * 100):
        given = {"prompt_token_ids": ids, "token_ids": ids, "logprobs": [0.5] * len(ids)}
        made = with_arrays(packed.pack_row(given, PrefixTree()))
        assert [np.asarray(it).dtype.name for it in made.values()] == ["int64", "int64", "float64"]
        assert {name: it.tolist() for name, it in made.items()} == given


async def test_a_step_gives_the_same_rows_as_arrays():
    _, steps = opened()
    plain, arrays = await steps.play(1, tasks(1)), await steps.play(1, tasks(1), arrays=True)
    assert all(isinstance(one["restored_at"], np.ndarray) for one in arrays)
    assert plain == [{k: np.asarray(v).tolist() for k, v in one.items()} for one in arrays]


@pytest.mark.parametrize(
    ("column", "is_doubtful"),
    [("uncertain_turns_at", True), ("repeated_effects_at", False), ("restored_at", False)],
)
def test_a_rollout_is_doubtful_if_its_tokens_or_its_reward_may_be_wrong(column, is_doubtful):
    row = {"rollout": "p0_g0", "result": "1", column: [2]}
    assert Rollout.of(row, {}).doubtful == is_doubtful
    assert marks_of(row)[column.removesuffix("_at")]


@pytest.mark.parametrize("make_batch", [padded_batch, packed_batch])
def test_a_batch_takes_little_memory_beyond_its_arrays(make_batch):
    turns = [([7] * 2000, [8] * 50), *[([3] * 100, [8] * 50)] * 5]
    calls, context = [], []
    for read, sampled in turns:
        calls.append(([*context, *read], sampled))
        context = [*context, *read, *sampled]
    rows = [packed.pack_row(row(*calls), PrefixTree())] * 200

    tracemalloc.start()
    try:
        batch = make_batch(rows)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert batch["lengths"].tolist() == [len(context)] * 200
    assert peak < 1.25 * sum(each.nbytes for each in batch.values())
