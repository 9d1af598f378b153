"""trl's glue stops a trainer whose first step has recorded nothing."""

import runpy
import sys
from types import SimpleNamespace

import pytest

from quiesce import BlockingJob
from tests.fresh import REPOSITORY
from tests.jobs.model import Model


def test_a_step_without_recorded_rollouts_is_an_error(tmp_path, monkeypatch, caplog):
    # The glue takes only its base class from transformers, which `make test-trl` installs.
    monkeypatch.setitem(sys.modules, "transformers", SimpleNamespace(TrainerCallback=object))
    glue = runpy.run_path(str(REPOSITORY / "examples" / "trl" / "rollouts.py"))
    before, after = SimpleNamespace(global_step=0), SimpleNamespace(global_step=1)
    trainer = SimpleNamespace(state=before, args=SimpleNamespace(seed=0), num_generations=1)
    with (
        Model().running() as model,
        BlockingJob(tmp_path / "run", agent=lambda task: 1.0, model=model.url) as job,
    ):
        rollouts = glue["Rollouts"](job)
        # The trainer bypasses the glue.
        with pytest.raises(RuntimeError, match="rollout_func"):
            rollouts.on_step_end(trainer.args, after, None)
        # The agent bypasses the job's model.
        with pytest.raises(ValueError, match="expected 1, got 0"):
            rollouts(["Ada draws "], trainer)
    assert "no model call was recorded" in caplog.text
