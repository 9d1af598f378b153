"""Agents and tools as a user writes them. They know nothing of quiesce."""

import asyncio
import contextlib
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import httpx
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

TOOL = "http://localhost:9"  # Nothing listens at this address.
totals = {}
# They use no TLS, and loading the certificates would slow down every process that imports this.
client = httpx.AsyncClient(timeout=None, verify=False)
blocking_client = httpx.Client(timeout=None, verify=False)


async def _add(request):
    session = request.headers.get("x-quiesce-rollout")
    totals[session] = totals.get(session, 0) + (await request.json())["n"]
    return JSONResponse({"total": totals[session]})


async def _clock(_):
    """Return the setting of the server that runs this app."""
    frames = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None))
    return JSONResponse(next(it._settings.clock for it in frames if hasattr(it, "_sessions")))


async def _add_to_all(_):
    totals.update({session: total + 100 for session, total in totals.items()})
    return JSONResponse("ok")


async def _start_daemon(request):
    sleep = [sys.executable, "-c", "import time; time.sleep(600)", uuid.uuid4().hex]
    return JSONResponse(subprocess.Popen(sleep, start_new_session=True).pid)  # noqa: ASYNC220


counter = Starlette(
    routes=[
        Route("/add", _add, methods=["POST"]),
        Route("/bonus", _add_to_all, methods=["POST"]),
        Route("/clock", _clock, methods=["POST"]),
        Route("/daemon", _start_daemon, methods=["POST"]),
    ]
)


puzzles = {}


async def _draw(request):
    puzzles[request.headers["x-quiesce-rollout"]] = f"{uuid.uuid4().hex} at {time.time()}"
    with open(request.query_params["log"], "a") as log:  # noqa: ASYNC230
        log.write("drawn\n")
    return JSONResponse("ok")


async def _look(request):
    while os.path.exists(request.query_params.get("hold", "")):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)
    if "clock" in request.query_params:
        return JSONResponse(time.time())
    return JSONResponse(puzzles[request.headers["x-quiesce-rollout"]])


puzzle = Starlette(routes=[Route("/draw", _draw, methods=["POST"]), Route("/look", _look)])


async def look_twice(task, *, model, log, draws=1, query=""):
    """Draw puzzles that only a read shows. The reward says whether the last has stayed the same."""
    messages = [{"role": "user", "content": prompt_of(task)}]
    for turn in range(3):
        if turn < draws:
            await client.post(f"{TOOL}/draw", params={"log": log})
            seen = (await client.get(f"{TOOL}/look{query}")).json()
        body = {"model": "m", "messages": messages}
        reply = (await client.post(f"{model}/chat/completions", json=body)).json()
        messages += [reply["choices"][0]["message"], {"role": "user", "content": "Go on."}]
    return float(seen == (await client.get(f"{TOOL}/look")).json())


class Codec:
    def __init__(self, sessions):
        self.sessions = sessions

    def export_session(self, rollout_id):
        return self.sessions.get(rollout_id, 0)

    def import_session(self, rollout_id, state):
        self.sessions[rollout_id] = state

    def drop_session(self, rollout_id):
        self.sessions.pop(rollout_id, None)


class AsyncCodec(Codec):
    async def export_session(self, rollout_id):
        return super().export_session(rollout_id)


class CodecThatMissesBonus(Codec):
    async def export_session(self, rollout_id):
        if self.sessions.get(rollout_id, 0) >= 100:
            await asyncio.sleep(2)
        return super().export_session(rollout_id)


class CodecOfSets(Codec):
    def export_session(self, rollout_id):
        return {super().export_session(rollout_id)}


class LargeCodec(Codec):
    def export_session(self, rollout_id):
        return [super().export_session(rollout_id), "x" * (65 << 20)]

    def import_session(self, rollout_id, state):
        super().import_session(rollout_id, state[0])


codec = Codec(totals)
codec_that_misses_bonus = CodecThatMissesBonus(totals)
async_codec = AsyncCodec(totals)
codec_of_sets = CodecOfSets(totals)
puzzle_codec = Codec(puzzles)
async_puzzle_codec = AsyncCodec(puzzles)
large_puzzle_codec = LargeCodec(puzzles)


def terminate_child(task):
    """Terminate children at once, as a pool does that has had little work."""
    for _ in range(20):
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
        child.start()
        child.terminate()
        child.join()
    return child.exitcode


async def misbehave(task):
    if task["does"] == "exit":
        sys.exit(3)
    await asyncio.sleep(1e6)


def prompt_of(task):
    return f"{task['name']}/{task['generation']}"


def _episode(task, model):
    """Yield each request, and receive its reply."""
    messages, total = [{"role": "user", "content": prompt_of(task)}], 0
    for _ in range(int(task.get("turns", 3))):
        reply = yield f"{model}/chat/completions", {"model": "m", "messages": messages}
        messages.append(reply["choices"][0]["message"])
        number = int(messages[-1]["content"])
        total = (yield f"{task.get('tool', TOOL)}/add", {"n": number})["total"]
        messages.append({"role": "user", "content": f"={total}"})
    if str(task.get("fails")) == str(task["generation"]):
        raise RuntimeError("this task is broken")
    return {"reward": total, "said": [message["content"] for message in messages]}


