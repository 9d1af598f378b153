"""Turning a rollout's replies into training sequences, through capture and assembly."""

from __future__ import annotations

import itertools
import math

import pytest
from hypothesis import given

from quiesce.controller import Trajectory, trajectories, trajectory
from quiesce.storage.upgrade import upgraded
from tests.unit.participants.controller.token_rows import (
    GROWING,
    Call,
    assembled,
    rollouts,
    row,
)

RELEASED_COLUMNS = {
    "prompt_token_ids", "prompt_lengths", "token_ids", "choice_lengths", "logprobs", "missing",
    "nonfinite_at", "nonfinite", "policy_version", "prompt_chars", "completion_chars",
}  # fmt: skip


def test_tokens_written_by_the_environment_are_masked():
    made = trajectory(row(*GROWING))
    assert made == Trajectory([1, 2], [8, 3, 8, 16, 24], [-1, 0, -101, -102, -201], [1, 0, 1, 1, 1])
    assert (made.policy_versions, made.calls) == ([4, 5, 5, 5, 6], [0, 1, 1, 1, 2])
    assert trajectories(row(*GROWING)) == [made]


def test_rows_of_the_last_release_give_the_same_trajectory():
    now = row(*GROWING)
    then = {name: now[name] for name in (*RELEASED_COLUMNS, "turns")}
    assert (trajectory(then), trajectory(then).policy_versions) == (
        trajectory(now),
        [4, 5, 5, 5, 6],
    )
    del then["policy_version"]
    assert trajectory(then).policy_versions == []


def test_a_restored_rollout_may_begin_with_rows_of_the_last_release():
    captured = [Call(prompt, [ids]).captured(n) for n, (prompt, ids) in enumerate(GROWING)]
    captured[0] = {name: captured[0][name] for name in RELEASED_COLUMNS}
    made = trajectory(assembled([upgraded("token row", call) for call in captured]))
    assert (made, made.policy_versions) == (trajectory(row(*GROWING)), [4, 5, 5, 5, 6])


def test_one_sequence_is_refused_for_a_rewritten_history():
    with pytest.raises(ValueError, match=r"p0_g0: call 1 .* trajectories\(row\)"):
        trajectory(row(([1, 2], [8]), ([1, 2, 9, 3], [8])))


@pytest.mark.parametrize("function", [trajectory, trajectories])
@pytest.mark.parametrize("lacks", ["prompt_token_ids", "token_ids"])
def test_a_row_without_a_usable_call_is_refused(function, lacks):
    with pytest.raises(ValueError, match="p0_g0: no call has both token ids and prompt ids"):
        function(row(Call([1], [[8]], lacks)))


def test_a_masked_row_has_no_sequences():
    assert trajectories({"rollout": "p0_g0", "masked": "model_server"}) == []


@pytest.mark.parametrize("released", [False, True])
def test_a_reply_without_logprobs_does_not_shift_later_logprobs(released):
    made = row(Call([1, 2], [[8]], "logprobs"), *GROWING[1:])
    made = {name: made[name] for name in (*RELEASED_COLUMNS, "turns")} if released else made
    assert trajectory(made).logprobs == [0, 0, -101, -102, -201]
    assert trajectory(made).mask == [0, 0, 1, 1, 1]


def test_a_trainer_may_compute_the_logprobs_itself():
    made = row(Call([1], [[8]], "logprobs"))
    with pytest.raises(ValueError, match="need_logprobs=False"):
        trajectories(made)
    for one in (trajectory(made), *trajectories(made, need_logprobs=False)):
        assert (one.mask, list(map(math.isnan, one.logprobs))) == ([1], [True])


def test_a_sub_agent_does_not_split_its_parents_sequence():
    made = trajectories(row(([1], [8]), ([2], [9]), ([2, 9, 3], [9]), ([1, 8, 4], [8])))
    assert [one.calls for one in made] == [[0, 3, 3], [1, 2, 2]]


def test_equal_placeholders_of_different_images_are_different_contexts():
    first = Call([1], [[8]], images=("cat",))
    same, other = (Call([1, 8, 1], [[9]], images=(name, "owl")) for name in ("cat", "dog"))
    assert [one.images for one in trajectories(row(first, same))] == [["cat", "owl"]]
    assert [one.images for one in trajectories(row(first, other))] == [["cat"], ["dog", "owl"]]


# -- any mix of replies ----------------------------------------------------------------------------


@given(rollouts([None, None, "logprobs", "token_ids", "prompt_token_ids"]))
def test_ids_mask_logprobs_and_versions_line_up(calls):
    sampled = [
        (call.prompt + ids[: at + 1], call.logprob(number, index, at), call.version(number, at))
        for number, call in enumerate(calls)
        for index, ids in enumerate(call.choices)
        for at in range(len(ids))
        if call.lacks is None and at != call.nan_at
    ]
    made, trained = row(*calls), []
    for one in trajectories(made):
        columns = one.completion_ids, one.mask, one.logprobs, one.policy_versions, one.calls
        for at, (_, mask, logprob, version, call) in enumerate(zip(*columns, strict=True)):
            if mask:
                trained.append((one.prompt_ids + one.completion_ids[: at + 1], logprob, version))
                assert call == -logprob // 100
            else:
                assert logprob == 0
    assert sorted(trained) == sorted(sampled)
    stand_ins = [at for at, logprob in enumerate(made["logprobs"]) if logprob == -9999]
    assert made["nonfinite_at"] == stand_ins


@given(rollouts([None]))
def test_there_are_as_few_sequences_as_possible(calls):
    """By Dilworth's theorem, the minimum is the size of the largest set of generations in which
    no two can share a sequence.
    """
    generations = [
        (call.prompt, call.prompt + ids) for call in calls for ids in call.choices if ids
    ]

    def can_share(one, other):
        return any(b[0][: len(a[1])] == a[1] for a, b in ((one, other), (other, one)))

    least = max(
        size
        for size in range(1, len(generations) + 1)
        for some in itertools.combinations(generations, size)
        if not any(itertools.starmap(can_share, itertools.combinations(some, 2)))
    )
    assert len(trajectories(row(*calls))) == least
