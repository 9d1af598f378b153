"""Agents whose turns come late, or may be another rollout's."""

import _thread
import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests.jobs.sharing_agents import chat, chat_blocking

SHORT_S = 0.02
REQUESTS = asyncio.Queue()
WORKERS = []


async def hedges():
    async def slow():
        await may_call.wait()
        await chat("slow")

    may_call = asyncio.Event()
    first = asyncio.create_task(slow())
    await asyncio.wait([first], timeout=SHORT_S)
    await chat("instead")
    may_call.set()
    await first


def hedges_in_threads():
    may_call = threading.Event()
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: may_call.wait() and chat_blocking("slow"))
        time.sleep(SHORT_S)
        chat_blocking("instead")
        may_call.set()


LATE = {
    "task": hedges,
    "own loop": lambda: asyncio.to_thread(asyncio.run, hedges()),
    "thread": lambda: asyncio.to_thread(hedges_in_threads),
}


async def gets_late_reply(task):
    await LATE[task["way"]]()
    return 1


async def serve():
    while True:
        future = await REQUESTS.get()
        future.set_result(await chat("for another"))


async def uses_batcher(_):
    if not WORKERS:
        WORKERS.append(asyncio.create_task(serve()))
    REQUESTS.put_nowait(future := asyncio.get_running_loop().create_future())
    return await future


async def leads_or_follows(task):
    if task["generation"] == 0:
        future = await REQUESTS.get()
        future.set_result(await chat("for both"))
    else:
        REQUESTS.put_nowait(future := asyncio.get_running_loop().create_future())
        await future
    return 1


def asks_without_context(_):
    """Call the model from a thread that no rollout is known to have started."""
    asked = threading.Event()

    def ask():
        chat_blocking("Hi")
        asked.set()

    _thread.start_new_thread(ask, ())
    asked.wait()
    return 1
