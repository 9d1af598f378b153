"""What a program is started with, and what its run returns."""

import asyncio
import contextlib
from pathlib import Path

import httpx
import pytest

from quiesce import Refused
from quiesce.gym import Outage, ProgramServer
from quiesce.participants.gym.protocol import wire
from quiesce.sandbox import SandboxError
from quiesce.sandboxes.program.command_line import CommandLine
from tests.program_world import DictSandbox, ProgramServerHarness, saved_at, until

URL = "http://127.0.0.1:1/key"


@pytest.mark.parametrize(
    ("command", "arguments"),
    [
        (["mini", "-t", "{task}"], ["mini", "-t", "say {url} 'twice'"]),
        ("mini -t '{task}' -n {steps}", ["mini", "-t", "say {url} 'twice'", "-n", "3"]),
        ([Path("/bin/pi"), "--base={url}/v1"], ["/bin/pi", f"--base={URL}/v1"]),
        (["sh", '{"a": {"b": 1}} ${HOME} {{x}} {}'], ["sh", '{"a": {"b": 1}} ${HOME} {x} {}']),
    ],
)
def test_fields_are_filled_in_once_and_nothing_else_is_touched(command, arguments):
    task = {"task": "say {url} 'twice'", "steps": 3}
    assert CommandLine.of(command, {}, {}).launch("n", task, URL).command == arguments


def test_the_program_finds_its_model_in_its_environment_and_its_files():
    line = CommandLine.of("a", {"N": 1, "OPENAI_API_KEY": "own"}, {"~/.a/b": '{"at": "{url}"}'})
    launch = line.launch("n", {}, URL)
    assert (launch.env["OPENAI_BASE_URL"], launch.env["ANTHROPIC_BASE_URL"]) == (f"{URL}/v1", URL)
    assert (launch.env["N"], launch.env["OPENAI_API_KEY"]) == ("1", "own")
    assert launch.files == {".a/b": f'{{"at": "{URL}"}}'}
    assert "key" not in repr(launch)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"command": ""}, "command is empty"),
        ({"files": {"/etc/x": ""}}, "below the home folder"),
        ({"files": {"~/../x": ""}}, "below the home folder"),
        ({"files": {"x": Path("x")}}, "must be the file's text"),
        ({"resume": "hand-off"}, "did you mean 'handoff'"),
        ({"sandbox": "repo/"}, "sandbox has no start, save, put, stop, forget"),
        ({"reward": 1.0}, "reward must be a function"),
        ({"max_turns": 0}, "max_turns must be a positive whole number"),
        ({"max_tokens": 1.5}, "max_tokens must be a positive whole number"),
        ({"max_active_s": "1h"}, "max_active_s must be a positive number of seconds"),
        ({"random_names": ["("]}, "random_names: .* is not the text of a regular expression"),
        ({"helper_commands": ".*"}, "matches an empty command"),
        ({"door_host": "0.0.0.0"}, "door_host must be"),
        ({"door_host": "http://node7:80"}, "door_host must be"),
    ],
)
def test_an_invalid_argument_is_refused_by_the_constructor(root, given, said):
    arguments = {"command": "a", "servers": {"policy": "http://p"}, "sandbox": DictSandbox()}
    with pytest.raises(ValueError, match=said):
        ProgramServer("agent", root=root, token=None, **arguments | given)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({}, ""),
        ({"servers": {"policy": "http://p", "tools": "http://t"}}, "['tools'] are ignored"),
        ({"random_names": "a", "resume": "handoff"}, "do nothing unless resume has"),
        ({"command": "a --max-turns 4"}, "own limit of 4 turns"),
        ({"command": "a --max-turns 4", "max_turns": 4}, ""),
        ({"command": "a --max-turns 4", "resume": "replay"}, ""),
        ({"command": "timeout 1h a"}, "Set max_active_s"),
    ],
)
def test_an_ineffective_or_misleading_argument_gives_a_warning(root, given, said, caplog):
    arguments = {"command": "a", "servers": {"policy": "http://p"}, "sandbox": DictSandbox()}
    ProgramServer("agent", root=root, token=None, **arguments | given)
    assert (said in caplog.text, len(caplog.records)) == (True, bool(said))


async def test_if_diverged_go_back_gives_a_warning_that_it_is_unsupported(root, caplog):
    await saved_at(root, sandbox := DictSandbox(), 2)
    async with ProgramServerHarness(root, sandbox) as world:
        assert (await world.run(go_back=True)).turns == 5
    assert caplog.text.count('if_diverged="go_back" is not supported for programs') == 1


async def test_a_sandbox_that_cannot_be_replayed_gives_a_warning_at_once(root, caplog, monkeypatch):
    monkeypatch.setattr("tests.program_world.Box.records_commands", False)
    async with ProgramServerHarness(root, DictSandbox(), turns=0, resume="replay") as world:
        await world.run()
    assert "every restored rollout starts over" in caplog.text


