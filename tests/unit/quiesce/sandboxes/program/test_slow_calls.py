"""Slow model calls: keep-alives, late errors, and programs that hang up."""

import asyncio
import contextlib
import json
import math

import httpx
import pytest

from quiesce.fsm.ports.outcome import Refused
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.models.apis import api_of, sse
from quiesce.participants.gym.protocol.weights import pause_id
from quiesce.participants.gym.protocol.wire import RunRequest
from quiesce.sandboxes.program import attempt, gateway, saver
from tests.program_world import ROLLOUT, TOOLS, DictSandbox, ProgramServerHarness, until

CHAT = "/v1/chat/completions"
PROMPT = [{"role": "user", "content": "fix it"}]


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(gateway, "INTERVAL_S", 0.002)


async def read_slowly(box, path, body, release, headers=None):
    """Return the response and its body, awaiting `release()` after two keep-alives."""
    async with box.http.stream("POST", path, json=body, headers=headers) as response:
        pieces = response.aiter_raw()
        early = await anext(pieces) + await anext(pieces)
        await release()
        return response, early + b"".join([piece async for piece in pieces])


@pytest.mark.parametrize(
    ("path", "stream", "headers", "filler"),
    [
        (CHAT, False, {}, b" "),
        (CHAT, True, {}, b": keep-alive\n\n"),
        ("/v1/responses", True, {}, b": keep-alive\n\n"),
        ("/v1/responses", True, {"originator": "codex_exec"}, sse.event_of({"type": "keepalive"})),
        ("/v1/messages", True, {}, sse.event_of({"type": "ping"})),
    ],
)
@pytest.mark.usefixtures("quick")
async def test_a_slow_reply_follows_keep_alives(root, path, stream, headers, filler):
    received = []

    async def release():
        world.model.hold(1).set()

    async def program(box):
        body = {api_of(path).prompt: PROMPT, "stream": stream}
        received.extend(await read_slowly(box, path, body, release, headers))
        received.append(world.live().journal.entry(1).outcome)

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        world.model.hold(1)
        assert (await world.run()).turns == 1
    response, body, recorded = received
    assert response.headers["content-type"] == dict(recorded.headers)["content-type"]
    early = body.removesuffix(recorded.body)
    assert (early.count(filler) >= 2, early.replace(filler, b"")) == (True, b"")


async def test_a_call_that_waits_for_a_pause_gets_keep_alives(root, quick):
    async def program(box):
        await world.engine.save(then="stay_paused")
        _, body = await read_slowly(box, CHAT, {"messages": PROMPT}, world.engine.let_go)
        assert json.loads(body)["choices"]

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        assert (await world.run()).error is None


@pytest.mark.parametrize(
    ("headers", "start_s"),
    [
        ({}, gateway.INTERVAL_S),
        ({"x-stainless-timeout": "60"}, 30),
        ({"x-stainless-read-timeout": "600.0"}, gateway.LATEST_START_S),
        ({"x-stainless-read-timeout": "None"}, gateway.INTERVAL_S),
    ],
)
def test_the_status_line_is_delayed_according_to_the_clients_timeout_header(headers, start_s):
    assert gateway._start_s(headers) == start_s


@pytest.mark.parametrize("retries", [True, False])
async def test_a_late_error_breaks_the_response_and_answers_its_retry(
    root, quick, retries, monkeypatch
):
    overflow, received = {"error": {"code": "context_length_exceeded"}}, []

    async def release():
        world.model.hold(1).set()

    async def program(box):
        body = {"messages": PROMPT, "stream": True}
        with pytest.raises(httpx.RemoteProtocolError):
            await read_slowly(box, CHAT, body, release)
        monkeypatch.setattr(gateway, "INTERVAL_S", 600)
        asked = len(world.model.asked)
        if retries:
            response = await box.http.post(CHAT, json=body)
            received.append((response.status_code, response.json(), len(world.model.asked) - asked))
        world.model.instead = {}
        await box.talk("shorter", tools=[])

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        world.model.hold(1)
        world.model.instead = {1: httpx.Response(400, json=overflow)}
        reply = await world.run()
    assert received == [(400, overflow, 0)] * retries
    assert reply.end == ("result" if retries else "model_server")


# -- hanging up ------------------------------------------------------------------------------------


async def played(root, then, *, held=False):
    """Run a program that makes one turn, hangs up on its second call, and then awaits `then`."""

    async def program(box):
        await box.talk("first", tools=[])
        call = asyncio.create_task(box.ask([*PROMPT]))
        await world.model.until(1)
        if held:
            await world.save()
        call.cancel()
        await until(lambda: not world.live().in_flight)
        world.model.hold(1).set()
        await then(box)

    async with ProgramServerHarness(
        root, DictSandbox(program), turns=0, reward=lambda _: 0.0
    ) as world:
        world.model.hold(1)
        return await world.run(), world


