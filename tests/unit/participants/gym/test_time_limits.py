"""A limit expires if and only if it would without quiesce. The model takes 10 seconds."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any
from unittest import mock

import aiohttp
import httpx
import pytest
from attrs import evolve
from starlette.requests import Request
from starlette.responses import Response

from quiesce import FolderStore, elapsed
from quiesce.checks.in_process import InProcess
from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.fsm.running.engine import SnapshotEngine
from quiesce.fsm.running.timing import now_s
from quiesce.gym import Gym, step
from quiesce.integrations.harbor.recorder import TrialRecorder
from quiesce.participants.gym.protocol import weights
from quiesce.replay import run_clock
from quiesce.replay.context import CURRENT, TOOL_WORK
from quiesce.sandbox import ExecResult
from quiesce.sandboxes.terminal.client import Terminal, TerminalConnection
from quiesce.sandboxes.terminal.server import TerminalServer, TerminalSettings
from quiesce.servers.agent.calls import MAX_QUEUED_S
from quiesce.servers.hold.model_users import ModelUsers, tool_work
from quiesce.storage.journal.websocket_calls import PIPELINED
from tests.gym_protocol import reply_of
from tests.gym_world import TOKEN, AsyncCounter, Counter, fence
from tests.unit.participants.gym.weight_updates import CONFIG, LONG_S, WeightUpdateHarness

MODEL = "http://policy/v1/chat/completions"
TOOL = "http://tools/sleep"
OTHER_TASK = {"url": TOOL, "kind": "own", "limit_s": None, "takes_s": 0, "is_other": True}
KINDS = pytest.mark.parametrize("kind", ["own", "client", "budget"])
LIMITS = pytest.mark.parametrize(("limit_s", "in_time"), [(11, True), (9, False)])


@pytest.fixture
def anyio_backend() -> Any:
    return "asyncio", {"loop_factory": VirtualTimeLoop}


async def limited(task: dict[str, Any], http: httpx.AsyncClient) -> bool:
    """Make one call, and return whether it ended within the limit."""
    limits = {task["kind"]: task["limit_s"]}
    body = {"messages": [], "takes_s": task.get("takes_s", 10)}
    began_s = elapsed()
    try:
        async with asyncio.timeout(limits.get("own")):
            await http.post(task["url"], json=body, timeout=limits.get("client"))
    except (TimeoutError, httpx.TimeoutException):
        return False
    return "budget" not in limits or elapsed() - began_s < task["limit_s"]


async def with_heartbeat(task: dict[str, Any], http: httpx.AsyncClient) -> bool:
    call = asyncio.create_task(limited(task, http))
    while not call.done():
        await asyncio.wait([call], timeout=1)
    return call.result()


async def sleeping_tool(scope: Any, receive: Any, send: Any) -> None:
    await asyncio.sleep((await Request(scope, receive).json())["takes_s"])
    await Response("done")(scope, receive, send)


def job_with(
    root: Any, loop: Any, tool: Any = sleeping_tool, tools: Any = (), **agent: Any
) -> WeightUpdateHarness:
    """Return servers whose tool is served as a Job serves it."""
    model_url = "http://127.0.0.1:8000"  # the policy server's, in this harness
    tools = {"reports_work": True, **dict(tools)}
    job = WeightUpdateHarness(root, loop, agent=agent, models=[model_url], **tools)
    job.resource.inner = tool
    return job


async def hold(job: WeightUpdateHarness, for_s: float) -> None:
    await job.close(fence(1), drain="none")
    await asyncio.sleep(for_s)
    await job.release(fence(1))


@KINDS
@LIMITS
@pytest.mark.parametrize("delay", ["hold", "finish", "freeze", "abort", "trainer", "rate limit"])
async def test_only_the_models_own_time_counts(tmp_path, *, delay, kind, limit_s, in_time) -> None:
    job = job_with(tmp_path, with_heartbeat, call_retries=delay == "rate limit")
    if delay == "rate limit":
        job.model.statuses["/v1/chat/completions"] = [429] * 5
    run = job.start(task={"url": MODEL, "kind": kind, "limit_s": limit_s})
    await asyncio.sleep(5.9)
    if delay == "hold":
        await hold(job, 20)
    elif delay == "trainer":
        job.sink.open.clear()
        await asyncio.sleep(20)
        job.sink.open.set()
    elif delay != "rate limit":
        async with job.engine.paused("weights", generations=delay):
            await asyncio.sleep(20)
    reply = reply_of(await run)
    assert reply.result is in_time
    assert len(reply.rows) == (in_time or kind == "budget")


@KINDS
@LIMITS
@pytest.mark.parametrize("held_s", [4, 20])
async def test_a_tools_work_during_a_hold_counts(tmp_path, held_s, kind, limit_s, in_time) -> None:
    job = job_with(tmp_path, limited)
    run = job.start(task={"url": TOOL, "kind": kind, "limit_s": limit_s})
    await asyncio.sleep(3)
    await hold(job, held_s)
    assert reply_of(await run).result is in_time


class BlockingCodec(Counter):
    def export_session(self, rollout_id: str) -> Any:
        asyncio.get_running_loop()._now_s += LONG_S


class MixedCodec(BlockingCodec, AsyncCounter):
    pass


def job_with_codec(
    root: Any, loop: Any, codec: Any, tool: Any = sleeping_tool, **tools: Any
) -> WeightUpdateHarness:
    tools["codec"] = codec
    return job_with(root, loop, tool, tools, max_blocked_s={"tools": 10 * LONG_S})


@KINDS
@LIMITS
@pytest.mark.parametrize("codec_class", [AsyncCounter, BlockingCodec])
async def test_a_codecs_time_does_not_count(tmp_path, codec_class, kind, limit_s, in_time) -> None:
    async def twice(task: Any, http: httpx.AsyncClient) -> list[bool]:
        return [await limited(task | {"takes_s": takes_s}, http) for takes_s in (1, 10)]

    codec = codec_class()
    codec.takes_s = LONG_S
    job = job_with_codec(tmp_path, twice, codec)
    reply = await job.run(task={"url": TOOL, "kind": kind, "limit_s": limit_s})
    assert reply.result == [True, in_time]


@KINDS
@pytest.mark.parametrize("codec", [BlockingCodec, MixedCodec])
async def test_another_sessions_export_is_not_charged_to_a_call(tmp_path, kind, codec) -> None:
    async def loop(task: Any, http: httpx.AsyncClient) -> list[bool]:
        return [await limited(task, http) for _ in range(task["calls"])]

    job = job_with_codec(tmp_path, loop, codec())
    task = {"url": TOOL, "kind": kind, "limit_s": 11}
    other = job.start("p1_g0", task=task | {"calls": 2, "takes_s": 1})
    reply = await job.run(task=task | {"calls": 1})
    await other
    assert (reply.result, list(reply.resumptions)) == ([True], [])


class StallingCodec(Counter):
    def export_session(self, rollout_id: str) -> Any:
        asyncio.get_running_loop()._now_s += 0.5 * (rollout_id == "p1_g0")


async def stalled_call(root: Any, loop: Any, task: Any, **tools: Any) -> Any:
    """Start a rollout, and stall its tool with another session's export after one second."""
    job = job_with_codec(root, loop, StallingCodec(), **tools)
    run = job.start(task={"url": TOOL} | task)
    await asyncio.sleep(1)
    await job.start("p1_g0", task=OTHER_TASK)
    return job, run


