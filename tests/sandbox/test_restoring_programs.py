"""A restarted program returns to its save point, or its rollout starts over."""

import asyncio
import json

import pytest
from attrs import evolve

from quiesce.models.apis import api_of
from quiesce.sandbox import SandboxError, StateRejected
from quiesce.sandboxes.program import attempt, server
from quiesce.sandboxes.program.saver import Saver
from tests.program_world import (
    TOOLS,
    DictSandbox,
    ProgramServerHarness,
    saved_at,
    starts_over,
    until,
)

WHOLE = ["fix it 1", "fix it 2", "fix it 3", "fix it 4"]


@pytest.mark.parametrize("way", ["replay", "handoff"])
@pytest.mark.parametrize("turn", [1, 3, 5])
async def test_no_command_runs_twice_and_the_model_sees_the_same_history(root, turn, way):
    sandbox = DictSandbox()
    before = await saved_at(root, sandbox, turn)
    async with ProgramServerHarness(root, sandbox, resume=way) as world:
        reply = await world.run()
    assert (sandbox.ran, sandbox.boxes[-1].files["log"]) == (WHOLE, f"{';'.join(WHOLE)};")
    assert world.model.asked[0] == before[-1]
    assert [m["content"] for m in world.model.asked[-1]["messages"][2::2]] == [
        "#1",
        "#2",
        "#3",
        "#4",
    ]
    assert (reply.turns, reply.replayed) == (5, turn - 1)
    assert [row.rpartition("-")[2] for row in reply.rows] == list("12345")
    assert (world.server.counts[f"by_{way}"], sandbox.running) == (1, {})


@pytest.mark.parametrize("ways", [("handoff", "replay"), ("replay", "handoff"), ("handoff",) * 2])
async def test_a_restored_program_is_saved_and_restored_again(root, ways):
    sandbox = DictSandbox()
    await saved_at(root, sandbox, 2)
    await saved_at(root, sandbox, 4, resume=ways[0])
    async with ProgramServerHarness(root, sandbox, resume=ways[1]) as world:
        reply = await world.run()
    assert (sandbox.ran, reply.turns, reply.replayed, reply.attempt_index) == (WHOLE, 5, 3, 2)
    assert len(world.model.asked[-1]["messages"]) == 9


async def test_a_restored_program_that_has_not_continued_yet_is_in_the_next_snapshot(root):
    sandbox = DictSandbox()
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox) as world:
        await world.save()
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).replayed == 2
    assert sandbox.ran == WHOLE


async def editing(box):
    """A program with a built-in tool, which a replay runs again. Its output differs per start."""

    async def edit(turn):
        box.files["log"] = f"{box.files.get('log', '')}{turn}"
        return f"edited in start {box.start}"

    await box.talk(tool=edit)


async def test_replayed_built_in_tools_change_no_files_and_their_output_is_discarded(root):
    sandbox = DictSandbox(editing)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox) as world:
        await world.run()
    assert sandbox.boxes[-1].files == {"log": "1234"}
    printed = [message["content"][-1] for message in world.model.asked[-1]["messages"][2::2]]
    assert printed == ["0", "0", "1", "1"]


async def other_command(box):
    await box.talk(tool=lambda turn: box.sh(f"fix it {turn}" if box.start != 1 else "rm -r ."))


async def one_more_message(box):
    if box.start == 1:
        box.files["log"] = "spoilt"
        await box.ask([{"role": "system", "content": "new"}, {"role": "user", "content": "fix it"}])
    await box.talk()


async def ends_early(box):
    return 3 if box.start == 1 else await box.talk()


@pytest.mark.parametrize(
    ("program", "said"),
    [
        (other_command, "`rm -r .`"),
        (one_more_message, "with 2 messages and the tools ['bash']"),
        (ends_early, "code 3 before it reached its save point"),
    ],
)
async def test_a_replay_that_diverges_falls_back_to_a_handoff(root, program, said, caplog):
    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).turns == 5
    assert "p0_g0: replay_mismatch while resuming by replay" in caplog.text
    assert said in caplog.text
    assert (world.server.counts["replay_mismatch"], world.server.counts["by_handoff"]) == (1, 1)
    assert (len(sandbox.boxes), len(sandbox.ran)) == (3, 4)
    assert sandbox.boxes[-1].files["log"].startswith("fix it 1;fix it 2;")


async def test_a_replay_that_diverges_starts_over_if_handoff_is_disabled(root):
    sandbox = DictSandbox(other_command)
    await saved_at(root, sandbox, 3)
    world = await starts_over(root, sandbox, "rm -r", resume="replay")
    assert (world.model.asked, sandbox.ran) == ([], WHOLE[:2])


