"""Claude Code and Codex each play a rollout on a real vLLM, and all of it can be trained on."""

from __future__ import annotations

import pytest

from quiesce import CommandAgent, Job
from tests.model_servers.servers import CONTEXT_TOKENS, Servers
from tests.programs import harnesses

pytestmark = harnesses.NEEDS_HARNESSES
END_OF_TEXT = 2


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("vllm"), CONTEXT_TOKENS) as servers:
        yield servers.url("reasoning")


# The model splits a word unusually, so its reply changes when it is tokenized again.
@pytest.mark.parametrize(("mode", "sequences"), [("auto", 2), ("append_only", 1)])
@pytest.mark.parametrize("harness", ["claude_code", "codex"])
async def test_a_rollout_has_a_complete_row(harness, mode, sequences, model, tmp_path):
    (image := tmp_path / "image").mkdir()
    options, paths = harnesses.options(harness, image), [harnesses.INSTALLED, harnesses.NODE]
    del options["sandbox"]
    agent = CommandAgent(
        options["command"], image=image, read_only=paths, check="grep dry report", options=options
    )
    policy = {"token_mode": mode}
    async with Job(
        tmp_path / "run", agent=agent, model=model, group_size=1, policy_options=policy
    ) as job:
        [[rollout]] = await job.play(1, [{"task": "Write the weather report."}])
    row = rollout.row
    assert rollout.reward == 1
    assert row["turns"] == list(row["token_ids"]).count(END_OF_TEXT) == 2
    assert len(rollout.trajectories) == sequences
    trained = sum(sum(trajectory.mask) for trajectory in rollout.trajectories)
    assert trained == len(row["token_ids"]) == sum(logprob < 0 for logprob in row["logprobs"])
