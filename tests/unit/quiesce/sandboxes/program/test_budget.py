"""Limits end a rollout at the same place with and without a restore."""

import asyncio
import contextlib
import math

import httpx
import pytest

from quiesce.replay import work_time
from quiesce.sandboxes.program import budget, server
from quiesce.sandboxes.program.command_line import CommandLine
from quiesce.servers.policy import model_time
from tests.program_world import DictSandbox, ProgramServerHarness, saved_at, starts_over, until
from tests.waiting import settle


@pytest.fixture
def clock(monkeypatch):
    """Replace the stopwatches' clock with one that advances only when a test adds to `clock[0]`."""
    now_s = [0.0]
    monkeypatch.setattr(work_time, "real_time_s", lambda _: now_s[0])
    monkeypatch.setattr(model_time, "now_s", lambda: now_s[0])
    monkeypatch.setattr(model_time, "BLOCKED_S", math.inf)
    monkeypatch.setattr(server, "CHECK_LIMITS_S", 0.002)
    return now_s


def harness(tool=None):
    """Return a program that exits with code 1 if the model returns an error.

    `tool(box, turn)` is awaited before the command of each turn.
    """

    async def program(box):
        async def run_tool(turn):
            if tool is not None:
                await tool(box, turn)
            return await box.sh(str(turn))

        with contextlib.suppress(httpx.HTTPStatusError):
            return await box.talk(tool=run_tool)
        return 1

    return program


def limited(sandbox, **limits):
    def reward(finished):
        return {"log": sandbox.boxes[-1].files.get("log"), "code": finished.code}

    return {"reward": reward, "turns": 9, **limits}


@pytest.mark.parametrize("way", [None, "replay", "handoff"])
@pytest.mark.parametrize(
    "limit", [{"max_turns": 4}, {"max_tokens": 7}, {"max_active_s": 35}], ids=str
)
async def test_a_limit_ends_a_rollout_after_the_same_tools(root, clock, limit, way):
    """Each turn has two tokens and takes ten seconds, even when it is replayed."""

    async def slow(*_):
        clock[0] += 10

    options = limited(sandbox := DictSandbox(harness(slow)), **limit)
    if way is not None:
        await saved_at(root, sandbox, 3, **options)
        clock[0] += 1000
    async with ProgramServerHarness(root, sandbox, resume=way or (), **options) as world:
        reply = await world.run()
    [name] = limit
    assert (reply.turns, reply.result) == (4, {"log": "1;2;3;4;", "code": 1, "limit": name})
    assert world.server.counts[f"ended_by_{name}"] == 1


async def test_a_rollout_that_ends_in_its_last_turn_has_reached_no_limit(root):
    async with ProgramServerHarness(
        root, DictSandbox(harness()), max_turns=5, reward=lambda _: 1
    ) as world:
        assert (await world.run()).result == {"reward": 1, "code": 0}


async def test_time_stops_during_a_pause_and_while_the_policy_server_is_unreachable(root, clock):
    async with ProgramServerHarness(root, DictSandbox(harness())) as world:
        await world.stop_at(2)
        run = world.live()
        await world.engine.save(then="stay_paused")
        clock[0] += 1000
        await world.engine.let_go()
        await settle()
        clock[0] += 1
        assert run.clock.peek_s() == 1
        (call,) = run.clock.calls.values()
        call.end_try()
        clock[0] += 1000
        call.begin_try()
        clock[0] += 2
        assert run.clock.peek_s() == 2


async def test_parallel_conversations_share_the_turns(root):
    async def program(box):
        await asyncio.gather(*(box.talk(name) for name in "abc"), return_exceptions=True)

    async with ProgramServerHarness(root, DictSandbox(program), max_turns=2) as world:
        reply = await world.run()
    assert (reply.turns, len(world.model.asked), reply.result["limit"]) == (2, 2, "max_turns")


@pytest.mark.parametrize("hangs_in", ["command", "model"])
async def test_a_hung_program_gets_its_reward_when_its_time_limit_expires(root, clock, hangs_in):
    async def hang(box, turn):
        if (hangs_in, turn) == ("command", 2):
            await box.sh("hang", asyncio.Event().wait)

    sandbox = DictSandbox(harness(hang))
    async with ProgramServerHarness(root, sandbox, **limited(sandbox, max_active_s=60)) as world:
        world.model.hold(3)
        running = world.run()
        await until(lambda: "hang" in sandbox.ran or len(world.model.asked) == 3)
        while not (await asyncio.wait([running], timeout=0.002))[0]:
            clock[0] += 10
    reply = running.result()
    assert (reply.turns, reply.result["code"], reply.result["limit"]) == (2, 124, "max_active_s")


