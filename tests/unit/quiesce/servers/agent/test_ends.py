"""A run's reply reports whether the agent or an outage ended the rollout (W50)."""

from __future__ import annotations

import asyncio
import contextlib
import pickle

import httpx
import pytest
from starlette.responses import Response
from starlette.routing import Route

from quiesce.checks.virtual_time import run
from quiesce.gym import Outage, step
from tests.gym_world import GymHarness, fence
from tests.unit.quiesce.servers.agent.support import ASK, make_flaky

MODEL, TOOLS = "http://policy/v1/chat/completions", "http://tools"
NOTHING = {"reward": 0.0}


def calling(*urls):
    """Return an agent loop that calls these URLs and swallows every HTTP error."""

    async def loop(task, http):
        for url in urls:
            with contextlib.suppress(httpx.HTTPError):
                await http.post(url, json=ASK | {"n": 1})
        return NOTHING

    return loop


def world_of(root, loop):
    """Build a harness whose tool responds with whatever status and outage cause the URL gives."""

    async def answer(request):
        cause = request.query_params.get("cause")
        headers = {} if cause is None else {"x-quiesce-outage": cause}
        return Response(status_code=request.path_params["status"], headers=headers)

    world = GymHarness(root, loop)
    world.counter.app.router.routes.append(Route("/{status:int}", answer, methods=["POST"]))
    return world


@pytest.mark.parametrize(
    ("urls", "statuses", "end"),
    [
        ([MODEL], [502] * 9, "model_server"),
        ([MODEL], [502], "result"),
        ([MODEL, f"{TOOLS}/add"], [503], "model_server"),
        ([MODEL], [429], "model_server"),
        ([MODEL], [500] * 9, "model_server"),
        ([MODEL, MODEL], [503], "result"),
        ([MODEL], [400] * 9, "result"),
        ([f"{TOOLS}/503", MODEL], [], "tool_server"),
        ([f"{TOOLS}/503", f"{TOOLS}/add"], [], "result"),
        ([f"{TOOLS}/break"], [], "result"),
        ([f"{TOOLS}/200?cause=sandbox", f"{TOOLS}/add"], [], "sandbox"),
        ([f"{TOOLS}/500?cause=sandbx"], [], "tool_server"),
    ],
)
async def test_a_failure_that_the_loop_swallowed_is_detected(tmp_path, urls, statuses, end):
    world = world_of(tmp_path, calling(*urls))
    world.upstream.fail = list(statuses)
    reply = await world.run()
    assert (reply.end, reply.error is None) == (end, end == "result")
    assert "cause=" not in (reply.error or "")


@pytest.mark.parametrize(("time_outs", "end"), [(1000, "tool_server"), (1, "result")])
def test_a_tool_timeout_is_an_outage_unless_the_tool_responds_later(tmp_path, time_outs, end):
    async def loop(task, http):
        await calling(f"{TOOLS}/add")(task, http)
        await asyncio.sleep(5)
        return NOTHING

    async def main():
        world = GymHarness(tmp_path, loop)
        make_flaky(world, "tools", "/add", time_outs).error = httpx.ReadTimeout("too slow")
        return await world.run()

    assert run(main()).end == end


def test_a_call_that_the_loop_cancels_is_not_an_outage(tmp_path):
    async def loop(task, http):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(http.post(f"{TOOLS}/add", json={"n": 1}), 5)
        return NOTHING

    async def main():
        world = GymHarness(tmp_path, loop)
        world.counter.open.clear()
        return await world.run()

    assert run(main()).end == "result"


async def dies(*_):
    raise Outage("sandbox", "container 7 is gone")


async def in_a_task_group(*_):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(dies())


async def wrapped(*_):
    try:
        await dies()
    except Outage as error:
        raise RuntimeError("the tool failed") from error


async def in_a_step(*_):
    with contextlib.suppress(Outage):
        await step(dies)()
    return NOTHING


@pytest.mark.parametrize("loop", [dies, in_a_task_group, wrapped, in_a_step])
async def test_a_loop_can_report_that_its_sandbox_died(tmp_path, loop):
    reply = await GymHarness(tmp_path, loop).run()
    assert (reply.end, reply.error) == ("sandbox", "the sandbox failed: container 7 is gone")


async def test_an_error_message_that_looks_like_an_outage_is_an_agent_error(tmp_path):
    def fails():
        raise ValueError("the sandbox failed: says the model")

    async def loop(*_):
        with contextlib.suppress(ValueError):
            step(fails)()
        fails()

    assert (await GymHarness(tmp_path, loop).run()).end == "agent_error"


def test_an_outage_requires_a_known_cause_and_survives_pickling():
    with pytest.raises(ValueError, match="cause must be 'sandbox', 'tool_server' or 'model_se"):
        Outage("my sandbox died")
    assert pickle.loads(pickle.dumps(Outage("sandbox"))).cause == "sandbox"


async def test_an_outage_is_saved_with_its_kind(tmp_path):
    world = world_of(tmp_path, calling(f"{TOOLS}/200?cause=sandbox"))
    said = (await world.start()).json()
    assert said["error_kind"] == "sandbox"
    snapshot, saved = await world.save(fence(1))
    anew = world_of(tmp_path, calling())
    await anew.stage(fence(1, incarnation=2), snapshot, saved)
    await anew.release(fence(1, incarnation=2))
    assert (await anew.run(attempt_index=1, incarnation=2, expect="finished")).end == "sandbox"
