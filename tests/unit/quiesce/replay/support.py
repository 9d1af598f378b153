"""Runs, saves and restores agent loops, and classifies their results."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any

import httpx

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.replay.event_loop import RunAwareMixin
from tests.gym_world import GymHarness, fence, until

URL = "http://policy/v1/chat/completions"
ASK = {"messages": [{"role": "user", "content": "hello"}]}


def chat(text):
    with httpx.Client(transport=httpx.BaseTransport(), timeout=None) as client:
        reply = client.post(URL, json={"messages": [{"role": "user", "content": text}]})
    return reply.json()["choices"][0]["message"]["content"]


def is_uncaptured(reply):
    return reply.result is None and (reply.error or "").startswith("UncapturedModelCall")


def is_clean(reply):
    return reply.error is None and not reply.resumptions


def in_thread(work, new=lambda target: threading.Thread(target=target)):
    def target():
        try:
            outcome.set_result(work())
        except (OSError, RuntimeError, CancelledError) as error:  # The run has been cut off.
            outcome.set_exception(error)

    outcome = Future()
    new(target).start()
    return outcome.result()


class Loop(RunAwareMixin, VirtualTimeLoop):
    """The event loop of a server process, but on virtual time."""


def run(main: Coroutine[Any, Any, Any]) -> Any:
    with asyncio.Runner(loop_factory=Loop) as runner:
        return runner.run(main)


async def saved_at_the_model(world, by=None):
    """Save while the last model call is in flight."""
    world.upstream.open.clear()
    running = world.start()
    await until(lambda: world.upstream.asked or running.done())
    saving = asyncio.create_task(world.save(fence(1)))
    await until(lambda: world.resource.gate.closed)
    world.upstream.open.set()
    return running, *(await saving)


async def restored(tmp_path, loop, snapshot, saved):
    world = GymHarness(tmp_path, loop)
    await world.stage(fence(1, 2), snapshot, saved)
    await world.release(fence(1, 2))
    call = saved["agent"].continuations[0].last_committed_model_call_id
    return await world.run(attempt_index=1, incarnation=2, expect="continuation", expect_call=call)
