"""The groups that a job returns for a step."""

import pytest

from quiesce.jobs.results import FailedReward, groups_of


@pytest.mark.parametrize(("turns", "warnings"), [([0, 0], 1), ([0, 3], 0), ([], 0)])
def test_a_step_without_any_recorded_model_call_warns(turns, warnings, caplog):
    row = {"group": "p0", "prompt": 0, "result": "1"}
    rows = [row | {"rollout": f"p0_g{n}", "turns": count} for n, count in enumerate(turns)]
    groups_of(rows, {"p0": {}}, FailedReward())
    assert len(caplog.records) == warnings
