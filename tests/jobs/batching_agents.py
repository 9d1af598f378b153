"""Conversations whose turns another rollout makes, and ordinary ones that resemble them."""

import asyncio
import contextlib
import os
import subprocess
import threading
import time
from collections import defaultdict

import httpx

from quiesce import step

PLACE = asyncio.Semaphore()


def user(text):
    return {"role": "user", "content": text}


def assistant(text):
    return {"role": "assistant", "content": text}


async def complete(messages):
    url = f"{os.environ['MODEL_URL']}/v1/chat/completions"
    async with httpx.AsyncClient(verify=False, timeout=None) as client:
        reply = await client.post(url, json={"model": "policy", "messages": messages})
    return reply.json()["choices"][0]["message"]


class Batch:
    """One turn of a pair, whose leader calls the model for both."""

    def __init__(self):
        self.request = None
        self.reply = None
        self.event = asyncio.Event()
        self.condition = asyncio.Condition()
        self.queue = asyncio.Queue()

    async def lead(self, messages, way):
        while self.request is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        own, self.reply = await asyncio.gather(complete(messages), complete(self.request))
        if way == "event":
            self.event.set()
        elif way == "queue":
            self.queue.put_nowait(self.reply)
        elif way == "condition":
            async with self.condition:
                self.condition.notify()
        return own

    async def follow(self, messages, way):
        self.request = messages
        await getattr(self, f"by_{way}")()
        return self.reply

    async def by_event(self):
        await self.event.wait()

    async def by_condition(self):
        async with self.condition:
            await self.condition.wait_for(lambda: self.reply)

    async def by_queue(self):
        async def receive():
            await self.queue.get()
            self.event.set()

        self.receiver = asyncio.create_task(receive())
        await self.event.wait()

    async def by_polling(self):
        while self.reply is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


BATCHES = defaultdict(Batch)
BARRIERS = defaultdict(lambda: asyncio.Barrier(2))


async def batched(task):
    """Play a turn for each of `leaders`, where None means that each member makes its own call."""
    member = task["generation"]
    name = task["name"]
    messages = task.setdefault("messages", [])
    for turn, leader in enumerate(task["leaders"]):
        messages.append(user(f"{name} {member} {turn}"))
        if leader is None:
            messages.append(await complete(messages))
            continue
        batch = BATCHES[name, turn]
        play = batch.lead if leader == member else batch.follow
        messages.append(await play(messages, task["way"]))
    if task.get("ends_alone"):
        await complete([user("alone")])
    return 1


async def prompts(task):
    """Make one call alone, and then have the first member call the model for both."""
    member = task["generation"]
    await complete([user(f"alone {member}")])
    batch = BATCHES[task["way"]]
    await (batch.follow if member else batch.lead)([user(f"batched {member}")], task["way"])
    return 1


async def ordinary(task):
    """Play three turns. The members of a group send the same prompts and get the same replies."""
    way = task["way"]
    messages = [*task.get("history", ())]
    if way == "few-shot":
        messages += [user("barrier 0"), assistant("an example")]
    for turn in range(3):
        messages = [] if task.get("forgets") else messages
        messages.append(user(f"{way} {turn}"))
        if way == "barrier":
            await BARRIERS[way].wait()
        if way == "semaphore":
            async with PLACE:
                reply = await complete(messages)
        else:
            await asyncio.sleep(0.01)
            reply = await complete(messages)
        messages.append(reply)
    return 1


class Pair:
    """Two rollouts, of which the leader sends both prompts. No wait here passes a value."""

    def __init__(self):
        self.prompt = None
        self.reply = None
        self.semaphore = asyncio.Semaphore(0)
        self.lock = threading.Lock()
        self.lock.acquire()

    async def lead(self, prompt):
        while self.prompt is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        own, self.reply = await asyncio.gather(answer(prompt), answer(self.prompt))
        self.semaphore.release()
        self.lock.release()
        return own

    async def follow(self, prompt, way):
        self.prompt = prompt
        if way == "semaphore":
            await self.semaphore.acquire()
        elif way == "lock":
            await asyncio.to_thread(self.lock.acquire)
        while self.reply is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return self.reply


