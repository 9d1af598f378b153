"""`results.jsonl`, as loaders see it."""

import contextlib
import json
import os

import pytest
from msgspec.structs import replace

from quiesce.run import results_file
from quiesce.run.results_file import ResultsFile
from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import BatchSummary


def results_of(index, rewards):
    return [
        RolloutResult(
            id=f"p{index}_g{n}", task_index=index, sample=n, status="ok", reward=r, task="{}"
        )
        for n, r in enumerate(rewards)
    ]


def opened(folder):
    return contextlib.closing(ResultsFile(folder, BatchSummary(samples=2)))


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("scored", "order"),
    [({3, 4}, [3, 0, 1, 2, 4]), ({1, 4}, [0, 1, 2, 3, 4]), (set(), [0, 1, 2, 3, 4])],
)
def test_a_reward_is_moved_up_only_if_a_loader_would_miss_it(
    tmp_path, monkeypatch, scored, order, restarts
):
    monkeypatch.setattr(results_file, "MAX_UNSCORED_START_BYTES", 900)  # one task, but not two
    with opened(tmp_path) as results:
        for index in range(5):
            results.add(results_of(index, [None, 1.0 if index in scored else None]))
        if not restarts:
            results.move_a_reward_to_the_start()
    with opened(tmp_path) as results:
        if restarts:
            results.move_a_reward_to_the_start()
        assert len(results.finished) == 5
    lines = (tmp_path / results_file.RESULTS_FILE).read_text().splitlines()
    assert [json.loads(line)["id"] for line in lines] == [
        f"p{index}_g{sample}" for index in order for sample in (0, 1)
    ]


def failed(result):
    return replace(result, status="failed", end="agent_error", reward=None)


def test_retrying_keeps_the_good_siblings_across_restarts(tmp_path):
    with opened(tmp_path) as results:
        for index in range(3):
            good, bad = results_of(index, [0.25, 0.25])
            results.add([good, failed(bad) if index else bad])
    ResultsFile(tmp_path, BatchSummary(samples=2), retry_failed=True)  # It is killed at once.
    for index in (2, 1):
        with opened(tmp_path) as results:
            assert results.samples_to_play(index) == [1]
            assert results.samples_to_play(3) == [0, 1]
            results.add(results_of(index, [0, 1])[1:])
    lines = map(json.loads, (tmp_path / results_file.RESULTS_FILE).read_text().splitlines())
    assert [(line["id"], line["reward"], line["attempts"]) for line in lines][2:] == [
        ("p2_g0", 0.25, 1),
        ("p2_g1", 1, 2),
        ("p1_g0", 0.25, 1),
        ("p1_g1", 1, 2),
    ]
    assert os.listdir(tmp_path) == [results_file.RESULTS_FILE]


def test_the_summary_counts_what_has_no_reward_and_what_it_mixes(tmp_path):
    with opened(tmp_path) as results:
        for index, model in enumerate(["small", "small", "large", "large"]):
            first, second = results_of(index, [1.0, None])
            first = replace(first, model=model, turns=1, sampling="{}")
            results.add([first, second if index else failed(second)])
    facts = results.summary.facts({})
    assert (facts["failed"], facts["unscored"]) == (1, 3)
    assert (facts["models"], facts["sampling"]) == ({"small": 2, "large": 2}, {"{}": 4})
    printed = "\n".join(results.summary.lines({"turns_redone": 0, "start_overs": 0}))
    assert "4 of 8 samples as reward 0" in printed
    assert "small in 2; large in 2" in printed


def test_only_the_chosen_tasks_are_retried(tmp_path):
    with opened(tmp_path) as results:
        for index in range(2):
            results.add([replace(one, status="failed") for one in results_of(index, [None, None])])
    summary = BatchSummary(samples=2)
    summary.chosen = {1}
    retrying = ResultsFile(tmp_path, summary, retry_failed=True)
    with contextlib.closing(retrying):
        assert (list(retrying.finished), list(retrying.being_retried)) == ([0], [1])


@pytest.mark.parametrize(
    ("end", "turns", "mean"),
    [("timeout", 0, 0.5), ("task_error", 1, 0.5), ("task_error", 0, 1), ("lost", 0, 1)],
)
def test_a_retried_rollout_still_counts_if_it_was_a_sample(tmp_path, end, turns, mean):
    first, second = results_of(0, [1.0, 1.0])
    with opened(tmp_path) as results:
        results.add([first, replace(second, status="failed", reward=None, end=end, turns=turns)])
    with contextlib.closing(ResultsFile(tmp_path, BatchSummary(2), retry_failed=True)) as results:
        results.add([second])
    assert results.summary.mean_reward == mean


@pytest.mark.parametrize("outage", [{"end": "lost"}, {"end": "damaged"}, {"error": "Given up: x"}])
def test_an_outage_is_in_no_score(outage):
    lost = RolloutResult(id="", task_index=0, sample=1, status="failed", task="{}", **outage)
    summary = BatchSummary(2)
    summary.add([*results_of(0, [1.0]), lost])
    summary.add(results_of(1, [1.0, 0.0]))
    assert (summary.mean_reward, summary.standard_error) == pytest.approx((2 / 3, 2 / 9))
    assert (summary.pass_at_k, summary.outages) == ({1: 2 / 3, 2: 1}, 1)


def test_a_failure_never_passes_and_an_agent_without_rewards_has_no_score():
    summary = BatchSummary(1, pass_reward=0)
    summary.add([failed(*results_of(0, [None]))])
    assert (summary.mean_reward, summary.pass_at_k) == (0, {1: 0})
    summary.add(results_of(1, [None]))
    assert (summary.mean_reward, summary.pass_at_k) == (None, {})


def test_the_lines_of_an_earlier_release_are_no_mix(tmp_path):
    with opened(tmp_path) as results:
        for index, (model, code) in enumerate([("", ""), ("new", "first-second")]):
            rows = results_of(index, [1.0, 1.0])
            results.add([replace(one, model=model, agent_digest=code, turns=1) for one in rows])
    printed = "\n".join(results.summary.lines({"turns_redone": 0, "start_overs": 0}))
    assert "new (not recorded for 2 rollouts)" in printed
