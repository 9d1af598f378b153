"""`check_loop` passes correct loops, and explains what is wrong with faulty ones."""

from __future__ import annotations

import asyncio
import itertools
import socket
import uuid

import httpx
import pytest
from attrs import evolve

from quiesce.replay.steps import step
from quiesce.servers.http.asgi import call_buffered
from quiesce.servers.resource.server import ResourceServer
from quiesce.storage.journal.journal import Journal
from quiesce.testing import ToolCall, check_loop
from tests.gym_world import Counter
from tests.harness.tally import Tally
from tests.jobs import drilled_agents

MODEL = ["one", "two", "three"]


async def ask(http: httpx.AsyncClient, text: str, path: str = "chat/completions") -> str:
    body = {"messages": [{"role": "user", "content": text}]}
    reply = await http.post(f"http://policy/v1/{path}", json=body)
    reply.raise_for_status()
    return reply.json()["choices"][0]["message"]["content"]


async def counts(task, http):
    """Pass each model reply to the tool, and each tool response back to the model."""
    said = "go"
    for _ in MODEL:
        said = await ask(http, said)
        said += (await http.post("http://tools/add", json={"n": len(said)})).text
    return said


def tools(root, token):
    counter = Counter()
    return ResourceServer("tools", counter.app, counter, root=root, token=token)


def failure(*args, **options) -> str:
    with pytest.raises(AssertionError) as raised:
        check_loop(*args, **options)
    return str(raised.value)


def test_a_correct_loop_is_exact_at_every_cut():
    report = check_loop(counts, model=MODEL, servers=[tools])
    assert str(report) == (
        "counts: 3 cuts: 3 exact, 0 started over, 0 wrong\n"
        "  turn 1: exact\n  turn 2: exact\n  turn 3: exact"
    )
    assert report.rows_without_tokens == 0


def test_a_loop_that_depends_on_process_memory_starts_over():
    lives = itertools.count()

    async def remembers(task, http):
        return [await ask(http, f"life {next(lives)}"), await ask(http, "last")]

    said = failure(remembers, model=MODEL)
    assert "remembers: 2 cuts: 0 exact, 2 started over, 0 wrong" in said
    assert (
        "turn 1: started over: it kept 0 of 1 replies, and differs in call 1, "
        "POST policy/v1/chat/completions, at messages[0].content"
    ) in said
    assert 'saved: {"messages":[{"role":"user","content":"life 1"}]}' in said
    assert check_loop(remembers, model=MODEL, may_start_over=True).count("started over") == 2


def test_a_result_that_never_repeats_fails_and_is_not_blamed_on_the_restore():
    runs = itertools.count()

    async def drifts(task, http):
        return [await ask(http, "a"), next(runs)]

    assert "played alike differ too" in failure(drifts, model=MODEL)


def test_a_call_to_an_unknown_server_is_reported_with_its_address(monkeypatch):
    async def calls_elsewhere(task, http):
        async with httpx.AsyncClient(transport=httpx.AsyncHTTPTransport()) as own:
            with pytest.raises(httpx.ConnectError):
                await own.get("http://127.0.0.1:1/")
        return [await ask(http, "a"), await ask(http, "b")]

    why = "an agent loop calls 127.0.0.1:1, which is not a server of this job"
    assert f"turn 1: ran again: {why}" in str(check_loop(calls_elsewhere, model=MODEL))


@pytest.mark.parametrize("client", ["httpx", "socket"])
def test_the_warning_for_an_unknown_address_names_it_and_gives_advice(client, caplog):
    with socket.socket() as unused:  # The socket is bound but does not listen.
        unused.bind(("127.0.0.1", 0))
        host, port = unused.getsockname()

        async def calls_elsewhere(task, http):
            if client == "httpx":
                async with httpx.AsyncClient(transport=httpx.AsyncHTTPTransport()) as own:
                    with pytest.raises(httpx.ConnectError):
                        await own.get(f"http://me:hunter2@{host}:{port}/v1?key=hunter2")
            else:
                with socket.socket() as own, pytest.raises(ConnectionRefusedError):
                    own.connect((host, port))
            return [await ask(http, "a"), await ask(http, "b")]

        report = check_loop(calls_elsewhere, model=MODEL)
    assert f"{host}:{port}" in str(report)
    assert "hunter2" not in str(report) + caplog.text


def test_the_report_names_a_server_that_cannot_be_saved():
    def unsaved(root, token):
        return ResourceServer("tools", Counter().app, root=root, token=token)

    said = failure(counts, model=MODEL, servers=[unsaved])
    assert "started over: restart_only" in said
    assert "tools server" in said


def test_a_codec_that_loses_state_is_detected():
    class Forgets(Counter):
        def export_session(self, rollout_id):
            return {"count": 0}

    def forgetful(root, token):
        counter = Forgets()
        return ResourceServer("tools", counter.app, counter, root=root, token=token)

    said = failure(counts, model=MODEL, servers=[forgetful])
    assert "3 cuts: 1 exact, 0 started over, 2 wrong" in said
    assert "turn 1: wrong: call 5, POST policy/v1/chat/completions: body" in said
    assert "played alike" not in said


def test_a_changed_reply_in_the_replay_is_detected(monkeypatch):
    """The restored loop receives a different reply than before, and does not notice."""

    record = Journal.record

    def heard_other(saved):
        first, *others = saved.entries
        body = first.outcome.body.replace(b'"one"', b'"two"')
        first = evolve(first, outcome=evolve(first.outcome, body=body))
        return evolve(saved, entries=(first, *others))

    async def goes_on_anyway(task, http):
        return [await ask(http, text) and None for text in ("a", "b", "c")]

    monkeypatch.setattr(Journal, "record", lambda self: heard_other(record(self)))
    said = failure(goes_on_anyway, model=MODEL)
    assert "0 exact, 0 started over" in said
    assert "wrong: replayed, event 2 is TracedOutcome(number=1" in said


