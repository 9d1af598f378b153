"""`quiesce run --rescore` after the tests of a Harbor task were corrected."""

import pytest

from tests.jobs.model import Model
from tests.terminal.support import rows_of, run, write

pytestmark = [pytest.mark.terminal, pytest.mark.timeout(1200)]

AGENT = """
import os, httpx

async def run(task, terminal):
    messages = [dict(content=task["instruction"])]
    async with httpx.AsyncClient(base_url=os.environ["OPENAI_BASE_URL"]) as http:
        for _ in range(2):
            reply = await http.post("/chat/completions", json=dict(messages=messages))
            result = await terminal.exec(task["instruction"])
            messages += [reply.json()["choices"][0]["message"], dict(content=result.output)]
"""


@pytest.mark.parametrize("is_forkable", [False, True])
def test_the_corrected_tests_give_the_reward(tmp_path, is_forkable):
    (tmp_path / "agent.py").write_text(AGENT)
    # Only a retained state can serve an agent whose outputs never repeat.
    command = "echo >> /out" + ("; date +%N" if is_forkable else "")
    rewards = []
    with Model().running() as model:
        options = ["--agent", "agent:run", "--model", model.url]
        options += ["--forkable", "sandbox"] if is_forkable else []
        for lines, more in [(3, ()), (2, ("--rescore",)), (1, ("--rescore",))]:
            write(tmp_path / "tasks/a", f"test $(wc -l < /out) = {lines}", agent=command)
            code, out, err = run(tmp_path, *options, *more)
            assert code == 0, out + err
            rewards.append(rows_of(tmp_path)["a"]["reward"])
    assert (rewards, len(model.requests)) == ([0, 1, 0], 2)