async def twice_if_other(task: Any, http: httpx.AsyncClient) -> bool:
    return all([await limited(task, http) for _ in range(1 + task.get("is_other", 0))])


@pytest.mark.parametrize("kind", ["own", "client"])
@pytest.mark.parametrize(("takes_s", "in_time"), [(28, True), (1000, False)])
async def test_a_stall_does_not_charge_a_hold_to_a_call_that_may_wait_for_others(
    tmp_path, kind, takes_s, in_time
) -> None:
    task = {"kind": kind, "limit_s": 11, "takes_s": takes_s}
    job, run = await stalled_call(tmp_path, twice_if_other, task, reports_work=False)
    await hold(job, 20)
    reply = reply_of(await run)
    assert reply.result is in_time


async def test_a_stall_during_a_save_is_left_out_once(tmp_path) -> None:
    async def loop(task: Any, http: httpx.AsyncClient) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(task["limit_s"]):
                await http.post(TOOL, json=task, timeout=None)
                await asyncio.sleep(100 * task.get("is_other", 0))
                return True
        return False

    job = job_with_codec(tmp_path, loop, StallingCodec(), reports_work=False)
    other = job.start("p1_g0", task=OTHER_TASK)
    run = job.start(task={"limit_s": 9.75, "takes_s": 10})
    await asyncio.sleep(2)
    await job.save(fence(1), drain="none")
    await job.release(fence(1))
    reply = reply_of(await run)
    await other
    assert (reply.result, list(reply.resumptions)) == (True, [])


