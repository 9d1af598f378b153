"""Tools that send server-sent events, and agents that read them."""

import asyncio
import contextlib
import itertools
import json
import os
import time
import uuid
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

GAP_S = 0.25


async def _follow(request):
    """Send a file's lines as it grows, and do what the lines "end", "break" and "raise" say."""
    folder = Path(request.query_params["folder"])
    member = request.query_params["member"]
    name = uuid.uuid4().hex
    is_first = not list(folder.glob("call-*"))  # noqa: ASYNC240
    (folder / f"call-{member}-{name}").write_text(str(os.getpid()))

    async def events():
        try:
            for number in itertools.count():
                while len(lines := (folder / f"log-{member}").read_text().split()) <= number:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                await asyncio.sleep(GAP_S)
                if lines[number] == "end":
                    return
                if lines[number] == "raise" or (lines[number] == "break" and is_first):
                    raise ConnectionError("The tool has crashed.")
                yield f"data: {json.dumps({'error': lines[number]})}\n\n"
        finally:
            (folder / f"ended-{name}").touch()

    return StreamingResponse(events(), media_type="text/event-stream")


follower = Starlette(routes=[Route("/follow", _follow)])


async def _stall(_):
    async def events():
        await asyncio.sleep(GAP_S)
        yield 'data: {"content": "a"}\n\n'
        await asyncio.Event().wait()

    return StreamingResponse(events(), media_type="text/event-stream")


stalling = Starlette(routes=[Route("/", _stall, methods=["POST"])])


async def reads_log(task):
    """Read lines between two turns, until "marker", the end or a time limit."""
    member = task.get("generation", 0)
    folder = Path(task["folder"])
    heard = []
    async with httpx.AsyncClient(timeout=None, verify=False) as http:

        async def say(*texts):
            body = {"messages": [{"role": "user", "content": text} for text in texts]}
            await http.post(f"{os.environ['MODEL_URL']}/v1/chat/completions", json=body)

        await say(f"{folder.name}/{member}")
        if task.get("runs_again"):
            await (await asyncio.create_subprocess_exec("true")).wait()
        with contextlib.suppress(TimeoutError, httpx.ReadTimeout):
            async with http.stream(
                "GET",
                f"{task.get('url', 'http://tool')}/follow",
                params={"folder": str(folder), "member": member},
                headers={"accept": "text/event-stream"},
                timeout=task.get("read_s"),
            ) as response:
                (folder / f"opened-{member}").touch()
                lines = response.aiter_lines()
                while "marker" not in heard:
                    line = await asyncio.wait_for(anext(lines, None), task.get("idle_s"))
                    if line is None:
                        break
                    if line:
                        heard.append(json.loads(line.removeprefix("data: "))["error"])
                        (folder / f"heard-{member}-{heard[-1]}").touch()
                        if task.get("comments"):
                            await say(f"{folder.name}/{member}: {heard[-1]}")
        await say(f"{folder.name}/{member}", " ".join(heard))
    return {"reward": 1.0, "heard": " ".join(heard)}


TICKS = {}  # by session


async def _tick(request):
    """Count up to "last", and then end, raise or stay silent."""
    order = await request.json()
    session = request.headers.get("x-quiesce-rollout", order["name"])
    state = TICKS.setdefault(session, {"calls": 0, "ticks": 0, "is_open": True})
    state["calls"] += 1
    await asyncio.sleep(order.get("head_s", 0))
    if order["then"] == "block":
        return StreamingResponse(_until_read(state), media_type="text/event-stream")
    gap_s = order.get("gap_s", GAP_S)
    state["is_open"] = bool(gap_s)  # Without a wait, no cancellation reaches the generator.

    async def events():
        try:
            while state["ticks"] < order["last"]:
                if gap_s:
                    await asyncio.sleep(gap_s)
                state["ticks"] += 1
                yield f"data: {state['ticks']}\n\n"
            await asyncio.sleep(GAP_S)
            if order["then"] == "raise":
                raise ValueError("The tool has a bug.")
            if order["then"] == "wait":
                await asyncio.Event().wait()
        finally:
            state["is_open"] = False

    return StreamingResponse(events(), media_type="text/event-stream")


def _until_read(state):
    """Block a thread, which no close can end, until the rollout reads its state."""
    yield "data: 1\n\n"
    while "is_read" not in state:
        time.sleep(0.01)
    state["is_open"] = False


async def _state(request):
    state = TICKS[request.headers.get("x-quiesce-rollout", request.query_params["name"])]
    state["is_read"] = True
    while state["is_open"]:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return JSONResponse(state)


ticker = Starlette(routes=[Route("/tick", _tick, methods=["POST"]), Route("/state", _state)])


async def reads_ticks(task):
    """Read ticks between two turns, until the tick "until", the end or an error."""
    name = task["name"]
    url = task.get("url", "http://tool")
    heard = []
    async with httpx.AsyncClient(timeout=None, verify=False) as http:

        async def say(*texts):
            body = {"messages": [{"role": "user", "content": text} for text in texts]}
            await http.post(f"{os.environ['MODEL_URL']}/v1/chat/completions", json=body)

        await say(name)
        until = task.get("until")
        if "until_in" in task:  # A command makes its rollout run again.
            await (await asyncio.create_subprocess_exec("true")).wait()
            until = int(Path(task["until_in"]).read_text())  # noqa: ASYNC240
        order = {
            key: task[key] for key in ("name", "last", "then", "head_s", "gap_s") if key in task
        }
        try:
            async with http.stream(
                "POST", f"{url}/tick", json=order, timeout=task.get("read_s")
            ) as response:
                lines = response.aiter_lines()
                while until not in heard:
                    line = await asyncio.wait_for(anext(lines, None), task.get("idle_s"))
                    if line is None:
                        break
                    if line:
                        heard.append(int(line.removeprefix("data: ")))
                        if "folder" in task:
                            (Path(task["folder"]) / f"heard-{name}-{heard[-1]}").touch()
        except (TimeoutError, httpx.TransportError) as error:
            heard.append(type(error).__name__)
        await say(name, str(heard))
        state = (await http.get(f"{url}/state", params={"name": name})).json()
    return {"reward": 1.0, "heard": heard, "calls": state["calls"], "ticks": state["ticks"]}


def count(folder, pattern):
    return len(list(folder.rglob(pattern)))


@contextlib.asynccontextmanager
async def playing(job, tasks):
    play = asyncio.create_task(job.play(1, tasks))
    try:
        yield play
    finally:
        play.cancel()
        await asyncio.wait([play])