async def test_a_history_is_not_handed_to_a_program_with_other_tools(root):
    sandbox = DictSandbox(lambda box: box.talk(tools=[{"name": "zsh"}] if box.start else TOOLS))
    await saved_at(root, sandbox, 3)
    await starts_over(root, sandbox, r"handoff: .* the tools \['zsh'\]")


async def test_the_history_of_a_sub_agent_is_not_handed_to_its_parent(root):
    sandbox = DictSandbox(lambda box: box.talk("parent", lambda _: box.talk()))
    await saved_at(root, sandbox, 2, resume="replay")  # This keeps no fallback for a handoff.
    await starts_over(root, sandbox, r"methods \['replay'\]", resume="handoff")


async def test_a_save_point_that_claims_a_handoff_to_a_sub_agent_is_refused(root, monkeypatch):
    """Snapshots from the first release allow a handoff wherever exactly one call is open."""
    sandbox = DictSandbox(lambda box: box.talk("parent", lambda _: box.talk()))
    with monkeypatch.context() as patch:
        patch.setattr(Saver, "_with_fallback", lambda _, point: evolve(point, ways=("handoff",)))
        await saved_at(root, sandbox, 2)
    await starts_over(root, sandbox, "main conversation")


@pytest.mark.parametrize("method", ["start", "put"])
async def test_a_rollout_starts_over_if_its_files_cannot_be_restored(root, method):
    async def refuse(called):
        if called == method:
            raise StateRejected("the image has other files")

    sandbox = DictSandbox()
    await saved_at(root, sandbox, 3)
    sandbox.hook = refuse
    assert (await starts_over(root, sandbox, "the image has other files")).model.asked == []


@pytest.mark.parametrize(("kind", "failures"), [(SandboxError, 3), (SandboxError, 4), (OSError, 3)])
async def test_a_failed_start_is_retried_three_times(root, monkeypatch, kind, failures):
    errors = [kind("the registry is away")] * failures

    async def fail(called):
        if called == "start" and errors:
            raise errors.pop()

    monkeypatch.setattr(server, "START_RETRY_PAUSES_S", (0, 0, 0))
    await saved_at(root, sandbox := DictSandbox(), 3)
    sandbox.hook = fail
    if failures > 3:
        await starts_over(root, sandbox, "the registry is away", resume="replay")
        return
    async with ProgramServerHarness(root, sandbox, resume="replay") as world:
        assert ((await world.run()).replayed, sandbox.ran) == (2, WHOLE)


async def test_a_saved_call_that_is_never_repeated_is_a_mismatch(root, monkeypatch):
    async def program(box):
        if box.start == 0:
            await box.talk("a title", tools=[])
        await box.talk()

    monkeypatch.setattr(attempt, "PATIENCE_S", 0.0)
    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 3)
    await starts_over(root, sandbox, "not repeated call-1", resume="replay")


async def test_a_call_outside_the_main_conversation_does_not_get_the_handoff(root):
    async def program(box):
        assert (await box.talk("a title", tools=[]))[-1]["content"] == "done"
        await box.talk()

    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox, resume="handoff") as world:
        assert (await world.run()).turns == 6
    assert [len(request["messages"]) for request in world.model.asked] == [5, 7, 9]


async def test_random_names_and_helper_commands_do_not_prevent_a_replay(root):
    async def program(box):
        async def tool(turn):
            helper = await box.http.post("/commands", content=f"-c\0prepare {box.start}")
            assert helper.status_code == 204  # The command runs, but is not recorded.
            return await box.sh(f"fix it {turn} > /tmp/out-{box.start}")

        await box.talk(tool=tool)

    options = {"random_names": r"out-\d+$", "helper_commands": "^prepare", "resume": "replay"}
    await saved_at(root, sandbox := DictSandbox(program), 3, **options)
    async with ProgramServerHarness(root, sandbox, **options) as world:
        assert (await world.run()).replayed == 2
    assert sandbox.ran == [f"fix it {turn} > /tmp/out-{turn // 3}" for turn in (1, 2, 3, 4)]


async def test_a_program_with_an_open_shell_is_never_replayed(root, caplog):
    async def program(box):
        if box.start == 0:
            assert (await box.http.post("/commands", content="-l")).status_code == 204
        await box.talk()

    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 2)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox) as world:
        await world.run()
    assert "keeps a shell open" in caplog.text
    assert (world.server.counts["by_handoff"], world.server.counts["replay_mismatch"]) == (1, 0)


async def test_a_sandbox_that_records_no_commands_is_never_replayed(root, monkeypatch):
    monkeypatch.setattr("tests.program_world.Box.records_commands", False)
    sandbox = DictSandbox()
    await saved_at(root, sandbox, 3)
    await starts_over(root, sandbox, r"methods \['handoff'\]", resume="replay")


