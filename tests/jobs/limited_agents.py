"""Agents that report their settings, or that ignore the limit on their turns."""

import asyncio
import contextlib

from quiesce.replay.context import current_run
from quiesce.replay.executing import current_watch
from tests.jobs import agents


def request_for(task, turn, model="policy"):
    messages = [{"role": "user", "content": agents.prompt_of(task)}] * (2 * turn + 1)
    return {
        "url": "http://policy/v1/chat/completions",
        "json": {"model": model, "messages": messages},
    }


async def probe(task):
    """Ignore all errors, call a judge and a tool after the last turn, and report the settings."""
    for turn in range(task["turns"]):
        await agents.client.post(**request_for(task, turn))
    await agents.client.post(**request_for(task, 9, "judge"))
    run = current_run()
    return {
        "tool": (await agents.client.post("http://counter/add", json={"n": 7})).json(),
        "limit_s": current_watch()._progress.limit_s,
        "tool_clock": (await agents.client.post("http://counter/clock")).json(),
        "restores_fast": run.transport.calls._gate.settings.fast_restore,
        "retries_calls": run.transport._router.retries.repeats,
    }


def never_stops(task):
    turn = 0
    while True:
        turn += agents.blocking_client.post(**request_for(task, turn)).is_success


async def never_stops_async(task):
    turn = 0
    while True:
        turn += (await agents.client.post(**request_for(task, turn))).is_success


def _retry(task):
    turn = 0
    while True:
        with contextlib.suppress(BaseException):
            turn += agents.blocking_client.post(**request_for(task, turn)).is_success


async def _retry_async(task, start=lambda call: call):
    turn = 0
    while True:
        with contextlib.suppress(BaseException):
            turn += (await start(agents.client.post(**request_for(task, turn)))).is_success


async def catches_everything(task):
    """Retry for ever, in the place that the task names."""
    match task["name"]:
        case "agent":
            await _retry_async(task)
        case "subtask":
            await asyncio.create_task(_retry_async(task))
        case "new tasks":
            await asyncio.gather(_retry_async(task, asyncio.create_task))
        case "thread":
            await asyncio.to_thread(_retry, task)
        case "event loop":
            _retry(task)
    await agents.client.post(**request_for(task, 0))
    return 1.0


async def works_and_retries(task, terminal):
    await terminal.exec("true")
    if task["instruction"] == "raise":
        await judged_at_each_turn(task)
    await never_stops_async({**task, "name": task["instruction"]})


async def judged_at_each_turn(task):
    for turn in range(3):
        for model in ("policy", "judge"):
            (await agents.client.post(**request_for(task, turn, model))).raise_for_status()
    return 1.0
