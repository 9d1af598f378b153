"""What a snapshot holds of a program, and what a save waits for."""

import asyncio
import contextlib

import httpx
import pytest

from quiesce import Config
from quiesce.sandbox import IncompleteState, SandboxError
from quiesce.sandboxes.program import attempt, commands, saver
from tests.program_world import TOOLS, DictSandbox, ProgramServerHarness, until
from tests.waiting import settle

WHOLE_LOG = "fix it 1;fix it 2;fix it 3;fix it 4;"


def hanging_in(turn, running):
    """Return a program that, in its first start, hangs in the command of the given turn."""

    async def program(box):
        async def hang():
            running.set()
            await asyncio.Event().wait()

        await box.talk(
            tool=lambda at: box.sh(f"fix it {at}", hang if (at, box.start) == (turn, 0) else None)
        )

    return program


@pytest.mark.parametrize("drain", ["calls", "none"])
async def test_no_save_waits_for_a_command_and_no_model_call_is_made_again(root, drain):
    running, config = asyncio.Event(), Config(drain=drain)
    sandbox = DictSandbox(hanging_in(3, running))
    async with ProgramServerHarness(root, sandbox, config=config) as world:
        world.run()
        await running.wait()
        await world.save()
    async with ProgramServerHarness(root, sandbox, config=config) as again:
        reply = await again.run()
    assert (len(again.model.asked), reply.turns, reply.replayed) == (2, 5, 3)
    assert reply.rows == (*(f"p0_g0/call-{n}" for n in "123"), "p0_g0-a1/call-4", "p0_g0-a1/call-5")
    assert sandbox.boxes[-1].files["log"] == WHOLE_LOG


async def test_a_save_waits_for_the_model_and_keeps_its_reply(root):
    async with ProgramServerHarness(root, DictSandbox(), config=Config(drain="calls")) as world:
        await world.stop_at(2)
        saving = asyncio.create_task(world.save())
        await until(lambda: world.server.gate.closed)
        assert world.server.blockers() == ["p0_g0"]
        world.model.hold(2).set()
        world.model.hold(3)
        await saving
    async with ProgramServerHarness(root, world.sandbox) as again:
        assert (await again.run()).replayed == 2


async def test_a_programs_saved_state_does_not_change_while_the_server_is_held(root):
    """The program continues to its next call. Its files are copied, but the call waits at the
    gateway.
    """
    running, go_on = asyncio.Event(), asyncio.Event()

    async def work():
        running.set()
        await go_on.wait()

    sandbox = DictSandbox(lambda box: box.talk(tool=lambda at: box.sh(f"fix it {at}", work)))
    async with ProgramServerHarness(root, sandbox) as world:
        finished = world.run()
        await running.wait()
        await world.engine.save(then="stay_paused")
        run, before = world.live(), world.live().saved
        go_on.set()
        await until(lambda: run.newest is not before.point.state)
        await settle()
        assert (run.saved, len(world.model.asked)) == (before, 1)
        await world.engine.let_go()
        assert (await finished).turns == 5


async def test_a_reply_waits_for_the_copy_and_a_save_does_not(root):
    copying, copied = asyncio.Event(), asyncio.Event()

    async def slow(method):
        if method == "save" and len(sandbox.ran) == 2:
            copying.set()
            await copied.wait()

    sandbox = DictSandbox()
    sandbox.hook = slow
    config = Config(drain="calls", straggler="abort")  # Otherwise it waits until its deadline.
    async with ProgramServerHarness(root, sandbox, config=config) as world:
        finished = world.run()
        await copying.wait()
        await world.model.until(3)
        await world.save()
        assert len(world.live().journal.committed()) == 2
        copied.set()
        assert (await finished).turns == 5


async def test_a_copy_during_which_a_command_ran_is_made_again(root):
    async def meanwhile(method):
        if method == "save" and not sandbox.ran:
            await sandbox.boxes[0].sh("beside")

    sandbox = DictSandbox()
    sandbox.hook = meanwhile
    async with ProgramServerHarness(root, sandbox) as world:
        await world.stop_at(1)
        point = world.live().saved.point
        assert sandbox._files(point.state, point.contents) == {"log": "beside;"}
        assert world.server.counts["save_points"] == 1