async def test_a_field_that_the_task_lacks_is_named_in_the_error(root):
    async with ProgramServerHarness(root, DictSandbox(), command=["a", "{promt}"]) as world:
        reply = await world.run(task={"prompt": "fix it"})
    assert "the task has no 'promt' field (did you mean 'prompt'?)" in reply.error


async def runs_the_tests(finished):
    assert (await finished.run([Path("/bin/make"), "test"])).output == '["/bin/make", "test"]'
    return (await finished.run("pytest -q")).output == '["sh", "-c", "pytest -q"]'


@pytest.mark.parametrize(
    ("reward", "result"),
    [
        (None, {"code": 0, "output": "what it printed"}),
        (runs_the_tests, {"reward": 1.0, "code": 0}),
        (lambda finished: finished.task["worth"], {"reward": 0.5, "code": 0}),
        (lambda finished: {"reward": 2, "why": "so"}, {"reward": 2, "why": "so"}),
    ],
)
async def test_the_reward_function_determines_the_result(root, reward, result):
    async with ProgramServerHarness(root, DictSandbox(), turns=0, reward=reward) as world:
        assert (await world.run(task={"worth": 0.5})).result == result
        assert world.sandbox.running == {}


async def never_asks(box):
    return 2


async def gives_up(box):
    await box.talk("first", tools=[])
    with contextlib.suppress(httpx.HTTPStatusError):
        await box.talk()


@pytest.mark.parametrize(
    ("program", "status", "said"),
    [
        (never_asks, 503, "code 2 before its first turn. Does it use the URL"),
        (gives_up, 503, "its last model call failed: status 503"),
        (gives_up, 429, "its last model call failed: status 429"),
        (gives_up, 400, None),
    ],
)
async def test_an_ending_that_the_agent_did_not_cause_gets_no_reward(root, program, status, said):
    async with ProgramServerHarness(root, DictSandbox(program), reward=lambda _: 0.0) as world:
        world.model.instead = {2: httpx.Response(status)}
        reply = await world.run()
    assert reply.result == (None if said else {"reward": 0.0, "code": 0})
    assert said is None or said in reply.error


async def loses_its_sandbox(box):
    await box.talk("first", tools=[])
    raise SandboxError("it was evicted")


def without_a_grader(_):
    raise Outage("tool_server", "the grader is away")


@pytest.mark.parametrize(
    ("program", "status", "end"),
    [
        (never_asks, 400, "agent_error"),
        (gives_up, 503, "model_server"),
        (loses_its_sandbox, 400, "sandbox"),
        (gives_up, 400, "tool_server"),
    ],
)
async def test_the_reply_reports_which_component_failed(root, program, status, end):
    async with ProgramServerHarness(root, DictSandbox(program), reward=without_a_grader) as world:
        world.model.instead = {2: httpx.Response(status)}
        assert (await world.run()).end == end


async def test_the_result_is_returned_even_if_the_sandbox_cannot_be_removed(root, caplog):
    class Sticky(DictSandbox):
        async def stop(self, name):
            await super().stop(name)
            raise OSError("busy")

    async with ProgramServerHarness(root, Sticky(), turns=0) as world:
        assert (await world.run()).error is None
    assert "may be left behind: OSError('busy')" in caplog.text


@pytest.mark.parametrize("when", ["start", "save"])
async def test_a_run_that_is_retired_leaves_no_sandbox(root, when):
    stopped, reached = [], asyncio.Event()

    class Hanging(DictSandbox):
        async def stop(self, name):
            await super().stop(name)
            stopped.append(name)

    async def hang(method):
        if method == when:
            reached.set()
            await asyncio.Event().wait()

    sandbox = Hanging()
    sandbox.hook = hang
    async with ProgramServerHarness(root, sandbox) as world:
        running = world.run()
        await reached.wait()
        await world.actor.retire(["p0_g0"], incarnation=world.store.incarnation, timeout_s=60.0)
        with pytest.raises(Refused, match="stale_attempt"):
            await running
        await until(lambda: not world.server._busy)
        assert (len(stopped), sandbox.running, world.server._gateway._clients) == (1, {}, {})


async def test_going_back_stops_the_running_program(root):
    async with ProgramServerHarness(root, DictSandbox()) as world:
        await world.stop_at(2)
        await world.save()
        world.model.hold(4)
        world.model.hold(2).set()
        await world.model.until(4)
        await world.engine.restore()
        world.model.hold(4).set()
        assert (await world.run()).replayed == 1
        assert world.sandbox.running == {}
    assert world.sandbox.boxes[-1].files["log"] == "fix it 1;fix it 2;fix it 3;fix it 4;"


async def test_status_reports_save_points_and_unsaved_turns(root):
    async with ProgramServerHarness(root, DictSandbox()) as world:
        await world.stop_at(3)
        status = world.server.app.routes[f"{wire.CHECKPOINT}/status"]
        counts = (await status.work(None)).counts
    assert counts == {"save_points": 3, "most_unsaved_turns": 0, "unsaved_turns": 0}