async def test_the_last_command_may_finish_but_a_program_that_does_not_exit_times_out(root, clock):
    async def slow():
        for _ in range(3):
            clock[0] += budget.GRACE_S
            await asyncio.sleep(5 * server.CHECK_LIMITS_S)
        sandbox.boxes[0].files["log"] = "finished"

    async def program(box):
        await box.talk(tools=[])
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(box.sh("test", slow))
            await until(lambda: sandbox.ran)
            with pytest.raises(httpx.HTTPStatusError, match="403"):
                await box.talk()
        while True:
            clock[0] += 10
            await asyncio.sleep(0.002)

    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox, **limited(sandbox, max_turns=1)) as world:
        assert (await world.run()).result == {"log": "finished", "code": 124, "limit": "max_turns"}


async def test_tokens_are_estimated_where_replies_have_no_usage(root, caplog):
    async def program(box):
        while (await box.http.post("/v1/chat/completions", json={"messages": []})).is_success:
            pass

    async with ProgramServerHarness(root, DictSandbox(program), max_tokens=25) as world:
        world.model.instead = {1: {"choices": [{"message": {"content": "four" * 10}}]}}
        assert (await world.run()).turns == 3
    assert "toward max_tokens are estimated" in caplog.text


# -- limits of the program's own -------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "files", "turns", "timeout_s"),
    [
        ("claude --max-turns 4 {task}", {}, 4, math.inf),
        ("claude --max-turns={most}", {}, 7, math.inf),
        ("mini -c agent.step_limit=0", {}, math.inf, math.inf),
        ("/bin/timeout -k 5 2m mini", {"mini.yaml": "step_limit: 30"}, 30, 120),
        ("opencode timeout 5", {"opencode.json": '{"steps": 10}'}, 9, math.inf),
    ],
)
def test_a_programs_own_limits_are_read_from_its_command_line(command, files, turns, timeout_s):
    task = {"task": "Set max_turns=1.", "most": 7}
    own = budget.OwnLimits.of(CommandLine.of(command, {}, files), task)
    assert (own.turns, own.timeout_s) == (turns, timeout_s)


async def test_a_handed_off_program_that_exceeds_its_own_turns_starts_over(root):
    await saved_at(root, sandbox := DictSandbox(), 3)
    options = {"command": "agent --max-turns 4", "resume": "handoff"}
    world = await starts_over(root, sandbox, "exceeds its own limit of 4 turns", **options)
    assert len(world.model.asked) == 2


async def test_a_handed_off_program_keeps_its_turns_if_the_server_has_its_limit_too(root):
    await saved_at(root, sandbox := DictSandbox(harness()), 3)
    options = {"command": "agent --max-turns 4", "resume": "handoff", "max_turns": 4}
    async with ProgramServerHarness(root, sandbox, **options) as world:
        reply = await world.run()
    assert (reply.turns, reply.replayed, reply.result["limit"]) == (4, 2, "max_turns")


async def test_a_restored_program_that_exceeds_its_own_timeout_starts_over(root, clock):
    async def slow(*_):
        clock[0] += 10

    await saved_at(root, sandbox := DictSandbox(harness(slow)), 3)
    await starts_over(root, sandbox, "exceeds `timeout 35`", command="timeout 35 agent")


async def test_a_handoff_without_limits_gives_a_warning(root, caplog):
    await saved_at(root, sandbox := DictSandbox(), 3)
    async with ProgramServerHarness(root, sandbox, resume="handoff") as world:
        await world.run()
    assert "a handoff resets any limit" in caplog.text


async def test_the_time_limit_may_depend_on_the_task(root, clock):
    async def slow(*_):
        clock[0] += 10

    sandbox = DictSandbox(harness(slow))
    options = limited(sandbox, max_active_s=lambda task: task["limit_s"])
    async with ProgramServerHarness(root, sandbox, **options) as world:
        assert (await world.run("short", {"limit_s": 15})).turns == 2
        assert (await world.run("long", {"limit_s": 35})).turns == 4
        assert "max_active_s" in (await world.run("bad", {"limit_s": "1h"})).error
