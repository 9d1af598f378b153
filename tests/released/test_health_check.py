"""A thread that samples from the model in a step, as a health check, fails no rollout."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.released import HERE
from tests.released.jobs import running
from tests.released.model import Model

PROGRAM = "health_check.py"


@pytest.mark.usefixtures("forked_interpreters")
def test_the_rollouts_get_the_rewards_of_plain_python(tmp_path: Path) -> None:
    shutil.copy(HERE / "user_code" / PROGRAM, tmp_path)
    model = Model()
    with running(tmp_path, [PROGRAM], model) as job:
        job.finish()
    rewards = json.loads((tmp_path / "rewards.json").read_text())
    assert rewards["job"] == rewards["plain"]
    # Each answer is generated once in plain Python, and once in the job.
    assert {model.answered.count(call) for call in model.answered if call[0] != "ping"} == {2}
