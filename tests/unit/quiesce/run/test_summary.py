"""`summary.json`."""

import errno
import json
from pathlib import Path

import pytest

from quiesce.run.rollout_result import RolloutResult
from quiesce.run.summary import SUMMARY_FILE, BatchSummary
from tests.fresh import REPOSITORY


def test_a_full_disk_leaves_the_earlier_summary(tmp_path, monkeypatch):
    def write_nothing(path, _):
        path.write_bytes(b"")
        raise OSError(errno.ENOSPC, "No space left on device")

    BatchSummary(samples=1).write(tmp_path, {})
    monkeypatch.setattr(Path, "write_text", write_nothing)
    with pytest.raises(OSError, match="No space"):
        BatchSummary(samples=1).write(tmp_path, {})
    assert json.loads((tmp_path / SUMMARY_FILE).read_text())["tasks"] == 0


def summary_of(*tasks, **options):
    """Sum up tasks whose rows are rewards, or the columns in which they differ from a success."""
    summary = BatchSummary(len(tasks[0]), **options)
    for index, rows in enumerate(tasks):
        common = {"id": "p", "task_index": index, "status": "ok", "task": "{}", "result": "{}"}
        columns = (row if isinstance(row, dict) else {"reward": row} for row in rows)
        summary.add([RolloutResult(sample=n, **common | row) for n, row in enumerate(columns)])
    return summary


REPAIRED = {"reward": 1.0, "resampled": 1}
FAILED = {"status": "failed", "end": "agent_error"}


def test_a_repaired_run_shows_both_scores_and_their_difference():
    summary = summary_of(*[[REPAIRED, 1, 0]] * 3, *[[1, 1, 0]] * 3, *[[1, 0, 0]] * 3, [0, 0, 0])
    manual = (REPOSITORY / "docs/reference/results.md").read_text()
    assert "\n".join([*summary.lines({})][:5]) in manual
    facts = summary.facts({})
    assert (facts["mean_reward"], facts["mean_with_retries"]) == pytest.approx((0.4, 0.5))
    assert facts["pass_at_k_with_retries"][1] == pytest.approx(0.5)


@pytest.mark.parametrize("other", [FAILED, FAILED | {"end": "lost"}, {"end": "left_out"}, {}])
def test_both_means_cover_the_same_samples_if_a_retry_has_no_reward(other):
    summary = summary_of([REPAIRED, other | {"resampled": 1}], [1, FAILED], failed_reward=-1)
    assert (summary.mean_reward, summary.mean_with_retries) == (-0.5, 0)
    assert summary.details()["with retries"].endswith(" 0.5")


@pytest.mark.parametrize("row", [{"end": "left_out"}, FAILED | {"end": "lost"}])
def test_a_retry_that_is_left_out_is_shown_to_count_as_its_failure(row):
    summary = summary_of([REPAIRED, row | {"resampled": 1}, row, 1])
    assert (summary.count, summary.mean_with_retries) == (3, pytest.approx(2 / 3))
    assert "count 1 of these as failed" in summary.details()["left out"]
    assert "failed" not in summary_of([REPAIRED, row]).details()["left out"]


def test_retries_that_leave_no_failure_have_a_mean_beside_negative_rewards():
    summary = summary_of([REPAIRED, -2])
    assert (summary.mean_reward, summary.mean_with_retries) == (None, -0.5)
    assert "with retries" in summary.details()
