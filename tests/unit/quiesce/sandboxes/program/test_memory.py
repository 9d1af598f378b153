"""Programs in a sandbox that saves processes, and sandboxes that die."""

import asyncio
from unittest import mock

import pytest

from quiesce import Refused
from quiesce.gym import RunRequest
from quiesce.sandbox import IncompleteState, SandboxDied, StateRejected
from quiesce.sandboxes.backends.failures import HostUnusable, UnusableImage
from quiesce.sandboxes.program.server import MAX_SANDBOX_DEATHS
from quiesce.servers.hold import gate
from tests.program_world import (
    ROLLOUT,
    DictSandbox,
    ProgramServerHarness,
    saved_at,
    starts_over,
    until,
)
from tests.unit.quiesce.sandboxes.program.support import MemorySandbox


async def test_a_program_continues_from_its_memory(root):
    before = await saved_at(root, sandbox := MemorySandbox(), 3)
    async with ProgramServerHarness(root, sandbox) as world:
        reply = await world.run()
    assert (reply.turns, reply.replayed, sandbox.ran) == (5, 2, [1, 2, 3, 4])
    assert (world.model.asked[0], world.server.counts["by_memory"]) == (before[-1], 1)


async def test_memory_is_saved_only_for_a_snapshot_and_at_most_once_per_call(root):
    async with ProgramServerHarness(root, MemorySandbox()) as world:
        await world.stop_at(3)
        await world.save()
        await world.save()
        world.model.hold(3).set()
        await world.runs[0]
    assert world.server.counts["save_points"] == 1


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_save_with_a_deadline_takes_a_save_point_or_keeps_the_older_one(root, hangs):
    sandbox, ends = MemorySandbox(), asyncio.Event()
    async with ProgramServerHarness(root, sandbox) as world:
        world.model.hold(3)
        await world.stop_at(2)
        await world.save()
        world.model.hold(2).set()
        await world.model.until(3)
        if hangs:
            sandbox.hook = lambda name: ends.wait() if name == "save" else asyncio.sleep(0)
        with mock.patch.object(gate, "STRAGGLER_SHARE", 0 if hangs else 0.9):
            assert not (await world.engine.save_before(600)).left_out
        ends.set()
    async with ProgramServerHarness(root, sandbox) as world:
        await world.run()
    assert sandbox.ran.count(2) == 1 + hangs


async def test_a_program_that_a_snapshot_finds_busy_is_saved_at_its_next_call(root):
    sandbox, tool_ends = MemorySandbox(), asyncio.Event()
    sandbox.hook = lambda name: tool_ends.wait() if name == "tool" else asyncio.sleep(0)
    async with ProgramServerHarness(root, sandbox) as world:
        world.model.hold(4)
        world.run()
        await until(lambda: sandbox.ran)
        await world.save()
        tool_ends.set()
        await world.model.until(4)
        assert world.live().saved.point.open_calls == (2,)


async def test_no_call_is_answered_before_the_restore_is_verified(root):
    class LosesAProcess(MemorySandbox):
        async def start(self, *arguments):
            await super().start(*arguments)
            await asyncio.sleep(1)
            raise StateRejected("a process is missing")

    await saved_at(root, MemorySandbox(), 3)
    world = await starts_over(root, LosesAProcess(), "a process is missing")
    assert world.model.asked == []


async def test_a_timeout_that_counted_the_downtime_gives_no_reward(root):
    await saved_at(root, sandbox := MemorySandbox(), 3)
    sandbox.exit_code = 124
    await starts_over(root, sandbox, "downtime", command="timeout 900 agent")


@pytest.mark.parametrize("kinds", [(DictSandbox, MemorySandbox), (MemorySandbox, DictSandbox)])
async def test_a_save_point_of_another_kind_of_sandbox_starts_over(root, kinds):
    await saved_at(root, kinds[0](), 3)
    await starts_over(root, kinds[1](), "resume methods")


