"""An agent that hangs or kills its worker after two turns, in the way that its task names."""

import asyncio
import contextlib
import ctypes
import itertools
import os
import resource
import signal
import threading
import time
from contextvars import Context
from pathlib import Path

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from quiesce import checkpointed, step
from tests.jobs.agents import TOOL, blocking_client, client


def segfault():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


async def swallow(times):
    for _ in range(times):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


ACTS = {
    "segfault": segfault,
    "exit": lambda: os._exit(3),
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "hang_up": lambda: os.kill(os.getpid(), signal.SIGHUP),
    "cancel_all": lambda: [task.cancel() for task in asyncio.all_tasks()],
    "block": lambda: threading.Event().wait(),
    "hold_gil": lambda: sum(itertools.repeat(0)),
    "nap": lambda: time.sleep(0.5),
    "swallow_thrice": lambda: swallow(3),
    "swallow_always": lambda: swallow(10**9),
}


async def _act(request):
    task = await request.json()
    act = ACTS.get(task.get("act"), lambda: None)
    if task.get("in_thread"):
        await asyncio.to_thread(act)
    else:
        act()
    return Response()


tool = Starlette(routes=[Route("/", _act, methods=["POST"])])


async def misbehave_in_tool(task, model):
    messages = [{"role": "user", "content": task["name"]}]
    for turn in range(3):
        (await client.post(TOOL, json=task if turn == 2 else {})).raise_for_status()
        await take_turn(model, messages)
    return 1


async def take_turn(model, messages):
    body = {"model": "m", "messages": messages}
    reply = await client.post(f"{model}/v1/chat/completions", json=body)
    messages += [reply.json()["choices"][0]["message"], {"role": "user", "content": "more"}]


def is_first_time(marker):
    with contextlib.suppress(FileExistsError):
        Path(marker).touch(exist_ok=False)
        return True
    return False


async def misbehave(task, model):
    """With a `marker`, only the first run acts, and later ones send another prompt."""
    acts = "marker" not in task or is_first_time(task["marker"])
    messages = [{"role": "user", "content": task["name"] if acts else "another prompt"}]
    for turn in range(3):
        if turn == 2 and acts and "act" in task:
            act = ACTS[task["act"]]
            if waiting := asyncio.to_thread(act) if task.get("in_thread") else act():
                await waiting
                if task["act"].startswith("swallow"):
                    break
        await take_turn(model, messages)
    return 1


class Failed(BaseException):
    """Like the error of a failed `pytest.raises`."""


ERRORS = {
    "Failed": Failed,
    "SystemExit": SystemExit,
    "KeyboardInterrupt": KeyboardInterrupt,
    "GeneratorExit": GeneratorExit,
    "StopIteration": StopIteration,
    "CancelledError": asyncio.CancelledError,
    "BaseExceptionGroup": lambda: BaseExceptionGroup("tests", [Failed()]),
}


def throw(name):
    raise ERRORS[name]()


async def throw_async(name):
    throw(name)


@checkpointed("throw", "throw_async")
class Thrower:
    def throw(self, name):
        throw(name)

    async def throw_async(self, name):
        throw(name)


async def _in_group(name):
    async with asyncio.TaskGroup() as group:
        group.create_task(throw_async(name))


async def _in_own_context(name):
    await asyncio.create_task(throw_async(name), context=Context())


async def _unawaited(start):
    _ = start(asyncio.get_running_loop())
    await asyncio.Event().wait()


async def _gathering(name):
    await asyncio.gather(throw_async(name))


async def _cancel_own_task(_):
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


async def _blocking(function, name):
    function(name)


AWAITED = {
    "agent": throw_async,
    "gather": lambda name: asyncio.gather(throw_async(name)),
    "wait_for": lambda name: asyncio.wait_for(throw_async(name), 600),
    "thread": lambda name: asyncio.to_thread(throw, name),
    "thread's loop": lambda name: asyncio.to_thread(asyncio.run, throw_async(name)),
    "async step": step(throw_async),
    "blocking step": lambda name: _blocking(step(throw), name),
    "step in thread": lambda name: asyncio.to_thread(step(throw), name),
    "step's task": step(_gathering),
    "async method": lambda name: Thrower().throw_async(name),
    "method": lambda name: _blocking(Thrower().throw, name),
    "method in thread": lambda name: asyncio.to_thread(Thrower().throw, name),
}
PLACES = AWAITED | {
    "group": _in_group,
    "own context": _in_own_context,
    "cancelled step": step(_cancel_own_task),
    "task": lambda name: _unawaited(lambda loop: loop.create_task(throw_async(name))),
    "callback": lambda name: _unawaited(lambda loop: loop.call_soon(throw, name)),
    "timer": lambda name: _unawaited(lambda loop: loop.call_later(0.01, throw, name)),
    "stop": lambda _: _unawaited(lambda loop: loop.stop()),
}


async def raise_after_two_turns(task, model):
    messages = [{"role": "user", "content": task["name"]}]
    for turn in range(3):
        if turn == 2 and "place" in task:
            await PLACES[task["place"]](task["error"])
        await take_turn(model, messages)
    return 1


async def _throw_in_tool(request):
    task = await request.json()
    await AWAITED[task["place"]](task["error"])


throwing_tool = Starlette(routes=[Route("/", _throw_in_tool, methods=["POST"])])


async def call_throwing_tool(task):
    return (await client.post(TOOL, json=task)).status_code


async def wait_forever(task):
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        if "partial" not in task:
            raise
    return task["partial"]


async def call_blocking(task, model):
    body = {"model": "m", "messages": [{"role": "user", "content": "held"}]}
    blocking_client.post(f"{model}/v1/chat/completions", json=body)


def spin(task):
    try:
        for _ in itertools.count():
            pass
    finally:
        Path(task["marker"]).touch()


async def block_briefly(task):
    await asyncio.sleep(0.5)
    await asyncio.sleep(0)
    time.sleep(0.5)  # noqa: ASYNC251
    await asyncio.to_thread(time.sleep, 0.01)
    await asyncio.sleep(0.01)
    return 1
