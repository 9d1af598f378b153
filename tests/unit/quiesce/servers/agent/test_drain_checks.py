"""What a drain waits for (H5)."""

from __future__ import annotations

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx

from quiesce.replay import run_clock
from quiesce.servers.runs.calls import CallSender
from tests.gym_world import (
    GymHarness,
    drain,
    fence,
    prepare,
    until,
)


async def test_the_next_hold_waits_for_a_run_that_was_saved_during_a_model_call(tmp_path):
    """A run in a model call counts as parked with drain="none", but not with drain="calls"."""

    world = GymHarness(tmp_path)
    world.upstream.open.clear()
    task = world.start()
    await until(lambda: world.upstream.asked)
    await world.save(fence(1), drain="none")
    await world.release(fence(1))
    by = fence(1, 2)
    await world.ask("agent", "prepare", prepare(by))
    (blocker,) = (await world.ask("agent", "drain", drain(by, timeout_s=0.0))).blockers
    assert blocker.startswith("policy has not answered p7_g2 for ")
    await world.release(by)
    world.upstream.open.set()
    assert (await task).status_code == 200


async def test_a_thread_that_starts_another_after_the_drain_is_saved(tmp_path, monkeypatch):
    """A thread whose child waits for a call counts as waiting, though it may only be slow."""
    drained, started = threading.Event(), threading.Event()

    def ask(text):
        body = {"messages": [{"role": "user", "content": text}]}
        return httpx.post("http://policy/v1/chat/completions", json=body, timeout=None).status_code

    def fan_out():
        with ThreadPoolExecutor(2) as pool:
            first = pool.submit(ask, "a")
            drained.wait()
            second = pool.submit(ask, "b")
            started.set()
            return [first.result(), second.result()]

    async def loop(task, http):
        return await asyncio.to_thread(fan_out)

    old = GymHarness(tmp_path, loop)
    export = old.agent.export

    def late_export(commit):
        drained.set()
        started.wait()
        return export(commit)

    monkeypatch.setattr(old.agent, "export", late_export)
    old.upstream.open.clear()
    task = old.start()
    while not old.upstream.asked:  # noqa: ASYNC110  a thread takes its own time
        await asyncio.sleep(0.001)
    try:
        snapshot, saved = await old.save(fence(1), drain="none")
    finally:
        drained.set()
        await old.release(fence(1))
        old.upstream.open.set()
        assert (await task).json()["result"] == [200, 200]

    new = GymHarness(tmp_path, loop)
    await new.stage(fence(1, 2), snapshot, saved)
    await new.release(fence(1, 2))
    reply = await new.run(attempt_index=1, incarnation=2, expect="continuation")
    assert reply.result == [200, 200]


async def test_a_reply_that_a_later_one_overtook_is_generated_again(tmp_path, monkeypatch):
    async def loop(task, http):
        bodies = [{"messages": [{"role": "user", "content": text}]} for text in "ab"]
        calls = [http.post("http://policy/v1/chat/completions", json=body) for body in bodies]
        return [reply.status_code for reply in await asyncio.gather(*calls)]

    arrived = asyncio.Event()
    call_model = CallSender.call_model

    async def slow_first_reply(self, entry, request):
        answer = await call_model(self, entry, request)
        if entry.number == 1:
            await arrived.wait()
        return answer

    monkeypatch.setattr(CallSender, "call_model", slow_first_reply)
    monkeypatch.setattr(run_clock, "MAX_LEAD_S", math.inf)
    old = GymHarness(tmp_path, loop)
    task = old.start()
    await until(lambda: len(old.sink.rows) == 2 and old.agent._runs()[0].journal.committed())
    saved = await old.save(fence(1), drain="none")
    await old.release(fence(1))
    arrived.set()
    await task

    new = GymHarness(tmp_path, loop)
    await new.stage(fence(1, 2), *saved)
    await new.release(fence(1, 2))
    reply = await new.run(
        attempt_index=1, incarnation=2, expect="continuation", expect_call="call-2"
    )
    assert reply.rows == ("p7_g2-a1/call-1", "p7_g2/call-2")
