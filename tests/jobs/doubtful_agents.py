"""Agents whose turns may be unread or another rollout's, and ordinary ones that resemble them."""

import _thread
import asyncio
import contextlib
import queue
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor, wait

from quiesce.gym import step
from quiesce.servers.agent import followers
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


async def hedges():
    may_call = asyncio.Event()
    slow = asyncio.create_task(chat_after(may_call))
    await asyncio.sleep(SHORT_S)
    hedge = asyncio.create_task(chat("instead"))
    may_call.set()
    await asyncio.gather(slow, hedge)


def hedges_in_threads():
    may_call = threading.Event()
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(lambda: may_call.wait() and chat_blocking("slow"))
        time.sleep(SHORT_S)
        hedge = pool.submit(chat_blocking, "instead")
        may_call.set()
        wait([slow, hedge])


async def until(condition):
    while not condition():  # noqa: ASYNC110  # An event would show who wakes whom.
        await asyncio.sleep(0.002)


def beside(then, *, has_called=False):
    """Return an agent that gets a reply in one task after another has slept."""

    async def main():
        async def slow():
            await until(lambda: slept)
            await chat("slow")

        async def sibling():
            await asyncio.sleep(SHORT_S)
            if has_called:
                await asyncio.wait_for(chat("instead"), 600)
            slept.append(True)
            await then(tasks[0])

        slept = []
        tasks = [asyncio.create_task(slow()), asyncio.create_task(sibling())]
        await tasks[0]
        if then is beats:
            tasks[1].cancel()
        await tasks[1]

    return main


async def falls_back(_):
    await chat("instead")


async def ends_after_reply(slow):
    await until(slow.done)


async def beats(_):
    with contextlib.suppress(asyncio.CancelledError):
        while True:
            await poll()


def beside_thread(pause, *, in_pool=False):
    def main():
        def slow():
            may_call.wait()
            chat_blocking("slow")

        def sibling():
            pause()
            may_call.set()
            chat_blocking("instead")

        may_call = threading.Event()
        if in_pool:
            with ThreadPoolExecutor() as pool:
                for future in [pool.submit(slow), pool.submit(sibling)]:
                    future.result()
            return
        threads = [threading.Thread(target=slow), threading.Thread(target=sibling)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    return lambda: asyncio.to_thread(main)


def nap():
    time.sleep(SHORT_S)


async def block(pause):
    pause()


def beside_tool(pause):
    async def main():
        async def tool():
            await pause()
            may_call.set()

        may_call = asyncio.Event()
        await asyncio.gather(chat_after(may_call), tool())

    return main


async def takes_permit():
    await by_callback(None)


def paces_starts(pause):
    async def main():
        may_call = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for _ in range(3):
                await pause()
                group.create_task(chat_after(may_call))
            may_call.set()

    return main


async def sleeps_between_calls():
    for _ in range(2):
        await takes_permit()
        await asyncio.wait_for(asyncio.gather(chat("one"), chat("other")), 600)
        await asyncio.create_task(poll())


async def calls_beside_health_check():
    async def check():
        while True:
            await asyncio.sleep(0.001)
            await step(poll)()
            checks.append(True)

    async def chat_after_check():
        before = len(checks)
        await until(lambda: len(checks) > before + 1)
        await chat("direct")

    checks = []
    checker = asyncio.create_task(check())
    await chat_after_check()
    if hasattr(asyncio.get_running_loop(), "is_this_thread"):  # not in a thread's own loop
        await asyncio.wait_for(chat_after_check(), 600)
        await asyncio.to_thread(lambda: nap() or chat_blocking("direct"))
    checker.cancel()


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


LATE = {name: drains_after(deadline) for name, deadline in DEADLINES.items()} | {
    "second turn": is_late_in_second_turn,
    "loser": leaves_loser,
    "time.sleep": joins_after(lambda _: time.sleep(SHORT_S)),
    "Timer": joins_after(by_timer_thread),
    "fallback job": joins_after(by_fallback_job),
    "hedge": hedges,
    "hedge in threads": lambda: asyncio.to_thread(hedges_in_threads),
    "sibling falls back": beside(falls_back),
    "sibling falls back and stays": beside(beats, has_called=True),
    "sibling ends after the reply": beside(ends_after_reply),
    "sibling thread falls back": beside_thread(nap),
    "sibling job falls back": beside_thread(nap, in_pool=True),
    "sleeping tool": beside_tool(poll),
    "blocking tool": beside_tool(lambda: block(nap)),
    "paced starts": paces_starts(takes_permit),
}
TIMELY = {
    "silent heartbeat": beside(beats),
    "health check": calls_beside_health_check,
    "sleeps between calls": sleeps_between_calls,
    "paced worker": paces_worker,
    "step in a thread": beside_thread(step(nap)),
    "step in a job": beside_thread(step(nap), in_pool=True),
    "step as a tool": beside_tool(step(poll)),
    "blocking step as a tool": beside_tool(lambda: block(step(nap))),
    "permit in a step": paces_starts(step(takes_permit)),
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


def asks_without_context(_):
    """Call the model from a thread that no rollout is known to have started."""
    asked = threading.Event()

    def ask():
        chat_blocking("Hi")
        asked.set()

    _thread.start_new_thread(ask, ())
    asked.wait()
    return 1