async def test_an_update_that_holds_a_stalled_tool_is_left_out_once(tmp_path) -> None:
    async def tool(scope: Any, receive: Any, send: Any) -> None:
        if (await Request(scope, receive).json())["takes_s"]:
            await asyncio.sleep(3)
            end_model_call = await TOOL_WORK.get().admit()
            end_model_call()
            await asyncio.sleep(22)
        await Response("done")(scope, receive, send)

    task = {"kind": "own", "limit_s": 11}
    job, run = await stalled_call(tmp_path, twice_if_other, task, tool=tool, reports_work=False)
    async with job.engine.paused("weights", generations="abort"):
        await asyncio.sleep(30)
    assert reply_of(await run).result is False


@LIMITS
@pytest.mark.parametrize("url", [MODEL, TOOL])
async def test_a_call_that_a_restore_repeats_counts_once(tmp_path, url, limit_s, in_time) -> None:
    task = {"url": url, "kind": "own", "limit_s": limit_s}
    assert await result_after_restore(tmp_path, with_heartbeat, task, saved_at_s=6.5) is in_time


async def result_after_restore(root: Any, loop: Any, task: Any, saved_at_s: float) -> Any:
    first = job_with(root, loop)
    run = first.start(task=task)
    await asyncio.sleep(saved_at_s)
    saved = await first.save(fence(1), drain="none")
    second = job_with(root, loop)
    await first.release(fence(1))
    await run
    restore = fence(1, incarnation=2)
    await second.stage(restore, *saved)
    await second.release(restore)
    reply = await second.run(task=task, incarnation=2, attempt_index=1, expect="continuation")
    return reply.result


@LIMITS
@pytest.mark.parametrize("delay_s", [5, 50])
async def test_a_delay_of_a_locks_holder_costs_its_waiter_nothing(
    tmp_path, delay_s, limit_s, in_time
):
    lock = asyncio.Lock()

    async def loop(_: Any, http: httpx.AsyncClient) -> None:
        async with asyncio.timeout(10 + limit_s), lock:
            await http.post(MODEL, json={"messages": []})

    job = job_with(tmp_path, loop)
    job.sink.open.clear()
    runs = [job.start(f"p1_g{number}", task={}) for number in range(2)]
    await asyncio.sleep(10 + delay_s)
    job.sink.open.set()
    assert [reply_of(await run).error is None for run in runs] == [True, in_time]


@LIMITS
async def test_the_limit_of_as_completed_leaves_out_a_peers_delay(tmp_path, limit_s, in_time):
    answered = asyncio.Event()

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        if task["waits"]:
            await next(asyncio.as_completed([answered.wait()], timeout=limit_s))
        await http.post(MODEL, json={"messages": []})
        answered.set()

    job = job_with(tmp_path, loop)
    job.sink.open.clear()
    runs = [job.start(f"p1_g{number}", task={"waits": number}) for number in range(2)]
    await asyncio.sleep(60)
    job.sink.open.set()
    assert [reply_of(await run).error is None for run in runs] == [True, in_time]


async def poll(lock: threading.Semaphore) -> None:
    while not lock.acquire(blocking=False):  # noqa: ASYNC110
        await asyncio.sleep(0.1)


def wait_until_threads_are_locked() -> None:
    """Keep virtual time from passing while a real thread of this run is busy."""
    jobs = CURRENT.get().jobs
    while not all(job.thread for job in jobs.working_jobs()) or jobs.are_busy:
        time.sleep(0.001)