async def test_a_program_that_hangs_up_at_its_save_point_still_gets_the_saved_reply(root):
    putting, hung_up = asyncio.Event(), asyncio.Event()

    async def program(box):
        if box.start == 1:
            first = asyncio.create_task(box.ask([{"role": "user", "content": "fix it"}]))
            await putting.wait()
            first.cancel()
            [guest] = again.server._gateway._clients.values()
            await until(lambda: not guest.requests)
            hung_up.set()
        await box.talk(tool=lambda at: box.sh(f"fix it {at}", None if box.start else stand))

    async def stand():
        await world.save()
        saved.set()
        await asyncio.Event().wait()

    async def slow(method):
        if method == "put":
            putting.set()
            await hung_up.wait()

    sandbox, saved = DictSandbox(program), asyncio.Event()
    sandbox.hook = slow
    async with ProgramServerHarness(root, sandbox) as world:
        world.run()
        await saved.wait()
    async with ProgramServerHarness(root, sandbox) as again:
        assert (await again.run()).turns == 5


async def test_identical_concurrent_requests_each_get_their_own_saved_reply(root):
    async def program(box):
        await asyncio.gather(*(box.talk(tools=[]) for _ in range(2)))
        await box.sh("test", None if box.start else asyncio.Event().wait)

    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox) as world:
        await world.stop_at(1)
        await until(lambda: len(world.model.asked) == 2)
        world.model.hold(1).set()
        await until(lambda: sandbox.ran)
        await world.save()
    async with ProgramServerHarness(root, sandbox) as again:
        assert ((await again.run()).turns, again.model.asked) == (2, [])


# -- every API -------------------------------------------------------------------------------------


def of_chat(reply, printed):
    message = reply["choices"][0]["message"]
    calls = message.get("tool_calls", [])
    return [message, *({"role": "tool", "tool_call_id": c["id"], **printed} for c in calls)], calls


def of_responses(reply, printed):
    calls = [item for item in reply["output"] if item["type"] == "function_call"]
    results = [{"type": "function_call_output", "call_id": c["call_id"], **printed} for c in calls]
    return [*reply["output"], *results], calls


def of_messages(reply, printed):
    calls = [block for block in reply["content"] if block["type"] == "tool_use"]
    results = [{"type": "tool_result", "tool_use_id": call["id"], **printed} for call in calls]
    said = {"role": "assistant", "content": reply["content"]}
    return [said, {"role": "user", "content": results}], calls


APIS = {
    "/v1/chat/completions": (of_chat, "user"),
    "/v1/responses": (of_responses, "instructions"),
    "/v1/messages": (of_messages, "system"),
}


@pytest.mark.parametrize("way", ["replay", "handoff"])
@pytest.mark.parametrize("path", APIS)
async def test_the_history_is_kept_in_every_api(root, path, way):
    (items_of, head), field = APIS[path], api_of(path).prompt

    async def program(box):
        items, calls = [{"role": "user", "content": "fix it"}], True
        while calls:
            marked = [*items[:-1], items[-1] | {"cache_control": {"type": "ephemeral"}}]
            body = {field: marked, "tools": [{"name": "bash"}], head: f"day {box.start}"}
            reply = (await box.http.post(path, json=body)).json()
            more, calls = items_of(reply, {"content": f"start {box.start}"})
            items += more

    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 3)
    async with ProgramServerHarness(root, sandbox, resume=way) as world:
        reply = await world.run()
    last = world.model.asked[-1]
    assert (reply.turns, len(reply.rows), len(last[field])) == (5, 5, 9)
    assert [json.dumps(last).count(f"start {start}") for start in "01"] == [2, 2]
    assert last[head] == ("day 1" if head == "user" else "day 0")  # a model never sees `user`
    assert json.dumps(last).count("cache_control") == 1


@pytest.mark.parametrize("path", APIS)
async def test_a_stream_is_replayed_byte_for_byte(root, path):
    heard = []

    async def program(box):
        for prompt in ("first", "fix it"):
            items = [{"role": "user", "content": prompt}]
            body = {api_of(path).prompt: items, "stream": True}
            answer = await box.http.post(path, json=body)
            heard.append((answer.headers["content-type"], answer.content))

    sandbox = DictSandbox(program)
    await saved_at(root, sandbox, 1)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run()).rows == ("p0_g0/call-1", "p0_g0-a1/call-2")
    assert heard[0] == heard[1]
    assert (heard[0][0], len(world.model.asked)) == ("text/event-stream", 1)
