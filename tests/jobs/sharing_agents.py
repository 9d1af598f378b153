"""Agents whose rollouts wait for each other in their worker's memory."""

import asyncio
import contextlib
import contextvars
import fcntl
import os
import queue
import threading
import time
from collections import defaultdict
from pathlib import Path

import httpx

from quiesce.gym import step
from quiesce.servers.agent import memory_waits

SIZE = 3


class Meeting:
    """Its list shows a member that arrives twice, or has stayed from an earlier start."""

    def __init__(self):
        self.answers = []
        self.event = asyncio.Event()
        self.barrier = asyncio.Barrier(SIZE)
        self.condition = asyncio.Condition()
        self.queue = asyncio.Queue()
        self.thread_event = threading.Event()
        self.thread_barrier = threading.Barrier(SIZE)
        self.thread_queue = queue.Queue()

    def is_full(self):
        return len(self.answers) >= SIZE

    async def by_event(self):
        if self.is_full():
            self.event.set()
        await self.event.wait()

    async def by_patience(self):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.by_event(), 5)

    async def by_deadline(self):
        end_s = time.monotonic() + 5
        while not self.is_full() and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def by_barrier(self):
        await self.barrier.wait()

    async def by_condition(self):
        async with self.condition:
            self.condition.notify_all()
            await self.condition.wait_for(self.is_full)

    async def by_queue(self):
        for _ in range(SIZE * self.is_full()):
            self.queue.put_nowait("go")
        await self.queue.get()

    async def by_polling(self):
        while not self.is_full():  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def by_leader(self):
        if self.is_full():
            await chat("judge", model="judge")
        await self.by_event()

    def by_thread_event(self):
        if self.is_full():
            self.thread_event.set()
        self.thread_event.wait()

    def by_thread_barrier(self):
        self.thread_barrier.wait()

    def by_thread_queue(self):
        for _ in range(SIZE * self.is_full()):
            self.thread_queue.put("go")
        self.thread_queue.get()

    def by_thread_polling(self):
        while not self.is_full():
            time.sleep(0.05)


MEETINGS = defaultdict(Meeting)
PAIR = asyncio.Barrier(2)
PLACE = asyncio.Semaphore()
THREAD_PLACE = threading.Semaphore()
REQUESTS = asyncio.Queue()
BATCHERS = []


def request(text, model="policy"):
    body = {"model": model, "messages": [{"role": "user", "content": text}]}
    return {"url": f"{os.environ['MODEL_URL']}/v1/chat/completions", "json": body, "timeout": None}


def number_in(reply):
    return int(reply.json()["choices"][0]["message"]["content"])


async def chat(text, model="policy"):
    async with httpx.AsyncClient(verify=False) as client:
        return number_in(await client.post(**request(text, model)))


def chat_blocking(text):
    return number_in(httpx.post(**request(text), verify=False))


def append(path, line):
    with Path(path).open("a") as file:
        print(line, file=file)


def set_limits(task):
    memory_waits.DEADLOCK_S = task.get("deadlock_s", 600)
    memory_waits.STUCK_S = task.get("stuck_s", 600)


async def meet(task):
    """Answer, wait for the group's answers, make two more calls, and return the answers' sum."""
    set_limits(task)
    way = task["way"]
    name = f"{way} {task['generation']}"
    meeting = MEETINGS[way]
    if "effects" in task:
        append(task["effects"], name)
    if "changes" in task:
        step([].append)(name)
    if way.startswith("thread"):
        return await asyncio.to_thread(meet_blocking, meeting, way, name)
    if "steps" in task:
        step(append)(task["steps"], name)
    meeting.answers.append(await chat(f"answer {name}"))
    if way == "polling":  # Its own reads take its clock beyond the time of its last event.
        for _ in range(1000):
            time.monotonic()
    await getattr(meeting, f"by_{way}")()
    await chat(f"rank {name}")
    await chat(f"last {name}")
    return sum(meeting.answers)


def meet_blocking(meeting, way, name):
    meeting.answers.append(chat_blocking(f"answer {name}"))
    getattr(meeting, f"by_{way}")()
    chat_blocking(f"rank {name}")
    chat_blocking(f"last {name}")
    return sum(meeting.answers)


async def hand_over(task):
    """The last member waits, only after its last call, for those that have long finished."""
    set_limits(task)
    meeting = MEETINGS[task["way"]]
    if "effects" in task:
        append(task["effects"], task["generation"])
    meeting.answers.append(await chat(f"answer {task['way']} {task['generation']}"))
    if task.get("wakes") and task["generation"] < SIZE - 1:
        await PAIR.wait()
    if task["generation"] == SIZE - 1:
        await getattr(meeting, f"by_{task['way']}")()
        return sum(meeting.answers)
    if meeting.is_full():
        meeting.event.set()
    return 0