@pytest.mark.parametrize("waits_by", ["polling", "thread"])
@pytest.mark.parametrize("delay_s", [5, 50])
@pytest.mark.parametrize(("limit_s", "in_time"), [(22, True), (18, False)])
async def test_a_wait_that_no_wake_up_ends_leaves_out_the_holders_delay(
    tmp_path, waits_by, delay_s, limit_s, in_time
):
    lock = threading.Semaphore(0)
    waiting = []

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        async with asyncio.timeout(limit_s):
            if task["waits"] and waits_by == "polling":
                await poll(lock)
            elif task["waits"]:
                acquired = asyncio.Event()
                wake = asyncio.get_running_loop().call_soon_threadsafe
                waiting.append(pool.submit(lambda: lock.acquire() and wake(acquired.set)))
                wait_until_threads_are_locked()
                await acquired.wait()
            await http.post(MODEL, json={"messages": []})
            lock.release()
            for thread in waiting:
                thread.result()

    job = job_with(tmp_path, loop)
    job.sink.open.clear()
    with ThreadPoolExecutor() as pool:
        runs = [job.start(f"p1_g{number}", task={"waits": number}) for number in range(2)]
        await asyncio.sleep(10 + delay_s)
        job.sink.open.set()
        replies = await asyncio.gather(*runs)
        lock.release()
    assert [reply_of(reply).error is None for reply in replies] == [True, in_time]


@LIMITS
async def test_sleeps_count_while_other_rollouts_are_delayed(tmp_path, limit_s, in_time) -> None:
    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        if not task["sleeps"]:
            await http.post(MODEL, json={"messages": []})
        async with asyncio.timeout(limit_s):
            for _ in range(task["sleeps"]):
                await asyncio.sleep(0.1)

    job = job_with(tmp_path, loop)
    job.sink.open.clear()
    delayed = job.start("p1_g0", task={"sleeps": 0})
    await asyncio.sleep(8)
    sleeper = job.start("p1_g1", task={"sleeps": 100})
    await asyncio.sleep(30)
    job.sink.open.set()
    assert [reply_of(await run).error is None for run in (delayed, sleeper)] == [True, in_time]


def taking(time_s: float, result: Any = None) -> Any:
    return lambda *_: asyncio.sleep(time_s, result)


@pytest.mark.parametrize(("takes_s", "in_time"), [(10, True), (12, False), (10**6, False)])
async def test_only_a_terminal_commands_own_time_counts(tmp_path, monkeypatch, takes_s, in_time):
    async def loop(_: Any, http: httpx.AsyncClient) -> None:
        async with asyncio.timeout(11):
            await Terminal(TerminalConnection(http, {})).exec("make")

    monkeypatch.setattr("quiesce.sandboxes.terminal.session.monotonic", now_s)
    monkeypatch.setattr("quiesce.sandboxes.terminal.client.TERMINAL", "tools")
    sandbox = mock.AsyncMock(start=taking(30), exec=taking(takes_s, ExecResult(0)))
    server = TerminalServer(
        TerminalSettings(name="tools", sandbox=sandbox, root=tmp_path, token=TOKEN)
    )
    job = job_with(tmp_path, loop)
    job.agent._router.transports["tools"] = InProcess(server.app)
    job.agent.gate.stateless = frozenset({"tools"})
    reply = reply_of(await asyncio.wait_for(job.start(task={}), 50))
    assert (reply.error is None) is in_time
    await server.aclose()


async def test_a_harbor_trial_is_not_charged_for_saving_its_sandbox(tmp_path) -> None:
    recorder = TrialRecorder("trial", tmp_path)
    recorder._recorded = lambda _, call: call()
    recorder._save = taking(30)
    replies = []

    async def agent() -> None:
        async with recorder.time_limit(25):
            for turn in range(3):
                replies.append(await recorder.call_model("", taking(10, turn)))  # noqa: PERF401

    with pytest.raises(TimeoutError):
        await agent()
    assert replies == [0, 1]


async def two_calls(task: dict[str, Any], http: httpx.AsyncClient) -> Any:
    calls = [{**task, "url": TOOL, "takes_s": takes_s} for takes_s in task["each_s"]]
    in_time = await asyncio.gather(*(limited(call, http) for call in calls))
    if in_time == [False, True]:  # The session must still be usable.
        await http.post(TOOL, json={"takes_s": 0})
    return in_time