async def add_up(task, *, model=None):
    """Use a tool to add up the numbers that the model returns. The total is the reward."""
    episode, reply = _episode(task, model or os.environ["OPENAI_BASE_URL"]), None
    headers = {"authorization": f"Bearer {os.environ.get('OPENAI_API_KEY', 'unused')}"}
    while True:
        try:
            url, body = episode.send(reply)
        except StopIteration as end:
            return end.value
        reply = (await client.post(url, json=body, headers=headers)).raise_for_status().json()


async def _rank(request):
    """Answer a member once a file with its number exists."""
    folder, member = Path(request.query_params["folder"]), request.query_params["member"]
    quiet_s = float(request.query_params["quiet_s"])
    sys.modules["quiesce.servers.resource.group_answers"].QUIET_S = quiet_s
    (folder / f"call-{uuid.uuid4().hex}").write_text(str(os.getpid()))
    while not (folder / member).exists():  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    if request.query_params["streams"]:
        return StreamingResponse(iter([member, ".5"]))
    return JSONResponse(int(member) + 0.5)


group_judge = Starlette(routes=[Route("/rank", _rank)])


async def ask_judge(task, *, model, **params):
    """Have `group_judge` rank the first of two turns."""
    messages = [{"role": "user", "content": prompt_of(task)}]
    for turn in range(2):
        body = {"model": "m", "messages": messages}
        reply = (await client.post(f"{model}/chat/completions", json=body)).json()
        if turn == 0:
            rank = await client.get(f"{TOOL}/rank", params=params | {"member": task["generation"]})
        messages += [reply["choices"][0]["message"], {"role": "user", "content": "Go on."}]
    return rank.json()


async def ask_slow_judge(task, *, model, limit_s, **params):
    """Score 0 if `group_judge` is too slow. Each member sets its limit in another way."""
    await say_hello(task, model=model)
    own_s, client_s = (limit_s, None) if task["generation"] else (None, limit_s)
    with contextlib.suppress(TimeoutError, httpx.TimeoutException):
        async with asyncio.timeout(own_s):
            params["member"] = task["generation"]
            return (await client.get(f"{TOOL}/rank", params=params, timeout=client_s)).json()
    return 0.0


def ask_in_thread(task, *, model, limit_s, **params):
    """Like `ask_slow_judge`, with a limit on a future, or in an event loop of the thread."""
    blocking_client.post(f"{model}/chat/completions", json={"messages": []})
    ask = partial(blocking_client.get, f"{TOOL}/rank", params=params | {"member": 0})
    with contextlib.suppress(TimeoutError):
        if task["generation"]:
            return ThreadPoolExecutor().submit(ask).result(limit_s).json()
        return asyncio.run(asyncio.wait_for(asyncio.to_thread(ask), limit_s)).json()
    return 0.0


async def say_hello(_, *, model):
    body = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 9}
    (await client.post(f"{model}/chat/completions", json=body)).raise_for_status()
    return 1.0


async def wait_for_judge(task, *, model, hold, limit_s=None):
    """Score 0 if the judge does not answer in time. Each member sets its limit in another way."""
    _, body = next(_episode(task, model))
    await client.post(f"{model}/chat/completions", json=body)
    own_s, client_s = (limit_s, None) if task["generation"] else (None, limit_s)
    try:
        async with asyncio.timeout(own_s):
            await client.get(f"{TOOL}/look", params={"hold": hold, "clock": 1}, timeout=client_s)
    except (TimeoutError, httpx.TimeoutException):
        return 0.0
    return 1.0


async def fail_once(task, *, model, folder):
    """Raise in the first attempt of each group's first rollout."""
    if task["generation"] == 0 and not has_tried(folder, task["name"]):
        raise RuntimeError("the first attempt fails")
    return await add_up(task, model=model)


def has_tried(folder, name):
    path = os.path.join(folder, name)
    if os.path.exists(path):
        return True
    os.mkdir(path)
    return False


def think_after_reply(task, *, model, folder):
    """Get one reply, say so in a folder, and make no call until the file `go` is there."""
    _, body = next(_episode(task, model))
    blocking_client.post(f"{model}/chat/completions", json=body).raise_for_status()
    has_tried(folder, prompt_of(task).replace("/", "."))
    while not os.path.exists(os.path.join(folder, "go")):
        time.sleep(0.05)
    return 1.0


async def add_up_with_noise(task, *, model):
    """Send requests that no other run of the rollout would send."""
    return await add_up({**task, "name": uuid.uuid4().hex}, model=model)


async def add_up_and_clean(task, *, model, with_files):
    """A stop cancels the generations that have a temporary file, and only freezes the others."""
    has_file = task["generation"] in with_files
    try:
        with tempfile.TemporaryDirectory() if has_file else contextlib.nullcontext():
            return await add_up(task, model=model)
    finally:
        await client.post(f"{TOOL}/add", json={"n": 0})


async def add_up_with_notes(task, *, model):
    """The first generation returns its folder, and the others delete theirs."""
    folder = tempfile.mkdtemp()
    Path(folder, "notes").touch()  # noqa: ASYNC240
    result = await add_up(task, model=model)
    if task["generation"]:
        shutil.rmtree(folder)
        return result
    return result | {"folder": folder}


def add_up_blocking(task, *, model):
    episode, reply = _episode(task, model), None
    while True:
        try:
            url, body = episode.send(reply)
        except StopIteration as end:
            return end.value
        reply = blocking_client.post(url, json=body).raise_for_status().json()


async def start_daemon(task):
    return {"pid": (await client.post(f"{TOOL}/daemon")).json()}