@pytest.mark.parametrize(
    ("error", "count"), [(SandboxError, "failed_saves"), (IncompleteState, "incomplete_states")]
)
async def test_files_that_cannot_be_saved_cost_only_their_save_points(
    root, caplog, monkeypatch, error, count
):
    async def refuse(method):
        if method == "save" and len(sandbox.ran) >= 2 and len(sandbox.boxes) == 1:
            raise error("'/workspace/disk': a device cannot be saved")

    monkeypatch.setattr(saver, "UNSAVED_TURNS", 2)
    sandbox = DictSandbox()
    sandbox.hook = refuse
    async with ProgramServerHarness(root, sandbox) as world:
        await world.stop_at(5)
        await world.save()
    assert caplog.text.count("a device cannot be saved") == 2
    assert "a restore would repeat this rollout's last 2 turns" in caplog.text
    assert (world.server.counts[count], world.server.counts["most_unsaved_turns"]) == (3, 2)
    async with ProgramServerHarness(root, sandbox) as again:
        assert (await again.run()).replayed == 2
    assert sandbox.boxes[-1].files["log"] == WHOLE_LOG


async def test_a_program_without_a_save_point_starts_from_its_image(root):
    async def program(box):
        await box.sh("set up", asyncio.Event().wait if box.start == 0 else None)
        await box.talk()

    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox) as world:
        world.run()
        await until(lambda: sandbox.ran)
        await world.save()
    async with ProgramServerHarness(root, sandbox) as again:
        assert (await again.run()).turns == 5
    assert sandbox.boxes[-1].files["log"] == f"set up;{WHOLE_LOG}"


async def test_an_error_of_the_model_is_not_saved_as_the_reply(root):
    failed = asyncio.Event()

    async def program(box):
        with contextlib.suppress(httpx.HTTPStatusError):
            await box.talk()
            return
        failed.set()
        await asyncio.Event().wait()

    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox) as world:
        world.model.turns = 1
        world.model.instead = {2: httpx.Response(503)}
        world.run()
        await failed.wait()
        await world.save()
    async with ProgramServerHarness(root, sandbox) as again:
        assert (await again.run()).turns == 5


async def test_a_call_that_its_program_abandoned_is_not_a_turn(root):
    async def program(box):
        first = asyncio.create_task(box.ask([{"role": "user", "content": "too slow"}]))
        await world.model.until(1, "too slow")
        first.cancel()
        await box.talk(tool=lambda _: box.sh("ls", answer_late))

    async def answer_late():
        world.model.hold(1, "too slow").set()
        await until(lambda: not world.live().in_flight)

    async with ProgramServerHarness(root, DictSandbox(program), turns=1) as world:
        world.model.hold(1, "too slow")
        assert (await world.run()).rows == ("p0_g0/call-2", "p0_g0/call-3")


async def test_a_helper_from_before_the_first_call_does_not_hold_up_save_points(root):
    async def program(box):
        async with asyncio.TaskGroup() as tasks:
            helper = tasks.create_task(box.sh("serve", asyncio.Event().wait))
            await until(lambda: box.sandbox.ran.count("serve") > box.start)
            await box.talk()
            helper.cancel()

    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox) as world:
        await world.stop_at(3)
        await world.save()
    async with ProgramServerHarness(root, sandbox) as again:
        assert (await again.run()).replayed == 2
    assert sandbox.ran.count("serve") == 2


async def test_there_is_no_save_point_while_a_command_runs(root):
    async def program(box):
        await box.talk("first", tools=[])
        await box.sh("test", lambda: box.talk(tools=[]))

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        await world.stop_at(1)
        assert world.live().saved.point.open_calls == (1,)


@pytest.mark.parametrize(
    ("arguments", "reads"),
    [
        *((line, True) for line in ("", "-l", "--norc -i", "-s a", "-eo pipefail", "--rcfile a")),
        *((line, False) for line in ("-c ls", "-lc ls", "-o posix -c ls", "a.sh -s", "--version")),
    ],
)
def test_an_open_shell_is_recognized_by_its_arguments(arguments, reads):
    assert commands.reads_commands(arguments.replace(" ", "\0").encode()) is reads


async def test_a_reply_from_another_model_causes_a_warning(root, caplog):
    async def program(box):
        messages = [{"role": "user", "content": "fix it"}]
        await box.ask(messages, [])
        messages += [{"role": "user", "content": "?"}, {"role": "assistant", "content": "other"}]
        await box.ask([*messages, {"role": "user", "content": "?"}], [])

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        await world.run()
    assert "p0_g0: the program seems to call a model without" in caplog.text
    assert world.server.counts["bypassed"] == 1