@pytest.mark.parametrize("kind", ["own", "client"])
@pytest.mark.parametrize(
    ("each_s", "in_time"),
    [([8, 8], [True, True]), ([20, 8], [False, True]), ([9 * MAX_QUEUED_S, 8], [False, False])],
)
async def test_a_call_is_not_charged_for_an_earlier_one_unless_that_hangs(
    tmp_path, kind, each_s, in_time
) -> None:
    run = job_with(tmp_path, two_calls).start(task={"kind": kind, "limit_s": 9, "each_s": each_s})
    assert reply_of(await run).result == in_time


@LIMITS
async def test_a_websocket_message_is_charged_for_the_one_before(tmp_path, limit_s, in_time):
    async def loop(_: Any, http: httpx.AsyncClient) -> None:
        async with asyncio.timeout(limit_s):
            await asyncio.gather(
                http.post(TOOL, json={"takes_s": 5}),
                http.post(TOOL, json={"takes_s": 5}, extensions={PIPELINED: True}),
            )

    assert (reply_of(await job_with(tmp_path, loop).start(task={})).error is None) == in_time


async def test_a_reply_that_is_saved_before_its_time_is_still_too_late(tmp_path) -> None:
    task = {"kind": "own", "limit_s": 9, "each_s": [20, 8]}
    assert await result_after_restore(tmp_path, two_calls, task, saved_at_s=23) == [False, True]


