"""Agents and tools that are defined in the trainer's own script reach the workers."""

import pytest

from tests.jobs.support import finish, python

pytestmark = pytest.mark.new_interpreters

SCRIPT = """
import asyncio, httpx, quiesce, trustme  # cryptography puts an odd object into sys.modules
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

{client}
sessions, SCALE = {{}}, 1

async def add(request):
    key = request.headers["x-quiesce-rollout"]
    sessions[key] = sessions.get(key, 0) + 1
    return JSONResponse(sessions[key])

app = Starlette(routes=[Route("/add", add, methods=["POST"])])

async def agent(task{parameter}):
    return SCALE * sum([(await http.post("http://tool/add")).json() for _ in range(task["n"])])

async def main():
    tools = {{"tool": app}}
    async with quiesce.Job("run", agent=agent, model="http://localhost:9", tools=tools) as job:
        print([group[0].reward for group in await job.play(1, [{{"n": 2}}, {{"n": 3}}])])

{guard}SCALE = 2; asyncio.run(main())
"""
CLIENT, GUARD = "http = httpx.AsyncClient()", 'if __name__ == "__main__": '


def run(folder, *, client="", parameter="", guard=""):
    (folder / "train.py").write_text(SCRIPT.format(client=client, parameter=parameter, guard=guard))
    with python("train.py", cwd=folder) as process:
        return finish(process)


@pytest.mark.parametrize(
    "how", [{"parameter": ", http"}, {"client": CLIENT, "guard": GUARD}, {"client": CLIENT}]
)
def test_a_script_runs_its_own_agent_and_tool(tmp_path, how):
    code, output, errors = run(tmp_path, **how)
    assert (code, output) == (0, "[6.0, 12.0]\n")
    [warning] = errors.splitlines()
    assert "no model call" in warning  # This agent calls only its tool.


def test_a_script_with_a_global_connection_is_told_to_add_a_main_guard(tmp_path):
    code, _, err = run(tmp_path, client="import sqlite3; http = sqlite3.connect(':memory:')")
    assert code == 1
    assert '`if __name__ == "__main__":`' in err.splitlines()[-1]


def test_children_that_the_trainer_or_an_agent_forks_can_be_terminated(tmp_path):
    script = """
import quiesce
from tests.jobs.agents import terminate_child

with quiesce.BlockingJob("run", agent=terminate_child, model="http://localhost:9") as job:
    print(job.evaluate([{}])[0][0].reward, terminate_child({}))
"""
    with python("-c", script, cwd=tmp_path) as process:
        assert finish(process)[:2] == (0, "-15.0 -15\n")
