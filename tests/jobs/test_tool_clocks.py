"""A call to a tool meets the same time limits as without quiesce, however it responds (H6, H21)."""

import asyncio
import contextlib
from pathlib import Path

import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from quiesce import Job, Tool
from quiesce.participants.gym.protocol import work
from tests.jobs.agents import client
from tests.jobs.drilled_agents import _request
from tests.jobs.model import served, until

LIMIT_S = 4.0
RESPONSES = ("whole", "empty", "silent stream", "busy stream")
LIMITS = ("read", "total", "none")


async def slow_tool(scope, receive, send):
    """Work until the test lets the call end. The response says which headers it had."""
    if scope["type"] != "http":
        return
    request = Request(scope, receive)
    if request.method != "POST":
        await Response(status_code=405)(scope, receive, send)
        return
    task = await request.json()
    folder = Path(task["folder"])
    (folder / f"began {task['response']} {task['limit']}").touch()
    has_ended = (folder / "end").exists

    async def pieces():
        while not has_ended():
            if task["response"] == "busy stream":
                yield b" "
            await asyncio.sleep(0.05)
        yield JSONResponse(list(request.headers)).body

    if task["response"].endswith("stream"):
        response = StreamingResponse(pieces())
    else:
        await until(has_ended)
        is_empty = task["response"] == "empty"
        response = Response(status_code=204) if is_empty else JSONResponse(list(request.headers))
    await response(scope, receive, send)


async def agent(task):
    await client.send(_request("go"))
    read_s, total_s = (LIMIT_S if task["limit"] == it else None for it in ("read", "total"))
    try:
        async with asyncio.timeout(total_s):
            response = await client.post("http://tool/", json=task, timeout=read_s)
    except (TimeoutError, httpx.ReadTimeout):
        return {"reward": 0}
    assert response.status_code == 204 or work.READS_TRAILER not in response.json()
    return {"reward": 1}


@pytest.fixture(autouse=True)
def _model_url(model, monkeypatch):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")


class EmptyCodec:
    def export_session(self, name):
        return None

    def import_session(self, name, state):
        pass

    def drop_session(self, name):
        pass


async def play(model, folder, while_working, *, is_forwarded, **options):
    """Make a call of each kind, which ends after `while_working`. Return the rollouts."""
    tasks = [
        {"folder": str(folder), "response": response, "limit": limit}
        for response in RESPONSES
        for limit in LIMITS
    ]
    with served(slow_tool) if is_forwarded else contextlib.nullcontext() as url:
        tools = {"tool": Tool(None if is_forwarded else slow_tool, url=url, **options)}
        async with Job(folder / "job", agent=agent, model=model.url, tools=tools) as job:
            playing = asyncio.create_task(job.play(1, tasks))
            await until(lambda: len(list(folder.glob("began*"))) == len(tasks))
            await while_working(job)
            (folder / "end").touch()
            rollouts = [one for [one] in await playing]
    in_time = {(one.task["response"], one.task["limit"]) for one in rollouts if one.reward}
    assert in_time == {("busy stream", "read"), *((it, "none") for it in RESPONSES)}
    return rollouts


@pytest.mark.parametrize("mode", ["stateless", "restart_only"])
@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_pause_gives_a_slow_call_no_extra_time(model, tmp_path, is_forwarded, mode):
    async def pause(job):
        async with job.engine.paused("weights"):
            await asyncio.sleep(LIMIT_S + 1)
        await asyncio.sleep(0.2)

    rollouts = await play(model, tmp_path, pause, is_forwarded=is_forwarded, mode=mode)
    # A server elsewhere may have been waiting for the model, which the pause was updating.
    marks = [one.uncertain_times for one in rollouts]
    assert marks == [is_forwarded and not one.reward for one in rollouts]


@pytest.mark.parametrize(
    ("is_forwarded", "options"),
    [
        (False, {}),
        (False, {"codec": EmptyCodec()}),
        (False, {"parallel_calls": True}),
        (True, {}),
        (True, {"mode": "attach"}),
    ],
)
async def test_each_piece_of_a_sessions_stream_restarts_the_read_timeout(
    model, tmp_path, is_forwarded, options
):
    async def wait(_):
        await asyncio.sleep(LIMIT_S + 2)

    rollouts = await play(model, tmp_path, wait, is_forwarded=is_forwarded, **options)
    assert not any(one.uncertain_times for one in rollouts)
