"""After a restore, the model gets only requests that the undisturbed program could have sent."""

import pytest

from quiesce.sandbox import SandboxError
from quiesce.sandboxes.program import saved
from tests.program_world import (
    DictSandbox,
    ProgramServerHarness,
    SplittingSandbox,
    saved_at,
    starts_over,
)

DIFFERENT = "record of the turns before the restore differs"


def user(text):
    return {"role": "user", "content": text}


async def reads(box, _):
    """A built-in tool, which a replay runs again. Each turn's command changes what it reads."""
    read = f"read <{box.files.get('log', '')}>"
    await box.sh("word")
    return read


async def names_its_start(box, turn):
    return f"result {turn} has the id abc{box.start}def"


def agent(rewrite, tool=reads, at=3):
    """A program that passes its messages through `rewrite` after the tool of turn `at`."""

    async def program(box):
        messages, turn = [{"role": "system", "content": "fix it"}, user("the task")], 0
        while call := await box.ask(messages):
            turn = int(call.split("_")[1])  # This is the call's number, which a handoff keeps.
            printed = await tool(box, turn)
            messages.append({"role": "tool", "tool_call_id": call, "content": printed})
            messages = await rewrite(box, messages) if turn == at else messages

    return program


async def summarizes(box, messages):
    summary = await box.talk("\n".join(str(m["content"]) for m in messages), tools=[])
    return [messages[0], user(f"So far: {summary[-1]['content']}")]


async def prunes(_, messages):
    return [*messages[:-3], {**messages[-3], "content": "(left out)"}, *messages[-2:]]


async def slides(_, messages):
    return [*messages[:2], *messages[-2:]]


async def changes_its_system_message(_, messages):
    return [{"role": "system", "content": f"You know {messages[3]['content']}"}, *messages[1:]]


async def briefs_a_sub_agent(box, messages):
    await box.talk(f"Check {messages[3]['content']}", tools=[])
    return messages


async def recaps(_, messages):
    return [*messages, user(f"Remember {messages[3]['content']}")]


REWRITES = [summarizes, prunes, slides, changes_its_system_message, briefs_a_sub_agent, recaps]


async def undisturbed(root, program):
    async with ProgramServerHarness(root.with_name("undisturbed"), DictSandbox(program)) as world:
        await world.run()
    return world.model.asked


@pytest.mark.sampled(2)
@pytest.mark.parametrize("rewrite", REWRITES)
async def test_a_replay_with_each_turns_files_keeps_the_turns_and_sends_the_same_requests(
    root, rewrite
):
    expected = await undisturbed(root, agent(rewrite))
    await saved_at(root, sandbox := SplittingSandbox(agent(rewrite)), 2)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).replayed == 2
    assert world.model.asked == expected[2:]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["replay", "handoff"])
@pytest.mark.parametrize("rewrite", REWRITES)
async def test_a_program_whose_history_differs_starts_over_when_it_rewrites_that_history(
    root, rewrite, way
):
    expected = await undisturbed(root, agent(rewrite, at=4))
    await saved_at(root, sandbox := DictSandbox(agent(rewrite, at=4)), 3)
    world = await starts_over(root, sandbox, f"resumed by {way}, .* {DIFFERENT}", resume=way)
    assert world.model.asked == expected[2:4]


async def test_an_instruction_that_follows_every_turn_does_not_prevent_a_handoff(root):
    async def program(box):
        messages = [user("fix it")]
        while call := await box.ask(messages):
            messages += [{"role": "tool", "tool_call_id": call, "content": "ok"}, user("Go on.")]

    await saved_at(root, sandbox := DictSandbox(program), 3)
    async with ProgramServerHarness(root, sandbox, resume="handoff") as world:
        assert (await world.run()).replayed == 2


async def test_a_changed_top_level_system_prompt_makes_the_rollout_start_over(root):
    async def program(box):
        messages = [user("fix it")]
        for _ in range(3):
            body = {"messages": messages, "system": f"{len(messages)} messages so far"}
            reply = (await box.http.post("/v1/messages", json=body)).json()
            messages += [{"role": "assistant", "content": reply["content"]}, user("more")]

    await saved_at(root, sandbox := DictSandbox(program), 2)
    await starts_over(root, sandbox, DIFFERENT, resume="handoff")