def job_with_meeting(root: Any, loop: Any, apart_s: float = 0) -> WeightUpdateHarness:
    """Return servers with a stateless tool that answers once it has two calls."""
    both = asyncio.Barrier(2)

    async def meeting(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.sleep(apart_s * await both.wait())
        await Response()(scope, receive, send)

    job = job_with(root, loop, meeting, {"codec": None, "mode": "stateless"})
    job.agent.gate.stateless = frozenset({"tools"})
    return job


async def test_calls_to_a_stateless_tool_run_side_by_side(tmp_path) -> None:
    job = job_with_meeting(tmp_path, two_calls)
    run = job.start(task={"kind": "own", "limit_s": 9, "each_s": [0, 0]})
    assert reply_of(await run).result == [True, True]


async def test_a_judge_that_waits_for_a_held_rollout_is_not_charged_the_hold(tmp_path) -> None:
    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> bool:
        await asyncio.sleep(task["after_s"])
        return await limited({"url": TOOL, "kind": "own", "limit_s": 9}, http)

    job = job_with_meeting(tmp_path, loop)
    runs = [job.start(f"p1_g{number}", task={"after_s": 5 * number}) for number in range(2)]
    await asyncio.sleep(3)
    await hold(job, 20)
    assert [reply_of(await run).result for run in runs] == [True, True]


@KINDS
@pytest.mark.parametrize(("limit_s", "in_time"), [(9, False), (60, True)])
async def test_a_judge_that_really_waits_for_a_held_rollout_counts_that_wait(
    tmp_path, kind, limit_s, in_time
) -> None:
    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> bool:
        await asyncio.sleep(task["after_s"])
        return await limited({"url": TOOL, "kind": kind, "limit_s": limit_s}, http)

    job = job_with_meeting(tmp_path, loop, apart_s=0.5)
    runs = [job.start(f"p1_g{number}", task={"after_s": 5 * number}) for number in range(2)]
    await asyncio.sleep(3)
    await hold(job, 20)
    first, second = [reply_of(await run) for run in runs]
    assert (first.result, second.result, second.resumptions) == (in_time, True, {})


@LIMITS
async def test_a_delay_does_not_decide_a_race(tmp_path, limit_s, in_time) -> None:
    async def race(_: Any, http: httpx.AsyncClient) -> bool:
        tool = asyncio.create_task(http.post(TOOL, json={"takes_s": limit_s + 0.5}))
        model = asyncio.create_task(http.post(MODEL, json={"messages": []}))
        await asyncio.wait([tool, model], return_when=asyncio.FIRST_COMPLETED)
        return model.done()

    job = job_with(tmp_path, race)
    job.sink.open.clear()
    run = job.start(task={})
    await asyncio.sleep(40)
    job.sink.open.set()
    assert reply_of(await run).result is in_time


async def test_the_loser_of_a_race_is_not_a_turn(tmp_path) -> None:
    async def race(_: Any, http: httpx.AsyncClient) -> None:
        calls = [asyncio.create_task(http.post(MODEL, json={"messages": []})) for _ in range(2)]
        _, (loser,) = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        await http.post(MODEL, json={"messages": []})

    assert len(reply_of(await job_with(tmp_path, race).start(task={})).rows) == 2


@pytest.mark.parametrize("caller", ["tool", "step"])
async def test_an_update_holds_the_model_calls_of_tools_uncharged(tmp_path, caller) -> None:
    async def judge() -> None:
        async with httpx.AsyncClient(transport=InProcess(job.model.app), timeout=11) as client:
            for _ in range(2):
                await client.post(
                    f"{job.agent._router.urls['policy']}/v1/chat/completions", json={}
                )

    async def tool(scope: Any, receive: Any, send: Any) -> None:
        await judge()
        await Response()(scope, receive, send)

    async def loop(_: Any, http: httpx.AsyncClient) -> None:
        async with asyncio.timeout(21):
            await (http.post(TOOL) if caller == "tool" else step(judge)())

    job = job_with(tmp_path, loop, tool)
    config = evolve(CONFIG, drain="none")
    job.engine = SnapshotEngine(config, FolderStore(tmp_path), [Gym([job.actor])])
    run = job.start(task={})
    await asyncio.sleep(3)
    async with job.engine.paused("weights"):
        assert not job.model.generating
        await asyncio.sleep(LONG_S)
        assert len(job.model.requests) == 1
        pause = weights.pause_id(job.agent.gate.fence)
        evaluation = job.start("p8_g0", task={}, during_pause=pause)
        assert reply_of(await evaluation).error is None
    assert (reply_of(await run).error, len(job.model.requests)) == (None, 4)


def job_with_one_judge(root: Any, caller: str) -> WeightUpdateHarness:
    """Return servers whose tools or steps work for 2 seconds, and call the model one at a time."""
    slot = asyncio.Semaphore()

    async def judge() -> None:
        await asyncio.sleep(2)
        async with slot, httpx.AsyncClient(transport=InProcess(job.model.app), timeout=11) as http:
            await http.post(f"{job.agent._router.urls['policy']}/v1/chat/completions", json={})

    async def tool(scope: Any, receive: Any, send: Any) -> None:
        await judge()
        await Response()(scope, receive, send)

    async def loop(task: dict[str, Any], http: httpx.AsyncClient) -> None:
        async with asyncio.timeout(task.get("limit_s")):
            await (http.post(TOOL, timeout=None) if caller == "tool" else step(judge)())

    job = job_with(root, loop, tool)
    job.engine = SnapshotEngine(evolve(CONFIG, drain="none"), FolderStore(root), [Gym([job.actor])])
    return job


@pytest.mark.parametrize("caller", ["tool", "step"])
async def test_a_tool_behind_a_held_one_is_not_charged_the_update(tmp_path, caller) -> None:
    job = job_with_one_judge(tmp_path, caller)
    runs = [job.start(f"p{number}_g0", task={"limit_s": 33}) for number in range(4)]
    await asyncio.sleep(1)
    async with job.engine.paused("weights"):
        await asyncio.sleep(LONG_S)
    assert sum([reply_of(await run).error is None for run in runs]) == 3


@pytest.mark.parametrize("caller", ["tool", "step"])
async def test_an_evaluation_gets_past_a_held_tool_that_has_its_lock(tmp_path, caller) -> None:
    job = job_with_one_judge(tmp_path, caller)
    run = job.start(task={})
    await asyncio.sleep(1)
    async with job.engine.paused("weights"), asyncio.timeout(LONG_S):
        pause = weights.pause_id(job.agent.gate.fence)
        assert reply_of(await job.start("p8_g0", task={}, during_pause=pause)).error is None
        assert not job.model.generating
    assert reply_of(await run).error is None


@LIMITS
async def test_a_step_is_not_charged_the_hold_of_a_rollout_that_it_awaits(
    tmp_path, limit_s, in_time
) -> None:
    ready = asyncio.Event()

    async def loop(task: dict[str, Any], _: httpx.AsyncClient) -> None:
        if task["waits"]:
            async with asyncio.timeout(limit_s):
                await step(ready.wait)()
        else:
            await asyncio.sleep(10)
            ready.set()

    job = job_with(tmp_path, loop)
    runs = [job.start(f"p1_g{number}", task={"waits": number}) for number in range(2)]
    await asyncio.sleep(3)
    await hold(job, 20)
    assert [reply_of(await run).error is None for run in runs] == [True, in_time]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_steps_of_blocking_agents_run_side_by_side(tmp_path, anyio_backend) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    both = threading.Barrier(2, timeout=30)

    async def loop(*_: Any) -> None:
        await asyncio.to_thread(step(both.wait))

    job = job_with(tmp_path, loop)
    runs = [job.start(f"p1_g{number}", task={}) for number in range(2)]
    assert [reply_of(await run).error for run in runs] == [None, None]


@pytest.mark.parametrize("is_updating", [False, True])
async def test_a_tool_may_block_its_loop_for_a_thread_that_calls_the_model(
    tmp_path, monkeypatch, is_updating
) -> None:
    monkeypatch.setattr("quiesce.servers.hold.model_users.BLOCKED_S", 0.01)
    users = ModelUsers(WeightUpdateHarness(tmp_path).resource.gate, [httpx.URL(MODEL)])
    users.is_updating = lambda _: is_updating
    model = httpx.MockTransport(lambda _: httpx.Response(200, json=len(tool.model_calls)))
    pool = ThreadPoolExecutor()
    with tool_work(users, "") as tool, httpx.Client(transport=model) as client:
        assert pool.submit(client.post, MODEL).result(30).json() == (not is_updating)
    pool.shutdown()


async def with_aiohttp(url: str) -> None:
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        await response.read()


def with_urllib(url: str) -> None:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as response:
        response.read()


def with_httpx(url: str) -> None:
    with httpx.stream("GET", url, trust_env=False, timeout=None) as response:
        response.read()


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("call", [with_aiohttp, with_urllib, with_httpx])
async def test_the_model_calls_of_other_clients_are_noticed(tmp_path, call, anyio_backend) -> None:
    in_flight = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        in_flight.append(len(tool.model_calls))
        writer.write(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nstreamed")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1") as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        users = ModelUsers(WeightUpdateHarness(tmp_path).resource.gate, [httpx.URL(url)])
        with tool_work(users, "") as tool:
            await (call(url) if call is with_aiohttp else asyncio.to_thread(call, url))
    assert (in_flight, tool.model_calls) == ([1], set())


async def test_a_limit_expires_although_other_rollouts_are_always_delayed(tmp_path, monkeypatch):
    monkeypatch.setattr(run_clock, "MAX_SPARED_S", 10.0)

    async def loop(task: Any, http: httpx.AsyncClient) -> None:
        if task["waits"]:
            await asyncio.wait_for(asyncio.Event().wait(), 5)
        for _ in range(5):
            await asyncio.gather(*(http.post(TOOL, json={"takes_s": 4}) for _ in range(3)))

    job = job_with(tmp_path, loop)
    others = []
    for number in range(3):
        others.append(job.start(f"p{number}_g0", task={"waits": False}))
        await asyncio.sleep(4)
    assert (await job.run(task={"waits": True})).error.startswith("TimeoutError")
    assert not any(other.done() for other in others)
    await asyncio.wait(others)


@pytest.mark.parametrize("in_step", [True, False])
async def test_restored_and_new_rollouts_share_a_rate_limiter(tmp_path, in_step):
    def new_job() -> Any:
        limiter = SimpleNamespace(next_s=0.0)

        async def take_permit() -> None:
            at_s = asyncio.get_running_loop().time()
            limiter.next_s = max(limiter.next_s + 1, at_s)
            await asyncio.sleep(limiter.next_s - at_s)

        async def loop(_: Any, http: httpx.AsyncClient) -> None:
            async with asyncio.timeout(60):
                for _ in range(3):
                    await (step(take_permit) if in_step else take_permit)()
                    await http.post(MODEL, json={"messages": []})

        return job_with(tmp_path, loop)

    first = new_job()
    run = first.start(task={})
    await asyncio.sleep(5)
    saved = await first.save(fence(1), drain="none")
    await first.release(fence(1))
    await asyncio.gather(run, asyncio.sleep(600.123))
    second = new_job()
    await second.stage(fence(1, incarnation=2), *saved)
    await second.release(fence(1, incarnation=2))
    restored = second.start(task={}, incarnation=2, attempt_index=1, expect="continuation")
    await asyncio.sleep(1)
    new = await second.run("p1_g0", task={}, incarnation=2)
    assert (reply_of(await restored).error, new.error) == (None, None)
