"""A save point that cannot be used does not replace one that can."""

import json

import pytest

from quiesce.sandboxes.program import saved
from tests.program_world import (
    DictSandbox,
    ProgramServerHarness,
    SplittingSandbox,
    saved_at,
    starts_over,
)

WHOLE_LOG = "fix it 1;child 1;child 2;child 3;fix it 3;"


def delegating(random=""):
    """Return a program whose second tool is a sub-agent.

    With `random`, its commands never match in a replay.
    """

    async def program(box):
        async def of_child(turn):
            return await box.sh(f"child {turn}")

        async def tool(turn):
            if turn == 2:
                return (await box.talk("child", of_child))[-1]["content"]
            if random and box.start in (1, 2):
                await box.sh(random)
            return await box.sh(f"fix it {turn}")

        await box.talk(tool=tool)

    return program


async def saved_in_the_sub_agent(root, sandbox, turn=3, **options):
    async with ProgramServerHarness(root, sandbox, turns=3, **options) as world:
        await world.stop_at(turn, "child")
        await world.save()
    return world


@pytest.mark.parametrize("kind", [DictSandbox, SplittingSandbox])
@pytest.mark.parametrize(("random", "resume"), [("", "handoff"), ("x", ("replay", "handoff"))])
async def test_a_program_that_cannot_be_replayed_keeps_the_turns_before_its_sub_agent(
    root, kind, random, resume, caplog
):
    await saved_in_the_sub_agent(root, sandbox := kind(delegating(random)), resume=resume)
    async with ProgramServerHarness(root, sandbox, turns=3, resume=resume) as world:
        reply = await world.run()
    assert (reply.replayed, reply.turns, sandbox.boxes[-1].files["log"]) == (2, 8, WHOLE_LOG)
    later = (f"p0_g0-a1/call-{number}" for number in range(3, 9))
    assert reply.rows == ("p0_g0/call-1", "p0_g0/call-2", *later)
    assert (world.server.counts["fell_back"], world.server.counts["by_handoff"]) == (1, 1)
    assert reply.resumptions == {
        "restored": (2,),
        "went_back": (2,),
        "handed_off": (2,),
        "regenerated": (2, 3, 4),
    }
    assert "p0_g0 goes back from turn 4 to turn 2" in caplog.text


async def test_a_replay_uses_the_newest_save_point(root):
    await saved_in_the_sub_agent(root, sandbox := DictSandbox(delegating()))
    async with ProgramServerHarness(root, sandbox, turns=3) as world:
        assert ((await world.run()).replayed, world.server.counts["fell_back"]) == (4, 0)


async def test_a_run_that_fell_back_is_saved_and_restored_again(root):
    await saved_in_the_sub_agent(root, sandbox := DictSandbox(delegating()))
    await saved_in_the_sub_agent(root, sandbox, 1, resume="handoff")
    async with ProgramServerHarness(root, sandbox, turns=3) as world:
        reply = await world.run()
    assert (reply.replayed, reply.turns, sandbox.boxes[-1].files["log"]) == (2, 8, WHOLE_LOG)


@pytest.mark.parametrize(("way", "more"), [("replay", {}), ("handoff", {"handed_off": (1, 3)})])
async def test_a_result_lists_each_restore_and_handoff_of_its_rollout(root, way, more):
    await saved_at(root, sandbox := DictSandbox(), 2, resume=way)
    await saved_at(root, sandbox, 4, resume=way)
    async with ProgramServerHarness(root, sandbox, resume=way) as world:
        assert (await world.run()).resumptions == {
            "restored": (1, 3),
            "regenerated": (1, 3),
            **more,
        }


async def test_the_fallback_is_dropped_when_the_parent_continues(root):
    async with ProgramServerHarness(root, DictSandbox(delegating()), turns=3) as world:
        await world.stop_at(3)
        assert world.live().saved.point.fallback is None


async def test_a_save_point_and_its_fallback_are_each_restored_with_their_own_state(root):
    point = (await saved_in_the_sub_agent(root, DictSandbox(delegating()))).live().saved.point
    async with ProgramServerHarness(root, DictSandbox()) as world:
        restored = world.live().point
    assert [one.state for one in restored.with_fallbacks()] == [point.state, point.fallback.state]


async def test_the_external_state_of_a_fallback_is_kept(root):
    sandbox = DictSandbox(delegating(), external=True)
    world = await saved_in_the_sub_agent(root, sandbox)
    [file] = root.glob(f"snapshot_*/gym/agent/agent/{saved.EXTERNAL}.jsonl")
    assert [json.loads(line)["state"] for line in file.read_bytes().splitlines()] == [4, 1]
    assert {state.value for state in world.server._states()} == {4, 1}


async def test_a_shell_opened_later_does_not_discard_the_save_point_that_a_replay_needs(root):
    async def program(box):
        async def tool(turn):
            if (turn, box.start) == (2, 0):
                await box.http.post("/commands", content="-l")
            return await box.sh(str(turn))

        await box.talk(tool=tool)

    await saved_at(root, sandbox := DictSandbox(program), 4, resume="replay")
    async with ProgramServerHarness(root, sandbox, resume="replay") as world:
        assert (await world.run()).replayed == 2
    assert sandbox.boxes[-1].files["log"] == "1;2;3;4;"


def window(messages):
    return messages[:1] + messages[1:][-2:]


def instruction(messages):
    return [*messages, {"role": "user", "content": "Sum up."}] if len(messages) == 5 else messages


@pytest.mark.parametrize("rewrite", [window, instruction])
async def test_a_handoff_does_not_skip_what_the_program_did_at_its_next_turn(root, rewrite):
    """A restarted program counts turns from one, so it would send its history unmodified."""

    async def program(box):
        messages = [{"role": "user", "content": "fix it"}]
        while call := await box.ask(messages):
            await box.sh("work", world.save if (len(sandbox.ran), box.start) == (2, 0) else None)
            messages = rewrite([*messages, {"role": "tool", "tool_call_id": call, "content": ""}])
            if len(sandbox.ran) == 3:
                return

    async with ProgramServerHarness(root, sandbox := DictSandbox(program)) as world:
        await world.run()
    sandbox.ran.clear()
    again = await starts_over(root, sandbox, "has grown to 5 messages", resume="handoff")
    assert again.model.asked == []


async def test_a_handoff_does_not_give_a_later_phases_conversation_to_the_first_phase(root):
    async def program(box):
        messages = [{"role": "user", "content": "fix it"}]
        for phase in ("Review it.", "Test it.", ""):
            await box.ask(messages)
            messages.append({"role": "user", "content": phase})

    await saved_at(root, sandbox := DictSandbox(program), 3, turns=0)
    async with ProgramServerHarness(root, sandbox, turns=0, resume="handoff") as world:
        reply = await world.run()
    assert (reply.replayed, reply.turns) == (1, 3)
