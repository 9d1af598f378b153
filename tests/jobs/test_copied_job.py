"""A copy of a job's folder leaves the original's sessions alone, and opens its own."""

import json
import shutil

import pytest

from tests.jobs import attached_agents, environment_agents
from tests.jobs.model import Model, served, wait_until
from tests.jobs.support import descendants, finish, python, wait_until_gone

TRAINER = """
import asyncio, json, sys
import quiesce
from tests.jobs import attached_agents, environment_agents

async def main(kind, model, service):
    if kind == "tool":
        tools = {service: quiesce.Tool(url=service, mode="attach")}
        job = quiesce.Job("job", agent=attached_agents.agent, model=model, tools=tools)
        tasks = attached_agents.tasks(model, service, service, ["id", "id keyed"])
    else:
        job = quiesce.Job("job", agent=environment_agents.agent, model=model)
        tasks = environment_agents.tasks(model, service, ["attached", "async_attached"])
    async with job:
        print(json.dumps([(one.reward, one.ran_again) for [one] in await job.play(1, tasks)]))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(
    ("kind", "is_touched"), [("object", False), ("object", True), ("tool", False)]
)
def test_a_backup_opens_new_sessions_and_the_renamed_original_keeps_its_own(
    kind, is_touched, tmp_path
):
    service = attached_agents.Service() if kind == "tool" else environment_agents.Service()
    service.tally = environment_agents.TALLY
    with Model().running() as model, served(service.app) as url:
        line = "-c", TRAINER, kind, model.url, url

        def kill_at(turn):
            model.holds = lambda _, now: now == turn
            with python(*line, cwd=tmp_path / "original") as process:
                wait_until(lambda: len(model.held) == 2 or process.poll() is not None)
                assert process.poll() is None, finish(process)
                servers = descendants(process.pid)
                process.kill()
                finish(process)
                wait_until_gone(servers)
            wait_until(lambda: not model.held)

        def rows_in(folder):
            with python(*line, cwd=folder) as process:
                code, out, err = finish(process)
            assert code == 0, err
            return json.loads(out)

        (tmp_path / "original").mkdir()
        kill_at(1)
        shutil.copytree(tmp_path / "original", tmp_path / "backup")
        kill_at(3)
        model.release()
        assert rows_in(tmp_path / "backup") == [[1, True]] * 2
        if is_touched:  # That loses the evidence, but the job still closes its old sessions.
            for path in (tmp_path / "original/job").rglob("*"):
                path.chmod(path.stat().st_mode)
        renamed = (tmp_path / "original").rename(tmp_path / "renamed")
        assert rows_in(renamed) == [[1, is_touched]] * 2
    assert not service.sessions