async def ends(_):
    pass


async def retries(box):
    await box.talk()


async def does_something_else(box):
    await box.talk("other")


async def tells_the_model(box):
    await box.ask([*PROMPT, {"role": "user", "content": "You were too slow."}])


@pytest.mark.parametrize(
    ("then", "held", "end"),
    [
        (ends, False, "result"),
        (tells_the_model, False, "result"),
        (does_something_else, True, "model_server"),
        (does_something_else, False, "result"),
    ],
)
async def test_a_hang_up_on_a_working_model_is_an_outage_only_after_a_hold(
    root, monkeypatch, then, held, end
):
    monkeypatch.setattr(attempt, "MAX_DELAY_SHARE", -math.inf if held else math.inf)
    reply, _ = await played(root, then, held=held)
    assert (reply.end, reply.result is None) == (end, end != "result")


async def test_a_program_that_times_out_and_continues_gets_no_save_point(root, monkeypatch):
    monkeypatch.setattr(saver, "DELIBERATE_S", 0.0)
    monkeypatch.setattr(attempt, "MAX_DELAY_SHARE", math.inf)
    reply, world = await played(root, does_something_else)
    assert (reply.end, world.server.counts["save_points"]) == ("result", 2)


async def test_a_retry_is_the_only_turn_of_its_request(root):
    reply, _ = await played(root, retries, held=True)
    assert (reply.result["reward"], reply.rows) == (0.0, ("p0_g0/call-1", "p0_g0/call-3"))


async def test_a_program_that_ends_before_its_hang_up_is_noticed_gets_no_reward(root, monkeypatch):
    monkeypatch.setattr("quiesce.servers.runs.calls.MAX_PROBE_TIMEOUT_S", 0)
    calls = []

    async def program(box):
        await box.talk("first", tools=[])
        body = {"messages": PROMPT, "tools": TOOLS}
        calls.append(asyncio.create_task(box.http.post(CHAT, json=body)))
        await world.model.until(1)

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        world.model.hold(1)
        assert (await world.run()).end == "model_server"
    await asyncio.gather(*calls, return_exceptions=True)


async def test_a_failed_model_call_of_a_sub_agent_ends_the_rollout_as_an_outage(root):
    async def program(box):
        world.model.instead = {1: httpx.Response(503)}
        with contextlib.suppress(httpx.HTTPStatusError):
            await box.talk("child")
        world.model.instead = {}
        await box.talk()

    async with ProgramServerHarness(root, DictSandbox(program), turns=0) as world:
        assert (await world.run()).end == "model_server"


@pytest.mark.parametrize(("path", "end"), [("/v1/responses", "result"), (CHAT, "model_server")])
async def test_a_missing_route_is_an_outage_only_if_it_works_at_other_times(root, path, end):
    async def program(box):
        world.model.instead = {1: httpx.Response(404)}
        await box.http.post(path, json={api_of(path).prompt: PROMPT})
        world.model.instead = {}
        await box.talk("other")

    async with ProgramServerHarness(root, DictSandbox(program), turns=0) as world:
        assert (await world.run()).end == end


@pytest.mark.parametrize(("status", "text"), [(503, ""), (402, ""), (400, "prompt is too long")])
async def test_in_a_job_a_program_gets_only_the_errors_of_its_request(root, status, text):
    statuses = []

    async def program(box):
        statuses.append((await box.http.post(CHAT, json={"messages": PROMPT})).status_code)

    async with ProgramServerHarness(
        root, DictSandbox(program), turns=0, call_retries=True
    ) as world:
        world.model.instead = {1: httpx.Response(status, text=text)}
        running = world.run()
        if status == 503:
            await until(lambda: len(world.model.asked) > 1)
            world.model.instead = {}
            assert ((await running).error, statuses) == (None, [200])
        elif status == 400:
            assert ((await running).error_kind, statuses) == ("task_error", [400])
        else:
            with pytest.raises(Refused, match="needs_repair"):
                await running
            world.model.instead = {}
            again = RunRequest(
                rollout_id=ROLLOUT,
                incarnation=world.store.incarnation,
                attempt_index=1,
                lineage=0,
                task={},
                expect="recovery",
            )
            assert ((await world.server.run(again)).turns, statuses) == (1, [200])


async def test_a_program_is_evaluated_inside_a_pause_that_holds_the_others(root):
    async with ProgramServerHarness(root, DictSandbox(), turns=2) as world:
        await world.stop_at(1)
        world.model.hold(1).set()
        async with world.engine.paused("evaluation"):
            turns = len(world.live().journal.committed())
            reply = await world.run("evaluation", during_pause=pause_id(enclosing_pause()))
            assert (reply.end, reply.turns) == ("result", 3)
            assert len(world.live().journal.committed()) == turns < 3
        assert (await world.runs[0]).turns == 3
