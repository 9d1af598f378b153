"""Imports are most of the CPU time of a start, so each process loads only the code that it runs."""

import json

import pytest

from tests.jobs.support import finish, python

pytestmark = pytest.mark.new_interpreters

TRAINER = """
import asyncio, json, sys
import quiesce

def own_modules():
    return [name.removeprefix("quiesce.") for name in sys.modules if name.startswith("quiesce.")]

def libraries():
    return [name for name, module in sys.modules.items() if module and "quiesce" not in name]

async def tool(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": json.dumps(own_modules()).encode()})

async def agent(task, http):
    messages = [{"role": "user", "content": "hello"}]
    await http.post(f"{task['model']}/v1/chat/completions", json={"messages": messages})
    in_tool = (await http.post("http://tool/modules")).json()
    return {"reward": 1, "agent": own_modules(), "tool": in_tool, "libraries": libraries()}

async def main(model):
    options = {"agent_options": {"write_ahead": True}, "policy_options": {"reset_cache": False}}
    async with quiesce.Job("job", agent=agent, model=model, tools={"tool": tool}, **options) as job:
        [[rollout]] = await job.play(1, [{"model": model}])
    print(json.dumps({**rollout.result, "trainer": own_modules()}))

if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
"""
UNUSED = (
    "query.saved",
    "sandboxes.backends.port",
    "servers.policy.tokens.sglang",
    "servers.policy.tokens.vllm",
    "sandboxes.program.server",
    "sandboxes.terminal.commands",
    "participants.histories.conversation",
    "participants.local.run",
    "participants.local.sessions",
)
UNUSED_LIBRARIES = ("httpx._main", "importlib.metadata", "pygments", "rich")
ONLY_IN_SERVERS = (
    "replay.scheduler",
    "servers.hold",
    "servers.policy.server",
    "servers.resource.sessions",
    "servers.runs.server",
    "participants.gym.saved",
)
ONLY_IN_TRAINER = (
    "engine",
    "monitoring",
    "query",
    "participants.controller",
    "participants.gym.participant",
    "participants.histories",
)


def test_the_processes_of_a_plain_job_import_only_what_they_need(tmp_path, model, monkeypatch):
    # With this variable, which older pytest lacks, `tests.quick_start` leaves out some imports.
    monkeypatch.delenv("PYTEST_VERSION", raising=False)
    (tmp_path / "train.py").write_text(TRAINER)
    with python("train.py", model.url, cwd=tmp_path) as process:
        code, out, err = finish(process)
    assert code == 0, err
    loaded = json.loads(out)

    assert not set(loaded["trainer"]) & {*UNUSED, *ONLY_IN_SERVERS}
    for server in ("agent", "tool"):  # Each has all modules of the supervisor that forked it.
        assert not set(loaded[server]) & {*UNUSED, *ONLY_IN_TRAINER}
        assert set(loaded[server]) >= set(ONLY_IN_SERVERS)
    assert set(loaded["trainer"]) >= set(ONLY_IN_TRAINER)
    # A worker patches httpx2 where it is installed, and that reads its own version.
    excused = {"importlib.metadata"} if "httpx2" in loaded["libraries"] else set()
    assert set(loaded["libraries"]) & set(UNUSED_LIBRARIES) == excused
