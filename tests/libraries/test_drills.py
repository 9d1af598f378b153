"""Agents with their own clients, processes and files behave as without quiesce, through a kill."""

from pathlib import Path

import pytest

from quiesce.testing import ToolCall
from tests.environments.drill import drill_against_plain_python

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(900)]

COMMANDS = ["printf x >> log; pwd", "printf y >> log", "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"]
# The model's replies, and the answer that they lead to.
AGENTS = {
    "python_in_a_temporary_file": (["undefined", "print(1)", "print(2)"], "2"),
    "shell_in_a_folder_with_a_random_name": ([*["printf x >> log"] * 2, "cat log"], "xx"),
    "dspy_with_a_database": (
        ["create table t(n)", "insert into t values(7)", "select n from t"],
        "[(7,)]",
    ),
    "math_verify_in_a_blocking_agent": (["$1$", "$0.7$", "$0.75$"], "True"),
    "mcp_over_stdio": (["a", "b", "c"], "a b c"),
    "litellm_with_the_messages_api": (["a", "b", "c"], "C"),
    "mini_swe_agent": ([ToolCall("bash", command=command) for command in COMMANDS], "xy"),
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("name", "kind"), [(name, kind) for name in AGENTS for kind in ("job", "run")]
)
def test_an_agent_keeps_its_reward_and_every_reply(tmp_path, name, kind):
    replies, answer = AGENTS[name]
    tasks = [{"prompt": prompt, "answer": answer} for prompt in ("Begin.", "Start.")]
    job = {"agent": f"library_agents:{name}", "tasks": tasks}
    results = drill_against_plain_python(
        tmp_path, [*replies, "Done."], kills=[2], path=Path(__file__).parent, kind=kind, **job
    )
    assert results == [{"reward": 1}] * len(tasks)