async def give_up(task):
    """The last member waits briefly for the others' answers."""
    way = task["way"]
    meeting = MEETINGS[way]

    async def poll():
        for _ in range(0 if meeting.is_full() else 40):
            await asyncio.sleep(0.05)

    async def wait():
        await meeting.event.wait()

    waits = {
        "polling": poll,
        "thread polls": lambda: asyncio.to_thread(lambda: [time.sleep(0.05) for _ in range(40)]),
        "step is cancelled": lambda: asyncio.wait_for(step(wait)(), 2),
    }
    append(task["effects"], way)
    meeting.answers.append(await chat(f"answer {way} {task['generation']}"))
    if meeting.is_full():
        meeting.event.set()
    if task["generation"] == SIZE - 1:
        with contextlib.suppress(TimeoutError):
            await waits[way]()
    return len(meeting.answers)


async def wait_briefly(task):
    """The last member gives the others' answers less time than lies between two checks."""
    way = task["way"]
    meeting = MEETINGS[way]

    async def poll():
        for _ in range(0 if meeting.is_full() else 3):
            await asyncio.sleep(0.01)

    waits = {
        "polls": poll,
        "times out": lambda: asyncio.wait_for(meeting.event.wait(), 0.01),
        "no wait": lambda: asyncio.sleep(0),
    }
    meeting.answers.append(await chat(f"answer {way} {task['generation']}"))
    if task["generation"] < SIZE - 1:
        return 0
    with contextlib.suppress(TimeoutError):
        await waits[way]()
    return len(meeting.answers)


async def poll_judge():
    verdict = asyncio.create_task(chat("judge", "judge"))
    is_done = asyncio.Event()
    verdict.add_done_callback(lambda _: is_done.set())
    for _ in range(2):
        await asyncio.sleep(0.01)
    await is_done.wait()
    return verdict.result()


async def wait_in_step(task):
    """The last member waits without a limit for answers that the others have shared in steps."""
    set_limits(task)
    way = task["way"]
    meeting = MEETINGS[way]

    def share(answer):
        MEETINGS[way].answers.append(answer)

    if "effects" in task:
        append(task["effects"], way)
    step(share)(await chat(f"answer {way} {task['generation']}"))
    if meeting.is_full():
        meeting.event.set()
        meeting.thread_event.set()
    if task["generation"] < SIZE - 1:
        return 0
    if way == "judge":
        return await step(poll_judge)()
    wait = step(getattr(meeting, f"by_{way}"))
    await (asyncio.to_thread(wait) if way.startswith("thread") else wait())
    return sum(meeting.answers)


async def arrive(task):
    """Return the member's place in the order of arrival, once all have arrived."""
    way = task["way"]
    meeting = MEETINGS[way]
    step(int)(await chat(f"answer {way} {task['generation']}"))
    meeting.answers.append(task["generation"])
    wait = getattr(meeting, f"by_{way}")
    await (asyncio.to_thread(wait) if way.startswith("thread") else wait())
    await chat(f"rank {way} {meeting.answers if task.get('tells') else ''} {task['generation']}")
    return meeting.answers.index(task["generation"])


async def arrive_last(task):
    """Return the member's place in the order of arrival. The last member releases the others."""
    way = task["way"]
    meeting = MEETINGS[way]
    await chat(f"answer {way} {task['generation']}")
    meeting.answers.append(task["generation"])
    if task["generation"] == SIZE - 1:
        meeting.event.set()
        meeting.thread_event.set()
    elif way == "event":
        await meeting.event.wait()
    else:
        await asyncio.to_thread(meeting.thread_event.wait)
    await chat(f"rank {way} {task['generation']}")
    return meeting.answers.index(task["generation"])


async def write_logs():
    async def write(context):
        await asyncio.wait_for(context.run(asyncio.create_task, asyncio.sleep(0)), 20)

    writing = set()
    while True:
        writing.add(task := asyncio.create_task(write(await REQUESTS.get())))
        task.add_done_callback(writing.discard)


async def log_calls(task):
    """Share a worker that the first member starts, and that logs in the context of each caller."""
    if not BATCHERS:
        BATCHERS.append(asyncio.create_task(write_logs()))
    for turn in ("answer", "more", "rank", "last"):
        await chat(f"{turn} {task['generation']}")
        REQUESTS.put_nowait(contextvars.copy_context())
    return 1


async def vote(task):
    """Count the group's votes. A request that differs after a step starts the agent again."""
    name = task["generation"]
    meeting = MEETINGS["votes"]
    meeting.answers.append(step(int)(await chat(f"answer {name}")))
    await meeting.by_event()
    await chat(f"process {os.getpid()} {name}")
    await chat(f"rank {name}")
    return len(meeting.answers)