async def test_a_program_sees_the_files_of_its_last_command_before_its_next_request(root):
    async def looks_afterwards(box, _):
        await box.sh("word")
        return f"read <{box.files.get('log')}>"

    await saved_at(root, sandbox := SplittingSandbox(agent(prunes, looks_afterwards)), 3)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).replayed == 2


async def test_a_program_without_commands_is_shown_each_turns_files(root):
    async def edits(box, _):
        box.files["log"] = f"{box.files.get('log', '')}word;"
        return box.files["log"]

    async def program(box):
        box.files.setdefault("log", "")
        await agent(summarizes, edits)(box)

    async def meanwhile(method):  # Change a file as a helper process would.
        if method == "save" and len(sandbox.boxes) == 1:
            sandbox.boxes[0].files["log"] = sandbox.boxes[0].files["log"].upper()

    sandbox = SplittingSandbox(program)
    sandbox.hook = meanwhile
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).replayed == 2


async def asks_a_sub_agent(box, messages):
    await box.talk("Look around", tools=[])
    return messages


async def test_ids_that_differ_do_no_harm_unless_a_request_quotes_them(root):
    await saved_at(root, sandbox := SplittingSandbox(agent(asks_a_sub_agent, names_its_start)), 3)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).replayed == 2
    sandbox.program = agent(summarizes, names_its_start)
    await starts_over(root, sandbox, DIFFERENT)


async def test_differing_words_other_than_ids_cause_a_start_over_even_if_not_quoted(root):
    async def spells_its_start(box, _):
        return ["found", "missing"][box.start]

    await saved_at(root, sandbox := SplittingSandbox(agent(asks_a_sub_agent, spells_its_start)), 3)
    await starts_over(root, sandbox, DIFFERENT)


async def test_digits_count_as_a_difference_if_a_turns_files_cannot_be_restored(root):
    puts = []

    async def refuse_once(method):
        puts.extend([method] * (method == "put"))
        if method == "put" and len(puts) == 1:
            raise SandboxError("it is busy")

    await saved_at(root, sandbox := SplittingSandbox(agent(asks_a_sub_agent, names_its_start)), 3)
    sandbox.hook = refuse_once
    await starts_over(root, sandbox, DIFFERENT)


async def test_earlier_files_are_dropped_when_they_grow_too_large(root, monkeypatch, caplog):
    monkeypatch.setattr(saved, "MAX_BYTES", 50)
    async with ProgramServerHarness(root, SplittingSandbox(agent(summarizes, at=0))) as world:
        await world.stop_at(4)
        point = world.live().saved.point
    assert (point.steps, point.needed()) == (None, point.state.contents)
    assert caplog.text.count("earlier versions of the program's files exceed 50 bytes") == 1


async def saved_after_a_summary(root, sandbox):
    """Save at the first call after a summary has replaced a history of six messages."""
    async with ProgramServerHarness(root, sandbox, turns=3) as world:
        first = world.model.hold(3)
        world.run()
        await world.model.until(3)
        world.model.hold(1)
        world.model.reached.clear()
        first.set()
        await world.model.until(1)
        await world.live().until_copied()
        await world.save()


async def test_a_handoff_enters_the_conversation_that_follows_a_summary(root):
    await saved_after_a_summary(root, sandbox := DictSandbox(agent(summarizes)))
    async with ProgramServerHarness(root, sandbox, turns=2, resume="handoff") as world:
        assert (await world.run()).replayed == 4
    assert world.model.asked[-1]["messages"][1] == user("So far: done")


async def test_a_handed_off_history_may_not_outgrow_the_one_that_was_summarized(root):
    await saved_after_a_summary(root, sandbox := DictSandbox(agent(summarizes)))
    await saved_at(root, sandbox, 2)
    await starts_over(root, sandbox, "has grown to 8 messages", resume="handoff")
