"""An agent whose grader reads its session, and scores a missing one as 0."""

import asyncio
import functools
import uuid

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

import quiesce
from quiesce.replay import environments

sessions = set()
failed = set()
client = httpx.AsyncClient(timeout=None)


async def serve(request):
    verb, name = request.path_params["verb"], await request.json()
    status = 200 if verb == "open" or name in sessions else 404
    if verb == "open":
        sessions.add(name)
    return JSONResponse(None, status)


async def answer_slowly(_):
    await asyncio.sleep(0.05)
    return Response(status_code=204)


app = Starlette(
    routes=[
        Route("/slow", answer_slowly, methods=["POST"]),
        Route("/{verb}", serve, methods=["POST"]),
    ]
)


async def open_session(url, kind):
    await client.post(f"{url}/open", json=(name := f"{kind} {uuid.uuid4()}"))
    return name


@quiesce.step(repeatable=True)
async def grade(url, name):
    return float((await client.post(f"{url}/read", json=name)).is_success)


@quiesce.checkpointed("open", "touch", mode="attach")
class Session:
    async def open(self, url, kind):
        self.url = url
        self.name = await open_session(url, kind)
        return self.name

    async def touch(self):
        pass

    async def attach(self):
        if self.name.startswith("silent"):
            await asyncio.Event().wait()
        (await client.post(f"{self.url}/read", json=self.name)).raise_for_status()


@quiesce.checkpointed("open", mode="attach", close="close")
class ClosedSession(Session):
    async def close(self):
        pass


async def grades_and_closes(task):
    name = await (session := ClosedSession()).open(task["service"], "closed")
    await client.post(task["model"], json={"messages": [{"role": "user", "content": "first"}]})
    reward = await grade(task["service"], name)
    await session.close()
    await client.post(task["model"], json={"messages": [{"role": "user", "content": "last"}]})
    return reward


@functools.cache
def shared_post(library):
    """Return an async `post` of a client that has only one connection."""
    one = {"limits": httpx.Limits(max_connections=1), "timeout": None}
    match library:
        case "httpx":
            return httpx.AsyncClient(**one).post
        case "blocking httpx":
            return functools.partial(asyncio.to_thread, httpx.Client(**one).post)
        case "aiohttp":
            import aiohttp

            return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=1)).post
        case "urllib3":
            import urllib3

            pool = urllib3.PoolManager(maxsize=1, block=True)
            return functools.partial(asyncio.to_thread, pool.request, "POST")


@quiesce.step(repeatable=True)
async def search(library, url):
    await asyncio.gather(*(shared_post(library)(f"{url}/slow") for _ in range(3)))


async def shares_client(task):
    await search(task["library"], task["service"])
    await client.post(task["model"], json={"messages": [{"role": "user", "content": task["kind"]}]})
    await search(task["library"], task["service"])
    return 1.0


async def agent(task):
    kind, url = task["kind"], task["service"]
    if kind == "step":
        name = await quiesce.step(open_session)(url, kind)
    elif kind == "tool":
        name = await open_session(task["tool"], kind)
    else:
        name = await (session := Session()).open(url, kind)
    await client.post(task["model"], json={"messages": [{"role": "user", "content": kind}]})
    if task.get("fails_once") and kind not in failed:
        failed.add(kind)
        raise ValueError(kind)
    if kind == "silent":
        environments.HOOK_TIMEOUT_S = 0
    if kind in ("attached", "silent"):
        await session.touch()
    return 1.0 if kind == "no_grader" else await grade(url, name)
