"""Agents whose turns may be unread or another rollout's, and ordinary ones that resemble them."""

import asyncio
import queue
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

from quiesce._servers.agent import followers
from quiesce.gym import step
from tests.jobs.sharing_agents import chat, chat_blocking

SHORT_S = 0.02


async def poll():
    for _ in range(3):
        await asyncio.sleep(SHORT_S)


async def by_callback(_):
    event = asyncio.Event()
    asyncio.get_running_loop().call_later(SHORT_S, event.set)
    await event.wait()


async def by_watchdog(_):
    async def watch():
        await poll()
        event.set()
        await asyncio.Event().wait()

    event = asyncio.Event()
    watchdog = asyncio.create_task(watch())
    await event.wait()
    watchdog.cancel()


async def by_fallback(_):
    await asyncio.sleep(SHORT_S)
    await chat("instead")


def race(slow, other):
    return asyncio.wait([slow, asyncio.create_task(other)], return_when=asyncio.FIRST_COMPLETED)


DEADLINES = {
    "sleep": lambda _: asyncio.sleep(SHORT_S),
    "helper": lambda _: asyncio.create_task(poll()),
    "job": lambda _: asyncio.to_thread(time.sleep, SHORT_S),
    "race": lambda slow: race(slow, asyncio.sleep(SHORT_S)),
    "callback": by_callback,
    "watchdog": by_watchdog,
    "fallback": by_fallback,
}


async def chat_after(may_call):
    await may_call.wait()
    await chat("slow")


def drains_after(deadline):
    async def main():
        slow = asyncio.create_task(chat_after(may_call := asyncio.Event()))
        await deadline(slow)
        may_call.set()
        await slow

    return main


async def is_late_in_second_turn():
    await asyncio.create_task(chat("first"))
    await asyncio.sleep(SHORT_S)
    await drains_after(DEADLINES["sleep"])()


async def leaves_loser():
    async def lose():
        await chat_after(may_call)
        has_ended.set()

    may_call = asyncio.Event()
    has_ended = asyncio.Event()
    await race(asyncio.create_task(lose()), chat("quick"))
    may_call.set()
    await has_ended.wait()


def joins_after(deadline):
    def main():
        may_call = threading.Event()
        with ThreadPoolExecutor() as pool:
            slow = pool.submit(lambda: may_call.wait() and chat_blocking("slow"))
            deadline(pool)
            may_call.set()
            slow.result()

    return lambda: asyncio.to_thread(main)


def by_timer_thread(_):
    event = threading.Event()
    threading.Timer(SHORT_S, event.set).start()
    event.wait()


def by_fallback_job(pool):
    time.sleep(SHORT_S)
    pool.submit(chat_blocking, "instead").result()


async def limits_in_tasks():
    async def limited(number):
        await asyncio.sleep(number * SHORT_S)
        await chat("limited")
        await poll()

    asyncio.get_running_loop().call_later(SHORT_S, list)  # as a limiter does for other rollouts
    for each in asyncio.as_completed([limited(number) for number in range(4)]):
        await each


async def paces_starts():
    may_call = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for is_slow in (True, False, True):
            await by_callback(None)
            await by_callback(None)  # A limiter finds that another rollout has taken the permit.
            group.create_task(chat_after(may_call) if is_slow else asyncio.sleep(0))
        may_call.set()


async def paces_pool():
    def prompts():
        for _ in range(3):
            time.sleep(SHORT_S)
            yield "paced"
        may_call.set()

    def main():
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda text: may_call.wait() and chat_blocking(text), prompts()))

    may_call = threading.Event()
    await asyncio.to_thread(main)


async def paces_worker():
    async def serve():
        for _ in range(2):
            future = await inbox.get()
            future.set_result(await chat("queued"))

    inbox = asyncio.Queue()
    worker = asyncio.create_task(serve())
    for _ in range(2):
        await asyncio.sleep(SHORT_S)
        inbox.put_nowait(future := asyncio.Future())
        await future
    await worker


async def sleeps_beside_call():
    async def tool():
        await poll()
        may_call.set()

    may_call = asyncio.Event()
    await asyncio.gather(tool(), chat_after(may_call))


LATE = {name: drains_after(deadline) for name, deadline in DEADLINES.items()} | {
    "second turn": is_late_in_second_turn,
    "loser": leaves_loser,
    "time.sleep": joins_after(lambda _: time.sleep(SHORT_S)),
    "Timer": joins_after(by_timer_thread),
    "fallback job": joins_after(by_fallback_job),
}
TIMELY = {
    each.__name__: each
    for each in (limits_in_tasks, paces_starts, paces_pool, paces_worker, sleeps_beside_call)
}


async def wait_for_reply(task):
    main = (LATE | TIMELY)[task["way"]]
    await (asyncio.to_thread(asyncio.run, main()) if task["in_thread"] else main())
    return 1


class Batch:
    """Carries a reply from the first member of a pair to the second."""

    def __init__(self):
        self.has_follower = False
        self.replies = []
        self.condition = asyncio.Condition()
        self.queue = queue.SimpleQueue()

    async def lead(self):
        while not self.has_follower:
            await poll()
        await asyncio.sleep(0.3)
        self.replies.append(f"reply {await chat('for both')}")
        self.queue.put(self.replies[0])
        async with self.condition:
            self.condition.notify()

    async def by_polling(self):
        while not self.replies:
            await poll()

    async def by_condition(self):
        async with self.condition:
            await self.condition.wait_for(lambda: self.replies)

    async def by_queue(self):
        await asyncio.to_thread(self.queue.get)

    async def by_nothing(self):
        pass


BATCHES = defaultdict(Batch)


async def share_reply(task):
    followers.EXTRA_WAIT_S = task.get("extra_wait_s", 600)
    batch = BATCHES[task["name"]]
    if task["generation"] == 0:
        await (asyncio.create_task(batch.lead()) if task.get("in_worker") else batch.lead())
        await asyncio.sleep(task.get("stays_s", 0))
        return 1
    batch.has_follower = True
    await getattr(batch, f"by_{task['way']}")()
    if "lingers_s" in task:
        await asyncio.sleep(task["lingers_s"])
    if task.get("setup_fails"):
        step(lambda: 1 / 0)()
    if task.get("fails"):
        raise ValueError("The reply is no move.")
    if task.get("calls"):
        await chat("own")
    return 1
