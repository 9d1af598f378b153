"""Agents that read a streamed reply with one of several clients, and may stop before its end."""

import asyncio
import contextlib
import json
import os
import urllib.request

import aiohttp
import httpx
import urllib3

from tests.streaming import words_of


def _url(task):
    return task.get("url") or f"{os.environ['MODEL_URL']}/v1/chat/completions"


def _body(task):
    messages = [{"role": "user", "content": task["prompt"]}]
    return {"messages": messages, "stream": task.get("streams", True)}


def _is_last(line, task):
    """Return whether the agent stops at this line, because it has the letter `until`."""
    return f'"content":"{task["until"]}"' in line.replace(" ", "")


async def _read_with(client, task):
    async with client.stream("POST", _url(task), json=_body(task)) as response:
        async for line in response.aiter_lines():
            if _is_last(line, task):
                break


async def with_httpx(task, _):
    async with httpx.AsyncClient(timeout=task.get("read_timeout_s")) as client:
        await _read_with(client, task)


async def with_aiohttp(task, _):
    async with (
        aiohttp.ClientSession() as session,
        session.post(_url(task), json=_body(task)) as reply,
    ):
        async for piece, _ in reply.content.iter_chunks():
            if _is_last(piece.decode(), task):
                break


def _with_blocking_httpx(task):
    with httpx.stream("POST", _url(task), json=_body(task), timeout=None) as response:
        any(_is_last(line, task) for line in response.iter_lines())


def _with_urllib(task):
    headers = {"content-type": "application/json"}
    request = urllib.request.Request(_url(task), json.dumps(_body(task)).encode(), headers)
    with urllib.request.urlopen(request) as response:
        any(_is_last(line.decode(), task) for line in response)


def _with_urllib3(task):
    """Read 512 bytes at a time, as `iter_lines` of `requests` does."""
    with urllib3.request("POST", _url(task), json=_body(task), preload_content=False) as response:
        any(_is_last(piece.decode(), task) for piece in response.stream(512))


async def with_open_connection(task, _):
    url = httpx.URL(_url(task))
    body = json.dumps(_body(task)).encode()
    reader, writer = await asyncio.open_connection(url.host, url.port)
    head = f"POST {url.path} HTTP/1.1\r\nhost: {url.netloc.decode()}\r\ncontent-length: {len(body)}"
    writer.write(f"{head}\r\ncontent-type: application/json\r\n\r\n".encode() + body)
    async for line in reader:
        if _is_last(line.decode(), task):
            break
    writer.close()


async def blocking_on_loop(task, _):
    _with_blocking_httpx(task)


CLIENTS = {
    "open_connection": with_open_connection,
    "blocking on the loop": blocking_on_loop,
    "a thread's loop": lambda task, _: asyncio.to_thread(asyncio.run, with_httpx(task, None)),
    "http": lambda task, http: _read_with(http, task),
    "httpx": with_httpx,
    "aiohttp": with_aiohttp,
    "blocking httpx": lambda task, _: asyncio.to_thread(_with_blocking_httpx, task),
    "urllib": lambda task, _: asyncio.to_thread(_with_urllib, task),
    "urllib3": lambda task, _: asyncio.to_thread(_with_urllib3, task),
}


async def reads_stream(task, http):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(task.get("limit_s")):
            await CLIENTS[task["client"]](task, http)
    return 1.0


async def reads_all_streams(task, http):
    heard = ""
    for prompt in task["prompts"]:
        async with http.stream("POST", _url(task), json=_body({"prompt": prompt})) as response:
            heard += "".join([word async for word in words_of(response)])
    return {"reward": 1.0, "heard": heard}


async def notes_what_it_hears(task, http):
    """Read until the text is `until`, and append it to a file in which "|" begins each run."""
    body = _body({"prompt": "go"}) | {"max_tokens": 99} | task.get("options", {})
    heard = ""
    with open(task["notes"], "a") as notes:  # noqa: ASYNC230
        print("|", end="", file=notes, flush=True)
        async with http.stream("POST", _url(task), json=body) as response:
            async for word in words_of(response):
                heard += word
                print(word, end="", file=notes, flush=True)
                if heard == task.get("until"):
                    while "gate" in task and not os.path.exists(task["gate"]):  # noqa: ASYNC110, ASYNC240
                        await asyncio.sleep(0.05)
                    break
    return 1.0
