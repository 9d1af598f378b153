"""`results.jsonl`, as loaders see it."""

import contextlib
import json

import pytest

from quiesce.batch import results_file
from quiesce.batch.results_file import BatchSummary, ResultsFile, RolloutResult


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
    monkeypatch.setattr(results_file, "MAX_UNSCORED_START_BYTES", 500)  # one task, but not two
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
