"""A verifier sees the user's variables, and never the policy's URL or key."""

import json

import pytest

from quiesce.integrations.harbor.recorder import TrialRecorder
from quiesce.sandbox import ExecRequest
from tests.jobs.model import Model
from tests.jobs.support import finish, python
from tests.terminal.tasks import CONFIG

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(600)]

VARIABLES = """[environment.env]
OPENAI_BASE_URL = "${OPENAI_BASE_URL}"
[verifier.env]
OPENAI_API_KEY = "${OPENAI_API_KEY}"
"""
VERIFIER = """#!/bin/bash
echo $OPENAI_BASE_URL $OPENAI_API_KEY ${ANTHROPIC_BASE_URL-unset}
echo 1 > /logs/verifier/reward.txt
"""
PROGRAM = """python3 -c "
import json, os, urllib.request
body = json.dumps(dict(messages=[dict(role='user', content='hello')])).encode()
urllib.request.urlopen(os.environ['OPENAI_BASE_URL'] + '/chat/completions', body).read()"
"""


@pytest.mark.parametrize(
    "agent",
    [
        ("--agent", "tests.jobs.terminal_agents:follow", "--openai-base-url", "replace"),
        ("--command", PROGRAM),
    ],
    ids=["function", "program"],
)
def test_a_verifier_gets_the_judge_that_the_user_has_set(tmp_path, agent):
    (tmp_path / "task/tests").mkdir(parents=True)
    (tmp_path / "task/tests/test.sh").write_text(VERIFIER)
    (tmp_path / "task/task.toml").write_text(CONFIG + VARIABLES)
    (tmp_path / "task/instruction.md").write_text("true")
    env = {"OPENAI_BASE_URL": "judge-url", "OPENAI_API_KEY": "judge-key", "POLICY": "policy-key"}
    model = Model()
    with model.running():
        line = ("run", "task", "--model", model.url, "--out", "out", "--api-key-env", "POLICY")
        with python("-m", "quiesce", *line, *agent, cwd=tmp_path, env=env) as process:
            code, _, err = finish(process)
    assert code == 0, err
    result = json.loads(json.loads((tmp_path / "out/results.jsonl").read_text())["result"])
    assert result["verifier_output"] == "judge-url judge-key unset\n"
    assert [headers["authorization"] for _, headers, _ in model.requests] == ["Bearer policy-key"]


async def test_a_trial_does_not_redirect_a_judge_whose_url_begins_like_the_models(tmp_path):
    recorder = TrialRecorder("trial", tmp_path)
    recorder.origin = "http://llm"
    recorder._inner_gateway_url = "http://gateway"
    judges = {"A": "http://llm-judge/v1", "B": "http://llm:8001/v1"}
    call = recorder._redirected(ExecRequest(["true"], env={"MODEL": "http://llm/v1", **judges}))
    assert call.request.env == {"MODEL": "http://gateway/v1", **judges}
