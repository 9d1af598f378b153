"""An agent with a second judge gets the rewards of plain Python, as it did under 0.2.0."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from tests.jobs.model import served
from tests.released import HERE
from tests.released.jobs import running
from tests.released.model import Model

PROGRAM = "fallback_judge.py"
ERRORS = {
    "retired": (404, "The model `first` does not exist."),
    "overloaded": (503, "The server is overloaded."),
    "quota": (429, "You exceeded your current quota, please check your plan and billing details."),
}


@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.usefixtures("forked_interpreters")
def test_the_second_judge_gives_the_rewards(error: str, tmp_path: Path) -> None:
    status, message = ERRORS[error]
    refusal = JSONResponse({"error": {"message": message}}, status)
    shutil.copy(HERE / "user_code" / PROGRAM, tmp_path)
    model = Model()
    with (
        served(Starlette(routes=[Route("/v1/chat/completions", refusal)])) as address,
        running(tmp_path, [PROGRAM], model, FIRST_JUDGE=f"{address}/v1") as job,
    ):
        job.finish()
    rewards = json.loads((tmp_path / "rewards.json").read_text())
    assert all(rewards["plain"])
    assert rewards["job"] == rewards["plain"]
    # Each answer and each verdict is generated once in plain Python, and once in the job.
    assert {model.answered.count(call) for call in model.answered} == {2}
