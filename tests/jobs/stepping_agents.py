"""Agents whose steps need their caller's thread, or try to end the process."""

import signal
import sqlite3
import sys
import threading

from quiesce.gym import step
from tests.jobs.agents import blocking_client, client

BODY = {"model": "m", "messages": [{"role": "user", "content": "go"}]}
LOCAL = threading.local()
LOCK = threading.RLock()


def _query(database):
    signal.alarm(600)
    with LOCK:
        return database.execute("select ?", [LOCAL.number]).fetchone()[0]


def uses_own_thread(task, *, url):
    blocking_client.post(url, json=BODY)
    LOCAL.number = 1
    database = sqlite3.connect(":memory:")
    with LOCK:
        reward = step(_query)(database)
    database.close()
    return reward + signal.alarm(0)  # The step's alarm has ended with it.


async def _exit(code):
    sys.exit(code)


async def exits(task, *, url):
    await client.post(url, json=BODY)
    try:
        if task["is_async"]:
            await step(_exit)(1)
        step(sys.exit)(1)
    except SystemExit as error:
        return error.code


async def fills_basket(task, *, url):
    """Look at a price in each of three turns, and put it into the basket from the second on."""
    basket = []
    messages = [{"role": "user", "content": "go"}]

    @step
    def buy(item):
        basket.append(item)

    for turn in range(3):
        reply = (await client.post(url, json={"messages": messages})).json()
        price = step(len)(reply["choices"][0]["message"]["content"])
        if turn:
            buy(price)
        messages += [reply["choices"][0]["message"], {"role": "user", "content": str(price)}]
    return len(basket)