def dying(times):
    """Return a sandbox whose first `times` starts die in their third command."""

    async def program(box):
        async def tool(turn):
            printed = await box.sh(str(turn))
            if turn == 3 and box.start < times:
                raise SandboxDied("out of memory")
            return printed

        await box.talk(tool=tool)

    return DictSandbox(program)


async def run_with_recoveries(world, first=0):
    for index in range(first, 10):
        request = RunRequest(
            rollout_id=ROLLOUT, incarnation=world.store.incarnation, lineage=0, task={},
            attempt_index=index, expect="recovery" if index else "fresh",
        )  # fmt: skip
        try:
            return await world.server.run(request)
        except Refused as refusal:
            if refusal.code != "server_lost":
                raise
    pytest.fail("it is recovered without end")


async def test_a_program_whose_sandbox_dies_is_recovered_at_its_save_point(root):
    async with ProgramServerHarness(root, sandbox := dying(1)) as world:
        reply = await run_with_recoveries(world)
    assert (reply.error, reply.resumptions, len(world.model.asked)) == (
        None,
        {"recovered": (3,)},
        5,
    )
    assert (sandbox.boxes[-1].files["log"], sandbox.running) == ("1;2;3;4;", {})


async def test_a_sandbox_that_dies_twice_at_one_turn_is_a_crash(root):
    async with ProgramServerHarness(root, sandbox := dying(100)) as world:
        reply = await run_with_recoveries(world)
    assert (reply.error_kind, reply.turns, len(world.model.asked)) == ("crash", 3, 3)
    assert (len(sandbox.boxes), sandbox.running) == (2, {})


@pytest.mark.parametrize(("deaths", "kind"), [(1, "sandbox"), (2, "crash")])
async def test_unsaved_turns_are_repeated_without_the_model_to_find_the_cause(root, deaths, kind):
    async with ProgramServerHarness(root, sandbox := dying(deaths)) as world:
        sandbox.save = mock.AsyncMock(side_effect=IncompleteState("a server is running"))
        reply = await run_with_recoveries(world)
    assert (reply.error_kind, reply.turns, len(world.model.asked)) == (kind, 3, 3)
    assert (sandbox.ran, sandbox.running) == (list("123123"), {})


async def test_a_solution_that_kills_the_sandbox_in_its_tests_is_a_crash(root):
    reward = mock.AsyncMock(side_effect=SandboxDied("out of memory"))
    async with ProgramServerHarness(root, MemorySandbox(), reward=reward) as world:
        reply = await run_with_recoveries(world)
    assert (reply.error_kind, len(world.model.asked), reward.call_count) == ("crash", 5, 2)


async def test_a_sandbox_that_keeps_dying_is_an_outage(root):
    async def program(box):
        async def tool(turn):
            printed = await box.sh(str(turn))
            if turn == box.start + 1:
                raise SandboxDied("killed")
            return printed

        await box.talk(tool=tool)

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        reply = await run_with_recoveries(world)
    assert (reply.error_kind, reply.turns) == ("sandbox", MAX_SANDBOX_DEATHS + 1)


async def test_a_program_continues_after_its_engine_is_repaired(root):
    async with ProgramServerHarness(root, sandbox := DictSandbox()) as world:
        with (
            mock.patch.object(sandbox, "start", side_effect=HostUnusable("no daemon")),
            pytest.raises(Refused, match="no daemon") as refusal,
        ):
            await run_with_recoveries(world)
        assert refusal.value.code == "needs_repair"
        reply = await run_with_recoveries(world, first=1)
    assert (reply.error, reply.turns) == (None, 5)


async def test_an_unusable_image_is_an_error_of_the_task(root):
    async with ProgramServerHarness(root, sandbox := DictSandbox()) as world:
        sandbox.start = mock.AsyncMock(side_effect=UnusableImage("manifest unknown"))
        assert (await world.run()).error_kind == "task_error"