PAIRS = defaultdict(Pair)


async def answer(prompt):
    return (await complete([user(prompt)]))["content"]


async def observe(room):
    return {"text": f"You are in the room {room}, which has one door to the north and no window."}


async def paired(task):
    """Have one prompt batched. `shows` says which text of one member the other one sends."""
    is_leader = task.get("leads", task["generation"] == 0)
    way = task["way"]
    shows = task["shows"]
    prompt = f"Solve this: {task['question']}"
    if shows == "nothing":
        await asyncio.to_thread(step(abs), 1)
    elif shows in ("task", "late_answer"):
        await answer("Get ready.")
    elif shows == "observation":
        await answer("Get ready.")
        prompt = (await step(observe)(is_leader))["text"]
    elif shows == "plan":
        prompt += f" Follow the plan <{await answer(f'Make plan {is_leader}.')}>."
    pair = PAIRS[way, shows]
    reply = await (pair.lead(f"{prompt} Lead.") if is_leader else pair.follow(prompt, way))
    if shows.endswith("answer") and not is_leader:
        await asyncio.sleep(0.05)  # The leader returns first.
        await answer(f"Is <{reply}> right?")
    return 1


async def independent(task):
    """Make single-prompt calls that quote the rollout's own texts, and a task as an example."""
    question = task["question"]
    await asyncio.sleep(0.01)
    async with PLACE:
        prompts = [f"Example: What is 0 + 7? Now: {question}"] * 2
        drafts = await asyncio.gather(*map(answer, prompts))
    hint = step(str.swapcase)(task["hint"])
    await answer(f"Look up {hint}")
    await answer(f"Judge {task['generation']}, which is better? {drafts}")
    return 1


class Move(Pair):
    """A pair whose prompts and replies show nothing of either member."""

    def __init__(self):
        super().__init__()
        self.condition = threading.Condition()
        self.signal = threading.Semaphore(0)
        self.batch = Batch()

    def wait_in_thread(self, way):
        if way == "thread's condition":
            with self.condition:
                self.condition.wait_for(lambda: self.reply)
        elif way == "thread's semaphore":
            self.signal.acquire()
        while self.reply is None:
            time.sleep(0.01)

    async def play(self, way, *, leads):
        if leads:
            await self.lead("Move.")
            self.signal.release()
            self.batch.queue.put_nowait(None)
            with self.condition:
                self.condition.notify()
        elif way in ("polling", "semaphore", "lock"):
            await self.follow("Move.", way)
        elif way == "queue":
            self.prompt = "Move."
            await self.batch.by_queue()
        else:
            self.prompt = "Move."
            await asyncio.to_thread(self.wait_in_thread, way)


MOVES = defaultdict(Move)
THREADS_PLACE = threading.Semaphore()


async def moves(task):
    """Make one call alone, and then have the first member ask for both members' moves."""
    await answer("Get ready.")
    await MOVES[task["way"]].play(task["way"], leads=task["generation"] == 0)
    return 1


async def fans_out(task):
    """Send two prompts at once, while the sibling waits for a permit, sleeps or runs a program."""
    await answer("Get ready.")
    async with contextlib.AsyncExitStack() as stack:
        if task["way"] == "permit":
            await stack.enter_async_context(PLACE)
        elif task["way"] == "thread's permit":
            await asyncio.to_thread(THREADS_PLACE.acquire)
            stack.callback(THREADS_PLACE.release)
        elif task["generation"] and task["way"] == "sleep":
            await asyncio.sleep(1)
        elif task["generation"]:
            await asyncio.to_thread(subprocess.call, ["sleep", "1"])
        await asyncio.gather(answer("Move."), answer("Move."))
    return 1


async def one_by_one(task):
    """Have the first member send both members' prompts, one after the other."""
    await answer("Get ready.")
    pair = PAIRS[task["way"]]
    if task["generation"]:
        await pair.follow("Move.", "polling")
    else:
        while pair.prompt is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        *_, pair.reply = [await answer("Move.") for _ in range(2)]
    return 1