async def test_a_program_that_shortens_its_history_is_saved_without_a_warning(root, caplog):
    async def program(box):
        messages = [{"role": "user", "content": "fix it"}]
        while call := await box.ask(messages):
            for message in messages[2::2]:
                message["content"] = "(left out)"
            messages.append({"role": "tool", "tool_call_id": call, "content": await box.sh(call)})

    async with ProgramServerHarness(root, DictSandbox(program)) as world:
        await world.run()
    assert (world.server.counts["save_points"], caplog.text) == (5, "")


async def test_output_beyond_the_limit_is_not_kept(root, monkeypatch, caplog):
    async def talkative():
        return "x" * 5000

    monkeypatch.setattr(commands, "RUN_BYTES", 8000)
    sandbox = DictSandbox(lambda box: box.talk(tool=lambda _: box.sh("cat", talkative)))
    async with ProgramServerHarness(root, sandbox, turns=2) as world:
        await world.stop_at(3)
        entries = world.live().saved.record().entries
        assert sum(len(e.outcome.body) for e in entries if e.call is None) < 8000
        assert (await sandbox.boxes[0].http.post("/commands", content="ls")).status_code == 204
    assert "cannot be replayed" in caplog.text


# -- several conversations -------------------------------------------------------------------------


def with_sub_agents(tool):
    """Return a program whose first tool runs two sub-agents concurrently.

    The sub-agents use `tool(box, name, turn)` as their tool.
    """

    async def program(box):
        async def of_parent(turn):
            if turn == 1:
                await asyncio.gather(*(box.talk(n, lambda at, n=n: tool(box, n, at)) for n in "ab"))
            return "ok"

        await box.talk(tool=of_parent)

    return program


@pytest.mark.parametrize("in_shell", [True, False])
async def test_sub_agents_are_saved_when_all_of_them_wait(root, in_shell):
    working, go_on = asyncio.Event(), asyncio.Event()

    async def tool(box, name, turn):
        async def work():
            if (name, turn) == ("b", 1):
                working.set()
                await go_on.wait()
            elif (name, turn) == ("a", 1):
                await working.wait()

        if in_shell:
            return await box.sh(f"{name}{turn}", work)
        await work()
        box.files["log"] = f"{box.files.get('log', '')}{name}{turn};"
        return "edited"

    sandbox = DictSandbox(with_sub_agents(tool))
    async with ProgramServerHarness(root, sandbox, turns=2) as world:
        world.model.hold(2, "b")
        for name in "ab":
            world.model.hold(1, name)
        await world.stop_at(1, "a")
        await world.model.until(1, "b")
        world.model.hold(3, "a")
        for name in "ab":
            world.model.hold(1, name).set()
        await world.model.until(3, "a")
        await world.live().until_copied()
        assert world.live().unsaved_turns == 1  # Sub-agent b is still in its first tool call.
        go_on.set()
        await world.model.until(2, "b")
        await world.live().until_copied()
        assert (world.live().unsaved_turns, world.live().saved.point.ways) == (0, ("replay",))
        await world.save()
    async with ProgramServerHarness(root, sandbox, turns=2) as again:
        reply = await again.run()
    assert (reply.replayed, reply.turns) == (4, 9)
    assert sorted(sandbox.boxes[-1].files["log"].split(";")) == ["", "a1", "a2", "b1", "b2"]


async def test_a_command_that_called_the_model_is_replayed_without_its_calls(root, monkeypatch):
    async def program(box):
        async def judge():
            await box.talk("judge", tools=[])

        await box.talk(tool=lambda at: box.sh(f"fix it {at}", judge if at == 1 else None))

    monkeypatch.setattr(attempt, "NESTED_PATIENCE_S", 0.0)
    sandbox = DictSandbox(program)
    async with ProgramServerHarness(root, sandbox) as world:
        await world.stop_at(3)
        await world.save()
    async with ProgramServerHarness(root, sandbox) as again:
        assert (await again.run()).turns == 6
    assert (world.server.counts["save_points"], again.server.counts["by_replay"]) == (3, 1)
    assert all(request["tools"] == TOOLS for request in again.model.asked)