async def acquire_by_polling():
    while MEETINGS["limiter"].answers:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    MEETINGS["limiter"].answers.append("taken")


async def take_turns(task):
    """Share nothing but a permit."""

    def blocking(text):
        with THREAD_PLACE:
            chat_blocking(text)

    way = task["way"]
    for turn in ("answer", "more"):
        text = f"{turn} {way} {task['generation']}"
        if way == "semaphore":
            await asyncio.sleep(0.01)
            async with PLACE:
                await chat(text)
        elif way == "thread":
            await asyncio.to_thread(blocking, text)
        else:
            await acquire_by_polling()
            await chat(text)
            MEETINGS["limiter"].answers.clear()
    await chat(f"rank {way} {task['generation']}")
    return 1


async def connect(task):
    _, writer = await asyncio.open_connection("127.0.0.1", task["port"])
    writer.close()


async def poll_after_connecting(task):
    await connect(task)
    return await hand_over(task)


async def hang(task):
    await chat(f"rank hang {task['generation']}")
    if task["generation"] == SIZE - 1:
        await asyncio.Event().wait()
    return 1


async def wait_alone(task):
    """The last member waits for something that no other rollout has."""
    append(task["effects"], task["generation"])
    await chat(f"rank {task['way']} {task['generation']}")
    if task["generation"] == SIZE - 1:
        await getattr(Meeting(), f"by_{task['way']}")()
    return 1


async def leave_task(task):
    """Each member but the last leaves a task, which has an effect once the last has its reply."""
    meeting = MEETINGS["left"]

    async def report():
        await meeting.event.wait()
        append(task["effects"], "report")

    await chat(f"rank {task['generation']}")
    if task["generation"] < SIZE - 1:
        meeting.answers.append(asyncio.create_task(report()))
        return 1
    meeting.answers.append(asyncio.create_task(asyncio.sleep(0)))
    await meeting.by_polling()
    await chat("last")
    meeting.event.set()
    await asyncio.wait(meeting.answers)
    return 1


async def serve_batches():
    while True:
        batch = [await REQUESTS.get()]
        await asyncio.sleep(0.05)
        batch += [REQUESTS.get_nowait() for _ in range(REQUESTS.qsize())]
        await chat(f"judge {[answer for answer, _ in batch]}", model="judge")
        for answer, future in batch:
            future.set_result(answer)


async def use_batcher(task):
    set_limits({"deadlock_s": 5})
    if not BATCHERS:
        BATCHERS.append(asyncio.create_task(serve_batches()))
    total = 0
    for turn in ("answer", "rank", "last"):
        await asyncio.sleep(0.2 * task["generation"])
        future = asyncio.get_running_loop().create_future()
        REQUESTS.put_nowait((await chat(f"{turn} {task['generation']}"), future))
        total += await future
    await MEETINGS["end"].by_barrier()
    return total


async def leave_batcher(task):
    """The first member starts a batcher, which calls a judge for the second."""

    async def serve():
        future = await REQUESTS.get()
        async with httpx.AsyncClient(verify=False) as client:
            url = f"{task['judge']}/v1/chat/completions"
            reply = await client.post(**request("judge", "judge") | {"url": url})
        future.set_result(number_in(reply))

    if task["generation"] == 0:
        BATCHERS.append(asyncio.create_task(serve()))
        return await chat("owner")
    await chat("user")
    future = asyncio.get_running_loop().create_future()
    REQUESTS.put_nowait(future)
    return await future


POOL = asyncio.Queue()
POOL.put_nowait("a place")


async def take_from_pool(task):
    """Wait briefly for the one shared place."""
    try:
        place = await asyncio.wait_for(POOL.get(), 4)
    except TimeoutError:
        return -1
    reward = await chat(task["name"]) + await chat("more")
    POOL.put_nowait(place)
    return reward


async def take_place(task):
    def blocking():
        with THREAD_PLACE:
            return chat_blocking(task["name"]) + chat_blocking("more")

    async def play():
        async with PLACE:
            return await chat(task["name"]) + await chat("more")

    async def pass_through():
        async with PLACE:
            pass

    set_limits(task)
    way = task["way"]
    if way == "thread":
        return await asyncio.to_thread(blocking)
    if way == "step":
        await step(pass_through)()
    if way == "connection":
        await connect(task)
    watchdog = asyncio.create_task(asyncio.sleep(600 if way == "watchdog" else 0))
    try:
        return await play()
    finally:
        watchdog.cancel()


async def take_file(task):
    """Take a lock that quiesce cannot see, and keep busy while another rollout has it."""
    with open(task["lock"], "w") as file:  # noqa: ASYNC230
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return await chat(task["name"])
            await step(asyncio.sleep)(0.1)
