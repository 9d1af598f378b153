"""A call to a tool meets the same time limits as without quiesce, however it responds."""

import asyncio
import contextlib
import time
from pathlib import Path

import aiohttp
import httpx
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse

from quiesce import Job, Tool
from quiesce.participants.gym.protocol import work
from quiesce.servers.agent import hidden_progress
from tests.jobs.agents import client
from tests.jobs.drilled_agents import _request
from tests.jobs.model import served, until

pytestmark = pytest.mark.sampled(6)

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
    assert not any(one.doubtful for one in rollouts)


@pytest.mark.parametrize(
    ("is_forwarded", "options"),
    [
        (False, {}),
        (False, {"codec": EmptyCodec()}),
        (False, {"parallel_calls": False}),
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


def _head(**headers):
    pairs = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
    return {"type": "http.response.start", "status": 200, "headers": pairs}


def _piece(body=b"", *, is_last=False):
    return {"type": "http.response.body", "body": body, "more_body": not is_last}


END = _piece(b"ok", is_last=True)
# The messages that an app sends, with its waits in between, and the body that a client gets.
SCRIPTS = {
    "capitals": ([_head(Content_Length="2"), END], "ok"),
    "a relayed report": ([_head(x_quiesce_work="0.1 0.1"), END], "ok"),
    "late headers": ([0.6 * LIMIT_S, _head(), 0.6 * LIMIT_S, END], "ok"),
    "a slow body": ([_head(content_length="9"), *[1, _piece(b"x")] * 7, END], "xxxxxxxok"),
    "a background task": ([_head(content_length="2"), END, LIMIT_S + 2], "ok"),
    "empty pieces": ([_head(), *[1, _piece()] * 7, END], "timeout"),
    "a late silence": ([_head(), _piece(b"x"), LIMIT_S + 2, END], "timeout"),
}


async def scripted_tool(scope, receive, send):
    if scope["type"] == "http":
        script, _ = SCRIPTS[scope["path"][1:] if scope["method"] == "POST" else "capitals"]
        for item in script:
            await (send(item) if isinstance(item, dict) else asyncio.sleep(item))


async def read_script(task, url="http://tool"):
    url = f"{url}/{task['script']}"
    try:
        if task["client"] == "httpx":
            async with httpx.AsyncClient(timeout=LIMIT_S, verify=False) as http:
                return (await http.post(url)).text
        timeout = aiohttp.ClientTimeout(sock_read=LIMIT_S)
        async with aiohttp.ClientSession(timeout=timeout) as session, session.post(url) as response:
            return await response.text()
    except (aiohttp.SocketTimeoutError, httpx.ReadTimeout):
        return "timeout"


async def reading_agent(task):
    await client.send(_request("go"))
    return {"reward": 0, "body": await read_script(task)}


@pytest.mark.parametrize("mode", ["stateless", "restart_only"])
@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_client_reads_what_it_reads_without_quiesce(model, tmp_path, is_forwarded, mode):
    tasks = [{"script": script, "client": it} for script in SCRIPTS for it in ("httpx", "aiohttp")]
    with served(scripted_tool) as url:
        tool = Tool(url=url, mode=mode) if is_forwarded else Tool(scripted_tool, mode=mode)
        async with Job(tmp_path, agent=reading_agent, model=model.url, tools={"tool": tool}) as job:
            plain = (read_script(task, url) for task in tasks)
            groups, *bodies = await asyncio.gather(job.play(1, tasks), *plain)
    assert bodies == [SCRIPTS[task["script"]][1] for task in tasks]
    assert [one.result["body"] for [one] in groups] == bodies


async def blocking_tool(scope, receive, send):
    if scope["type"] == "http":
        await send(_head())
        for _ in range(12 if scope["method"] == "POST" else 0):
            time.sleep(1)  # noqa: ASYNC251  # Its process answers no query meanwhile.
            await send(_piece(b"x"))
        await send(END)


async def test_a_session_may_block_its_process_between_two_pieces(model, tmp_path):
    tools = {"tool": blocking_tool}
    async with Job(tmp_path, agent=reading_agent, model=model.url, tools=tools) as job:
        [[one]] = await job.play(1, [{"script": "any", "client": "httpx"}])
    assert one.result["body"] == 12 * "x" + "ok"


async def endless_agent(task):
    hidden_progress.MAX_OVERRUN_S = 2  # This runs in the agent's process.
    return await agent(task)


@pytest.mark.parametrize("codec", [None, EmptyCodec()])
async def test_a_sessions_stream_without_an_end_times_out(model, tmp_path, codec):
    task = {"folder": str(tmp_path), "response": "busy stream", "limit": "read"}
    tools = {"tool": Tool(slow_tool, codec=codec)}
    async with Job(tmp_path / "job", agent=endless_agent, model=model.url, tools=tools) as job:
        [[one]] = await job.play(1, [task])
        (tmp_path / "end").touch()
    assert (one.reward, one.error) == (0, None)


async def silently_blocking_tool(scope, receive, send):
    if scope["type"] == "http":
        time.sleep(5 * LIMIT_S * (scope["method"] == "POST"))  # noqa: ASYNC251
        await Response()(scope, receive, send)


async def episode_agent(task):
    await client.send(_request("go"))
    try:
        async with asyncio.timeout(4 * LIMIT_S):
            return {"reward": 0, "body": await read_script(task)}
    except TimeoutError:
        return {"reward": 0, "body": "the episode's limit"}


async def test_a_read_timeout_precedes_a_later_timer_while_its_tool_is_blocked(model, tmp_path):
    tools = {"tool": silently_blocking_tool}
    async with Job(tmp_path, agent=episode_agent, model=model.url, tools=tools) as job:
        [[one]] = await job.play(1, [{"script": "any", "client": "httpx"}])
    assert one.result["body"] == "timeout"


async def judged_agent(task):
    await client.send(_request("held" if task["generation"] else "go"))
    return {"reward": 0, "body": await read_script(task)}


async def test_a_group_judge_that_polls_is_not_charged_for_a_held_sibling(model, tmp_path):
    members = []

    async def judge(scope, receive, send):
        if scope["type"] == "http":
            members.append(scope["method"])
            while scope["method"] == "POST" and members.count("POST") < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            await Response("ok")(scope, receive, send)

    model.holds = lambda prompt, turn: prompt == "held"
    with served(judge) as url:
        tools = {"tool": Tool(url=url, mode="stateless")}
        options = {"agent": judged_agent, "model": model.url, "tools": tools, "group_size": 2}
        async with Job(tmp_path, **options) as job:
            playing = asyncio.create_task(job.play(1, [{"script": "any", "client": "httpx"}]))
            await until(lambda: members)
            async with job.engine.paused("weights", generations="abort"):
                model.release()
                await asyncio.sleep(LIMIT_S + 1)
            [group] = await playing
    assert [one.result["body"] for one in group] == ["ok", "ok"]
