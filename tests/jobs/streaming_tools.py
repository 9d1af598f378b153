"""A stateless tool that sends server-sent events, and agents that read them."""

import asyncio
import contextlib
import itertools
import json
import os
import uuid
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import StreamingResponse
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