def test_an_effect_applied_twice_is_detected():
    class Repeats(ResourceServer):
        restored = False

        def activate(self, incarnation):
            super().activate(incarnation)
            self.restored = True

        async def _mutate(self, rollout_id, session, asking, request, group):
            if self.restored:
                await call_buffered(self.inner, request.scope, request.body)
            return await super()._mutate(rollout_id, session, asking, request, group)

    def repeating(root, token):
        counter = Counter()
        return Repeats("tools", counter.app, counter, root=root, token=token)

    async def adds_at_the_end(task, http):
        said = [await ask(http, "a"), await ask(http, "b")]
        await http.post("http://tools/add", json={"n": 1})
        return said

    said = failure(adds_at_the_end, model=MODEL, servers=[repeating])
    assert "turn 1: wrong: effect 2 is POST tools/add, not missing" in said
    said = failure(adds_at_the_end, model=MODEL, servers=[repeating], depends_on_time=True)
    assert "turn 1: wrong: POST tools/add was done once more than the loop asked for" in said


def test_steps_count_as_effects():
    done = Tally()

    @step
    def grade(text):
        done.append(text)
        return len(text)

    async def graded(task, http):
        return [grade(await ask(http, "a")), grade(await ask(http, "b"))]

    assert check_loop(graded, model=MODEL).count("exact") == 2
    assert done.items == ["one", "two"] * 3, "once in the whole run, and once in each that was cut"


@pytest.mark.parametrize(
    ("model", "path", "said"),
    [
        (["one"], "chat/completions", "model call 2: the script has 1 answers"),
        (["one"], "embeddings", "/v1/embeddings, only for /chat/completions, "),
        ([ToolCall("add")], "completions", "no tool calls"),
        ([httpx.Response(400)], "chat/completions", "HTTPStatusError: Client error '400"),
    ],
)
def test_a_loop_that_fails_without_a_restore_is_reported(model, path, said):
    async def asks_twice(task, http):
        return [await ask(http, "a", path), await ask(http, "b", path)]

    found = failure(asks_twice, model=model)
    assert found.startswith("asks_twice fails")
    assert said in found


def test_a_loop_that_never_calls_the_model_fails_the_check():
    async def idle(task, http):
        return 1

    assert failure(idle, model=[]) == "idle never calls the model"


def test_the_model_may_be_a_function_or_a_script_of_tool_calls():
    async def asks(task, http):
        return [await ask(http, task["say"]), await ask(http, "b")]

    def model(request, number):
        return f"{request['messages'][0]['content']} {number}"

    assert check_loop(asks, {"say": "hi"}, model=model).count("exact") == 2
    calls = [ToolCall("add", n=1), [ToolCall("add", n=1), ToolCall("look")]]
    assert check_loop(asks, {"say": "hi"}, model=calls).count("exact") == 2


@pytest.mark.parametrize("url", ["http://127.0.0.1:9/v1", "https://127.0.0.1:9/openai/v1"])
def test_a_blocking_agent_of_a_job_is_checked_by_name_at_its_own_url(monkeypatch, url):
    monkeypatch.setenv("OPENAI_BASE_URL", url)
    report = check_loop("tests.jobs.drilled_agents:blocking", model=["1", "2"], model_url=url)
    assert (report.loop, report.count("exact")) == ("blocking", 2)


@pytest.mark.parametrize(
    ("commands", "verdict"),
    [
        ("echo >> {new}, echo >> {new}, wc -l < {new}", "ran again"),
        ("echo 1, echo $$, echo 3", "started over"),
        ("echo >> {same}, echo 2, wc -l < {same}; rm {same}", "wrong"),
    ],
)
def test_a_loop_that_runs_again_must_keep_its_replies_and_result(tmp_path, commands, verdict):
    async def agent(task):
        paths = {"new": tmp_path / uuid.uuid4().hex, "same": tmp_path / "same"}
        return await drilled_agents.shell({"commands": commands.format(**paths)})

    check = check_loop if verdict == "ran again" else failure
    assert f"{verdict}: " in str(check(agent, model=MODEL, model_url="http://127.0.0.1:9"))


def test_a_loop_gets_no_keys_but_those_of_its_task():
    async def loop(task, http):
        assert (task, task["generation"]) == ({"n": 1}, 0)
        return await ask(http, "a")

    assert check_loop(loop, {"n": 1}, model=MODEL).count("exact") == 1


def test_a_loop_that_differs_only_in_a_rerun_fails_only_a_strict_check(tmp_path, caplog):
    async def loop(_, http):
        name = uuid.uuid4().hex
        (tmp_path / name).touch()
        (tmp_path / name).unlink()
        return await ask(http, name)

    assert check_loop(loop, model=MODEL).count("started over") == 1
    assert "strict=True" in caplog.text
    failure(loop, model=MODEL, strict=True)


def test_parallel_replies_arrive_in_the_same_order_in_every_run():
    async def summarizes(task, http):
        calls = [asyncio.create_task(ask(http, text)) for text in "abcdef"]
        return await ask(http, str([await reply for reply in asyncio.as_completed(calls)]))

    report = check_loop(summarizes, model=lambda request, _: request["messages"][0]["content"])
    assert report.count("exact") == 7
