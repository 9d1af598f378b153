"""In a job, a failed call waits, stops the job or reaches its agent, by its cause."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import socket
import ssl
import urllib.error
import urllib.request

import httpx
import pytest
from starlette.responses import JSONResponse, Response

from quiesce.checks import virtual_time
from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import blame, wire
from quiesce.replay.context import current_run
from quiesce.servers.agent import withholding
from quiesce.servers.http.listening import serving
from quiesce.servers.runs import retries
from quiesce.servers.runs.calls import CallSender
from quiesce.servers.runs.probes import ServiceHealth
from quiesce.servers.runs.server import RunServer
from quiesce.storage.journal.unrecorded import PROCESS
from tests.gym_world import GymHarness, code, fence
from tests.harness.model import MockModel
from tests.unit.quiesce.servers.agent.retry_world import (
    CHAT,
    KEY,
    NO_CREDIT,
    World,
    failing,
)

LIMIT_TOO_LARGE = "'max_tokens' or 'max_completion_tokens' is too large"
OLLAMA_FAILED = "an error was encountered while running the model"
PROBE = "Say OK."
HOSTS = ["policy", "tools", "elsewhere", "episode", "unsaved"]


def answered(model):
    return [asked for asked in model.asked if PROBE not in str(asked)]


def play(*arguments, **options):
    """Return the reply of one run, and the prompts that the provider has received."""

    async def main():
        world = World(*arguments, **options)
        return await world.run(), world.upstream.prompts

    return virtual_time.run(main())


@pytest.mark.parametrize(
    ("status", "error", "meaning"),
    [
        (400, "You have reached your specified API usage limits.", "setup"),
        (429, '{"type": "insufficient_quota"}', "setup"),
        (429, '{"code": "credit_balance_exhausted"}', "setup"),
        (200, '{"code": "server_is_overloaded"}', "try_later"),
        (429, 'You exceeded your current quota", "status": "RESOURCE_EXHAUSTED"', "try_later"),
        (429, 'Request too large for m", "code": "rate_limit_exceeded"', "request"),
        (404, "The model `m` does not exist.", "setup"),
        (429, "Your team has either used all available credits or reached its limit.", "setup"),
        (429, "No deployments available - crossed budget", "setup"),
        (400, "There are no healthy deployments for this model", "try_later"),
        (200, '{"code": "image_too_large"}', "request"),
        (400, "Bad arguments: except ConnectionError", "unknown"),
        (403, "m requires moderation.", "request"),
        (500, 'Failed to parse tool call", "type": "server_error"', "request"),
        (400, "EngineDeadError", "try_later"),
        (200, "CAPACITY_REACHED", "try_later"),
        (200, '{"code": 402}', "setup"),
        (400, '{"type": "invalid_request_error"}', "unknown"),
        (500, "Internal Server Error", "unknown"),
        (500, '{"type": "server_error", "message": "Expecting a delimiter"}', "unknown"),
        (504, "Gateway Timeout", "unknown"),
        (500, "Cannot parse the call tell(text=we hit a rate limit", "unknown"),
        (500, "Retraction host KV pool exhausted. Aborting the request.", "try_later"),
        (500, "Out of memory even after retracting all other requests", "request"),
        (529, '{"type": "overloaded_error", "message": "Try a smaller context size"}', "try_later"),
        (429, '"type": "rate_limit_error", "error_code": "enforced_spend_limit_reached"', "setup"),
        (429, 'prepayment credits are depleted", "status": "RESOURCE_EXHAUSTED"', "setup"),
    ],
)
def test_an_errors_type_and_words_count_before_its_status(status, error, meaning):
    assert blame.blame_for(status, error) == meaning


def test_retry_after_outranks_words_and_statuses_but_not_typed_codes():
    assert blame.blame_for(402, "Insufficient credits", has_retry_after=True) == "try_later"
    assert blame.blame_for(429, '{"code": "insufficient_quota"}', has_retry_after=True) == "setup"


def test_generated_text_is_no_error():
    reply = {"error": None, "content": [{"input": {"error": "overloaded"}}, {"text": "error"}]}
    assert blame.error_in(200, json.dumps(reply).encode()) is None


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("error", [(503, "Down."), (200, "Overloaded"), ("stream", "Overloaded")])
def test_a_call_waits_out_an_outage_without_using_time_or_delaying_a_save(tmp_path, host, error):
    async def main():
        world = World(tmp_path, host, lambda _: error if world.upstream.asked else None)
        running = asyncio.create_task(world.run())
        await asyncio.sleep(100)
        await world.save(fence(1))
        await world.release(fence(1))
        assert not running.done()
        world.error_for = lambda _: None
        reply = await running
        calls = 4 if host == "unsaved" else 3  # A new session gets the first call again.
        assert (reply.result, reply.error, len(answered(world.upstream))) == (
            [200] * 3,
            None,
            calls,
        )

    virtual_time.run(main())


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("error", [NO_CREDIT, (400, "Your plan."), (500, "Your"), (503, "Your")])
def test_a_broken_set_up_suspends_the_run_until_it_is_repaired(tmp_path, monkeypatch, host, error):
    monkeypatch.setattr(retries, "MAX_WAIT_S", 100)

    async def main():
        world = World(tmp_path, host, lambda _: error if world.upstream.asked else None)
        response = await world.start()
        assert code(response) == (409, wire.NEEDS_REPAIR)
        assert "Your" in response.json()["error"]["cause"]
        assert KEY not in response.text
        world.error_for = lambda _: None
        reply = await world.run(attempt_index=1, expect="recovery")
        calls = 4 if host == "unsaved" else 3  # A new session gets the first call again.
        assert (reply.result, reply.error, len(answered(world.upstream))) == (
            [200] * 3,
            None,
            calls,
        )

    virtual_time.run(main())


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ((429, "Request too large"), None),
        ((403, "Not this one."), None),
        ((500, "Oops."), None),
        ((502, "Bad gateway"), None),
        ((504, "Too slow"), None),
        ((503, "Not this one."), "task_error"),
        (NO_CREDIT, "task_error"),
    ],
)
def test_an_error_that_only_one_request_gets_goes_to_its_agent(tmp_path, host, error, kind):
    reply, prompts = play(tmp_path, host, {"b": error}.get)
    assert reply.error_kind == kind
    if kind is None:
        assert (reply.result, prompts.count("b")) == ([200, error[0], 200], 1)
        assert host == "episode" or ("server_error" in reply.resumptions) == (error[0] >= 500)


@pytest.mark.parametrize("error", [(400, "prompt is too long"), (403, "No."), (500, "Oops.")])
def test_a_bad_first_task_fails_alone_and_is_not_sampled_again(tmp_path, error):
    reply, prompts = play(tmp_path, "policy", {"a": error}.get, raises=True)
    assert (reply.error_kind, prompts.count("a")) == (
        "agent_error" if error[0] == 500 else "task_error",
        1,
    )


@pytest.mark.parametrize(
    ("paths", "kind"),
    [
        (["/v1/responses", "/v1/messages", CHAT], None),
        ([CHAT, "/tokenize", "/extra"], None),
        ([CHAT, "/v1/responses"], wire.NEEDS_REPAIR),
    ],
)
async def test_an_agent_may_try_a_route_and_fall_back(tmp_path, paths, kind):
    error = (await World(tmp_path, "policy", {}.get, paths=paths).start()).json()["error"]
    assert (error and error["code"]) == kind


@pytest.mark.parametrize("waits_for_start", [True, False])
def test_only_a_job_waits_for_a_server_that_has_never_answered(tmp_path, waits_for_start):
    async def main():
        ready_s = now_s() + 20

        def refuse(_):
            if now_s() < ready_s:
                raise httpx.ConnectError("refused")

        world = World(tmp_path, "elsewhere", refuse, waits_for_start=waits_for_start)
        assert (await world.start()).status_code == (200 if waits_for_start else 409)

    virtual_time.run(main())


async def test_a_client_whose_socket_is_closed_after_a_reply_gets_probes(tmp_path):
    errors = {"a": [(503, "")], "b": [(403, "No.")] * 99}
    judge = MockModel(before=failing(lambda prompt: (errors.get(prompt) or [None]).pop()))

    def ask(prompt):
        body = json.dumps({"messages": [{"content": prompt}]}).encode()
        try:
            response = urllib.request.urlopen(url + CHAT, body)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status

    async def loop(task, http):
        return [await asyncio.to_thread(ask, prompt) for prompt in "aab"]

    async with serving(judge.app, 0) as url:
        world = GymHarness(tmp_path, loop, agent={"call_retries": True, "waits_for_start": False})
        assert (await world.run()).result == [503, 200, 403]
    assert judge.prompts == ["a", "a", "b", PROBE]


def test_a_stateless_tool_is_waited_for_until_that_was_in_vain(tmp_path):
    errors = {"a": [(429, "")], "b": [(429, "")] * 99, "c": [(429, "")]}
    reply, _ = play(
        tmp_path, "tools", lambda prompt: (errors[prompt] or [None]).pop(), paths=["/search"] * 3
    )
    assert reply.result == [200, 429, 429]


def play_loop(root, loop, answer, mode, beside=None):
    """Play a loop whose model, judge and tool all call `answer` with the prompt first."""

    async def main():
        world = World(root, "unsaved" if mode == "unsaved" else "tools", lambda _: None)
        world.agent._loop = loop
        world.before = answer
        if beside is not None:
            await beside(world)
        return await world.run(), world.upstream.prompts

    return virtual_time.run(main())


async def send(http, url, prompt):
    return await http.post(url, json={"model": "m", "messages": [{"content": prompt}]})


@pytest.mark.parametrize("url", [f"http://policy{CHAT}", f"http://tools{CHAT}"])
@pytest.mark.parametrize("cause", ["a freeze", "the sample", "a slow server"])
def test_a_cancelled_call_is_scored_unless_its_server_is_frozen(tmp_path, url, cause):
    async def loop(_, http):
        await send(http, f"http://policy{CHAT}", "a")
        try:
            return (await asyncio.wait_for(send(http, url, "b"), 10)).status_code
        except TimeoutError:
            return 0

    thaws_s = []

    async def answer(prompt):
        thaws_s.extend([now_s() + 100] * (prompt == "b"))
        if cause == "a freeze" and thaws_s:
            await asyncio.sleep(thaws_s[0] - now_s())
        elif prompt == "b" or (cause == "a slow server" and prompt == PROBE):
            await asyncio.sleep(15)

    reply, prompts = play_loop(tmp_path, loop, answer, "stateless")
    assert (reply.result, reply.error) == (200 if cause == "a freeze" else 0, None)
    assert (prompts.count("a"), prompts.count("b")) == (1, 1 if cause == "the sample" else 2)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_reply_to_another_call_takes_the_place_of_a_probe(tmp_path, is_frozen):
    async def loop(_, http):
        await send(http, f"http://policy{CHAT}", "a")
        other = asyncio.create_task(send(http, f"http://policy{CHAT}", "b"))
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(send(http, f"http://policy{CHAT}", "c"), 2)
        await other

    thaws_s = []

    async def answer(prompt):
        thaws_s.extend([now_s() + 100 * is_frozen] * (prompt == "b"))
        await asyncio.sleep(max(3, thaws_s[0] - now_s() if thaws_s else 0))

    _, prompts = play_loop(tmp_path, loop, answer, "stateless")
    assert (PROBE in prompts, prompts.count("c")) == (is_frozen, 1 + is_frozen)


def test_a_rollout_goes_back_to_a_tools_outage_although_it_has_moved_on(tmp_path):
    async def loop(_, http):
        statuses = []
        for prompt in "ab":
            await send(http, f"http://policy{CHAT}", f"turn {prompt}")
            statuses.append((await send(http, "http://tools/search", prompt)).status_code)
        return statuses

    errors = {"a": Response(status_code=503)}

    async def answer(prompt):
        return errors.pop(prompt, None)

    reply, prompts = play_loop(tmp_path, loop, answer, "unsaved")
    assert (reply.result, prompts.count("turn a"), prompts.count("turn b")) == ([200, 200], 1, 1)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("crashes", [1, 2, 3])
def test_a_sample_is_tried_again_although_its_session_answers_differently(
    tmp_path, monkeypatch, crashes, is_restarted
):
    run = RunServer.run

    def run_with_only_the_journal(server, request):
        server._router.retries.setbacks.clear()
        return run(server, request)

    if is_restarted:
        monkeypatch.setattr(RunServer, "run", run_with_only_the_journal)

    async def loop(_, http):
        output = (await send(http, "http://tools/search", "time")).text
        await send(http, f"http://policy{CHAT}", f"turn {output}")
        return (await send(http, "http://tools/search", "run")).status_code

    crashes_s = []

    async def probe(*_):
        return 502 if crashes_s and now_s() < crashes_s[-1] + 3 else 200

    monkeypatch.setattr(CallSender, "_send_probe", probe)  # The tool's own process would answer.

    async def answer(prompt):
        if prompt == "run" and len(crashes_s) < crashes:
            crashes_s.append(now_s())
            return Response(status_code=502)
        return Response(str(now_s())) if prompt == "time" else None

    reply, prompts = play_loop(tmp_path, loop, answer, "unsaved")
    turns = sum(prompt.startswith("turn") for prompt in prompts)
    assert (reply.result, reply.turns, turns) == ((502, 1, 1) if crashes == 3 else (200, 1, 2))


def test_a_sample_that_a_working_tool_keeps_turning_away_is_not_drawn_again(tmp_path):
    async def loop(_, http):
        output = (await send(http, "http://tools/search", "time")).text
        await send(http, f"http://policy{CHAT}", f"turn {output}")
        return [(await send(http, "http://tools/search", it)).status_code for it in ("site", "end")]

    async def answer(prompt):
        status = 429 if prompt == "site" else 200
        return None if prompt.startswith("turn") else Response(str(now_s()), status)

    reply, prompts = play_loop(tmp_path, loop, answer, "unsaved")
    assert (reply.result, sum(prompt.startswith("turn") for prompt in prompts)) == ([429, 200], 1)


def test_a_session_that_is_gone_after_its_server_was_down_is_not_scored(tmp_path):
    async def loop(_, http):
        await send(http, "http://tools/search", "open")
        await send(http, f"http://policy{CHAT}", "turn")
        return (await send(http, "http://tools/search", "run")).status_code

    errors = {"run": Response(status_code=404)}
    health = []

    async def fail():
        return 502

    async def answer(prompt):
        if prompt == "turn":  # Meanwhile another rollout's probe fails.
            await asyncio.sleep(1)
            await health[0].status(fail)
            await asyncio.sleep(10)
        return errors.pop(prompt, None)

    async def note_health(world):
        health.append(world.agent._router.retries.health_of("tools"))

    reply, prompts = play_loop(tmp_path, loop, answer, "unsaved", note_health)
    assert (reply.result, prompts.count("turn")) == (200, 1)


def test_a_snapshot_during_a_probe_does_not_let_a_frozen_judge_be_scored(tmp_path):
    async def loop(_, http):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(send(http, f"http://tools{CHAT}", "a"), 10)

    async def main():
        world = World(tmp_path, "tools", lambda _: None)
        world.agent._loop = loop
        world.before = lambda _: asyncio.sleep(100)
        running = world.start()
        await asyncio.sleep(15)
        [run] = world.agent._runs()
        [entry] = run.record().entries
        await running
        return entry.outcome.verdict

    assert virtual_time.run(main()) == "outage"


async def test_only_one_rollout_at_a_time_has_a_call_on_trial(tmp_path):
    router = World(tmp_path, "tools", lambda _: None).agent._router
    assert [await router.take_trial_lease(name) for name in "aba"] == [True, False, True]
    router.return_trial_lease("a")
    while not await router.take_trial_lease("b"):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


def test_a_call_to_a_session_is_not_repeated(tmp_path, caplog):
    errors = {"b": (503, "")}
    reply, prompts = play(tmp_path, "tools", errors.get, paths=["/search"] * 3, mode="restart_only")
    assert (reply.error_kind, prompts) == (None, ["a", "b", "c"])
    assert "are repeated" not in caplog.text


@pytest.mark.parametrize(("failing", "last_kind"), [("c", None), ("abc", "tool_server")])
async def test_a_status_that_a_working_tool_always_gives_is_scored(tmp_path, failing, last_kind):
    errors = dict.fromkeys(failing, (429, ""))
    world = World(tmp_path, "tools", errors.get, paths=["/search"] * 3, mode="restart_only")
    kinds = [(await world.run(attempt_index=n, lineage=n)).error_kind for n in range(3)]
    assert kinds == ["tool_server", "tool_server", last_kind]


@pytest.mark.parametrize("words", ["AuthenticationError", "rate limit", "context length"])
def test_a_prompt_that_an_error_quotes_decides_nothing_and_is_not_logged(tmp_path, caplog, words):
    prompt = f'Fix the "{words}"\nin my café app.'
    errors = {prompt: (500, f"Cannot render {prompt!r}")}
    reply, prompts = play(tmp_path, "policy", errors.get, prompts=[prompt])
    assert (reply.error_kind, prompts.count(prompt)) == (None, 1)
    assert "Cannot render" in caplog.text
    assert words not in caplog.text


def test_a_first_task_with_an_error_of_the_set_up_does_not_stop_the_others(tmp_path):
    reply, _ = play(tmp_path, "policy", {"a": NO_CREDIT}.get)
    assert reply.error_kind == "task_error"
    assert KEY not in reply.error


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("status", [500, 502, 504])
def test_an_error_that_a_probe_gets_too_is_waited_out(tmp_path, host, status):
    errors = iter([None] + [(status, "Oops.")] * 20)
    reply, _ = play(tmp_path, host, lambda _: next(errors, None))
    assert (reply.result, reply.error) == ([200] * 3, None)
    assert "server_error" not in reply.resumptions


@pytest.mark.parametrize("host", HOSTS)
def test_a_call_that_brings_a_recovered_server_down_again_is_an_outcome(tmp_path, host):
    crashes_s = []

    def error_for(prompt):
        is_down = crashes_s and now_s() < crashes_s[-1] + 20
        if prompt == "b" and not is_down:
            crashes_s.append(now_s())
        return (502, "Bad gateway") if is_down or prompt == "b" else None

    reply, _ = play(tmp_path, host, error_for, prompts="ab")
    assert (reply.result, reply.error, len(crashes_s)) == ([200, 502], None, retries.STRIKES)


def test_a_turn_that_fails_at_the_end_of_an_outage_is_repeated(tmp_path):
    statuses = iter([200, 400, 400, 400, 400, 400])
    errors = {400: (400, "No.")}
    assert (
        play(tmp_path, "policy", lambda _: errors.get(next(statuses, 200)))[0].result == [200] * 3
    )


@pytest.mark.parametrize("probe_fails_in", ["a", "b"])
@pytest.mark.parametrize(
    ("status", "takes_s", "result"),
    [(500, 2, 500), (400, 2, 400), (500, 0.1, 200), (400, 0.1, 200), (504, 2, 200)],
)
def test_an_old_probe_excuses_only_a_request_that_may_have_been_lost(
    tmp_path, probe_fails_in, status, takes_s, result
):
    async def fail():
        return status

    async def main():
        errors = {"b": (status, "Oops.")}
        world = World(tmp_path, "policy", lambda prompt: errors.pop(prompt, None), prompts="ab")
        health = ServiceHealth()
        world.agent._router.retries.health_of = lambda *_: health

        async def answer(prompt):
            if errors and prompt == probe_fails_in:  # It is another rollout's probe.
                await asyncio.sleep(0.1)
                await health.status(fail)
            await asyncio.sleep(takes_s * (prompt == "b"))

        world.before = answer
        return await world.run()

    assert virtual_time.run(main()).result == [200, result]


def test_a_model_may_be_missing_for_a_moment(tmp_path):
    errors = iter([None] + [(404, "The model `m` does not exist.")] * 4)
    assert play(tmp_path, "policy", lambda _: next(errors, None))[0].result == [200] * 3


@pytest.mark.parametrize("error", [httpx.ReadTimeout(""), TimeoutError(), ssl.SSLEOFError()])
@pytest.mark.parametrize("is_down", [True, False])
def test_a_judge_that_does_not_answer_is_scored_only_if_it_answers_others(tmp_path, error, is_down):
    tries = itertools.count()

    def stall(prompt):
        if 0 < next(tries) < 9 if is_down else prompt == "b":
            raise error

    reply, _ = play(tmp_path, "elsewhere", stall)
    assert (reply.result, reply.error_kind) == (
        ([200] * 3, None) if is_down else (None, "agent_error")
    )


def test_a_pause_does_not_count_as_waiting(tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "MAX_WAIT_S", 30)

    async def main():
        world = World(tmp_path, "policy", lambda _: (429, ""))
        running = asyncio.create_task(world.run())
        await asyncio.sleep(1)
        await world.save(fence(1))
        await asyncio.sleep(40)
        await world.release(fence(1))
        await asyncio.sleep(1)
        world.error_for = lambda _: None
        assert (await running).result == [200] * 3

    virtual_time.run(main())


@pytest.mark.parametrize(
    ("path", "falls_back", "kind"),
    [(CHAT, False, wire.WITHHELD), (CHAT, True, None), ("/telemetry", False, None)],
)
async def test_a_judge_that_refuses_a_blocking_client_is_not_scored(
    tmp_path, monkeypatch, path, falls_back, kind
):
    monkeypatch.setattr(withholding, "FIRST_PAUSE_S", 0)
    body = json.dumps({"messages": [{"content": "a"}]}).encode()

    def ask():
        with pytest.raises(urllib.error.URLError):
            urllib.request.urlopen(f"http://127.0.0.1:{unused.getsockname()[1]}{path}", body)
        if falls_back:
            urllib.request.urlopen(url + path, body).close()

    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        async with serving(MockModel().app, 0) as url:
            world = GymHarness(
                tmp_path,
                lambda *_: asyncio.to_thread(ask),
                agent={"call_retries": True, "waits_for_start": False},
            )
            error = (await world.start()).json()["error"]
            assert (error and error["code"]) == kind


def test_a_lack_of_memory_that_only_one_request_meets_is_its_outcome(tmp_path):
    reply, _ = play(tmp_path, "policy", {"b": (500, "CUDA out of memory")}.get)
    assert (reply.result, reply.error) == ([200, 500, 200], None)


@pytest.mark.parametrize("falls_back", [True, False])
async def test_a_judges_certificate_stops_a_blocking_client_that_has_no_fallback(
    tmp_path, monkeypatch, falls_back
):
    body = {"messages": [{"content": "a"}]}

    def refuse(*_):
        raise ssl.SSLCertVerificationError("certificate verify failed")

    async def loop(task, http):
        url = f"https://127.0.0.1:{listener.getsockname()[1]}{CHAT}"
        with pytest.raises(urllib.error.URLError):
            await asyncio.to_thread(urllib.request.urlopen, url, json.dumps(body).encode())
        if falls_back:
            await http.post(f"http://policy{CHAT}", json=body)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        world = GymHarness(tmp_path, loop, agent={"call_retries": True})
        monkeypatch.setattr(ssl.SSLSocket, "do_handshake", refuse)
        error = (await world.start()).json()["error"]
    assert (error and error["code"]) == (None if falls_back else wire.NEEDS_REPAIR)


@pytest.mark.parametrize(
    ("errors", "is_unsampled"),
    [
        ([(400, "1 validation error")] * 4, True),
        ([(400, "1 validation error")] * 3, False),
        ([(400, "1 validation error"), (429, "Slow down.")] * 4, True),
        ([(400, "The context length is 8.")], True),
        ([(400, "This model's maximum context length is 8 tokens.")], True),
        ([(400, "The input (9 tokens) is longer than the model's context length.")], True),
        ([(400, "The decoder prompt (length 9) is longer than the maximum model length")], True),
        ([(400, f"{LIMIT_TOO_LARGE}: 9. This model's maximum context length is 8")], True),
        ([(400, "Requested token count exceeds the model's maximum context length of 8")], True),
        ([(400, "Input length (9 tokens) exceeds the maximum allowed length (8 tokens).")], True),
        ([(400, "Input validation error: `inputs` tokens + `max_new_tokens` must be <= 8")], True),
        ([(400, "The input token count (9) exceeds the maximum number of tokens allowed")], True),
        ([(400, "This endpoint's maximum context length is 8 tokens.")], True),
        ([(400, "input length and `max_tokens` exceed context limit: 5 + 4 > 8")], True),
        ([(400, "The model called an unknown tool: get_context_length")], False),
        ([(400, "Cannot parse the call say(The input is too long)")], False),
        ([(400, "Unknown tool context length")], False),
        ([(400, "The model called an unknown tool: get_temperature")], False),
        ([(400, "Reached context length, without mid-generation context overflow")], False),
    ],
)
async def test_a_first_refusal_is_unsampled_only_on_evidence(tmp_path, errors, is_unsampled):
    left = iter(errors)
    reply = await World(
        tmp_path, "policy", lambda _: next(left, None), paths=[CHAT], prompts="a"
    ).run()
    assert (reply.result, reply.is_unsampled) == ([400], is_unsampled)


QUOTES = [
    "The model called an unknown tool: get_temperature",
    "The model called a tool with an unknown argument: temperature",
    "The model called an unknown tool: get_logprobs",
    "The model called the unknown tool slow_down",
    "The model called the unknown tool 'authentication error'",
    "Unknown tool out of memory",
    "slow_down is not a tool",
    "Request failed during generation: Unknown tool out of memory",
    "Cannot parse the call say(out of memory)",
    "Cannot parse `float values are not JSON compliant`",
    'Cannot parse the arguments {"code": "rate_limit_exceeded"',
    "litellm.APIError: OpenAIException - Invalid call: We have crossed budget",
]


@pytest.mark.parametrize("message", QUOTES)
@pytest.mark.parametrize("status", [400, 500, "stream"])
@pytest.mark.parametrize("prompts", ["b", "ab"])
def test_an_error_that_quotes_a_sample_is_its_outcome(tmp_path, prompts, status, message):
    policy = {"tokens": "wanted", "sampling": {"temperature": 1, "top_k": 5}}
    errors = {"b": (status, message)}
    reply, sent = play(tmp_path, "policy", errors.get, prompts=prompts, policy=policy)
    assert reply.result[-1] == (200 if status == "stream" else status)
    assert (reply.error, reply.is_unsampled, sent.count("b")) == (None, False, 1)


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("name", ["get_logprobs", "top_k"])
def test_a_busy_probe_does_not_show_that_a_field_is_refused(tmp_path, status, name):
    errors = {"b": [(400, f"Unknown tool: {name}")], PROBE: [(status, "Busy.")]}
    reply, sent = play(
        tmp_path,
        "policy",
        lambda prompt: (errors[prompt] or [None]).pop(),
        prompts="b",
        policy={"tokens": "wanted", "sampling": {"top_k": 0}},
    )
    assert (reply.result, sent.count("b")) == ([400], 1)


@pytest.mark.parametrize("host", ["tools", "elsewhere"])
def test_a_judges_error_that_quotes_a_sample_is_its_outcome(tmp_path, host):
    reply, prompts = play(tmp_path, host, {"b": (400, "Invalid label: slow_down")}.get)
    assert (reply.result, reply.error, prompts.count("b")) == ([200, 400, 200], None, 1)


async def test_a_quote_is_no_outage_where_calls_are_not_repeated(tmp_path):
    async def loop(_, http):
        return (await send(http, f"http://policy{CHAT}", "a")).status_code

    model = MockModel(before=failing({"a": (400, "Unknown tool: slow_down")}.get))
    reply = await GymHarness(tmp_path, loop, model, {"tokens": "given"}).run()
    assert (reply.result, reply.error) == (400, None)


@pytest.mark.parametrize(
    ("message", "failures"),
    [
        ("Retraction host KV pool exhausted. Aborting the request.", 1),
        ("Internal server error: CUDA error: out of memory", 1),
        ("Request failed during generation: Server error: CUDA out of memory.", 1),
        ("llama runner process has terminated: CUDA error: out of memory", 1),
        (f"{OLLAMA_FAILED}: CUDA error\nCUDA error: out of memory", 1),
        ("Our servers are currently overloaded. Please try again later.", 1),
        ("litellm.InternalServerError: AnthropicException - Overloaded. Handle with it.", 1),
        ("An error occurred (ThrottlingException) when calling InvokeModel: Wait.", 1),
        ('litellm.APIError: AnthropicError - {"error": {"type": "overloaded_error"}}. Model=m', 1),
        ("You passed in model=m. There are no healthy deployments for this model", 60),
    ],
)
@pytest.mark.parametrize("status", [400, 500])
def test_a_call_waits_on_the_servers_own_words_or_while_probes_fail(
    tmp_path, status, message, failures
):
    errors = iter([None] + [(status, message)] * failures)
    reply, _ = play(tmp_path, "policy", lambda _: next(errors, None))
    assert (reply.result, reply.error) == ([200] * 3, None)


def sampled_world(root, is_refused, own, **policy):
    """Its agent makes one call with its `own` fields, and the model refuses some bodies."""

    async def before(request):
        body = await request.json()
        names = is_refused(body)
        return JSONResponse({"error": {"message": f"Refused {names}."}}, 400) if names else None

    async def loop(_, http):
        body = {"model": "m", "messages": [{"content": "a"}], **own}
        return (await http.post(f"http://policy{CHAT}", json=body)).status_code

    policy = {"tokens": "given", **policy}
    return GymHarness(root, loop, MockModel(before=before), policy, {"call_retries": True})


@pytest.mark.parametrize("owner", ["job", "run"])
@pytest.mark.parametrize("own", [{}, {"temperature": 1}, {"thinking": True}])
@pytest.mark.parametrize("words", ["temperature", "it", "with 1 validation error"])
def test_refused_sampling_needs_a_repair_whatever_the_error_says(tmp_path, owner, own, words):
    def is_refused(body):
        return body.get("temperature") == 0.5 and own.keys() <= body.keys() and words

    async def main():
        sampling = {"sampling": {"temperature": 0.5}}
        world = sampled_world(tmp_path, is_refused, own, **sampling if owner == "job" else {})
        if owner == "run":
            assert (await world.run("training")).result == 200
        return await world.start(**sampling if owner == "run" else {})

    response = virtual_time.run(main())
    assert code(response) == (409, wire.NEEDS_REPAIR)
    assert "Check `sampling`" in response.text


@pytest.mark.parametrize(
    ("own", "policy", "run"),
    [
        ({"top_k": 9}, {"sampling": {"top_k": 5}}, {}),
        ({"top_k": 9}, {}, {"sampling": {"top_k": 5}}),
        ({}, {"sampling": {"top_k": 0}}, {}),
        ({"model": "old"}, {"model_name": "m"}, {}),
    ],
)
def test_a_probe_lacks_the_refused_fields_that_its_turn_lacked(tmp_path, own, policy, run):
    def is_refused(body):
        if body.get("top_k", 5) != 5 or body["model"] != "m":
            return "top_k or model"
        return body["messages"][0]["content"] == "a" and "the sample"

    async def main():
        return await sampled_world(tmp_path, is_refused, own, **policy).run(**run)

    reply = virtual_time.run(main())
    assert (reply.result, reply.error, reply.is_unsampled) == (400, None, False)


@pytest.mark.parametrize(("refuses_fields", "status"), [(True, 200), (False, 400)])
def test_a_request_with_effects_is_probed_without_them(tmp_path, refuses_fields, status):
    sent = []

    def is_refused(body):
        sent.append(body)
        is_at_fault = body.get("logprobs") if refuses_fields else "conversation" in body
        return is_at_fault and "unknown argument logprobs"

    world = sampled_world(tmp_path, is_refused, {"conversation": "c"}, tokens="wanted")
    assert virtual_time.run(world.run()).result == status
    assert refuses_fields or sum("conversation" in body for body in sent) == 1


def test_a_rerun_reaches_the_fallback_for_a_judge_that_is_still_out(tmp_path):
    errors = {"first": (503, "Overloaded"), "c": NO_CREDIT}

    async def loop(_, http):
        calls = [("policy", "a"), ("tools", "first"), ("tools", "backup"), ("policy", "c")]
        statuses = []
        for host, name in calls:
            body = {"model": name, "messages": [{"content": "j" if host == "tools" else name}]}
            statuses.append((await http.post(f"http://{host}{CHAT}", json=body)).status_code)
        return statuses

    class WithFallback(World):
        _loop = staticmethod(loop)

        async def _before(self, request):
            error = errors.get((await request.json())["model"])
            return error and JSONResponse({"error": {"message": error[1]}}, error[0])

    async def main():
        world = WithFallback(tmp_path, "unsaved", None)
        assert code(await world.start())[1] == wire.NEEDS_REPAIR
        del errors["c"]
        return (await world.start(expect="recovery")).json()

    assert virtual_time.run(main())["result"] == [200, 503, 200, 200]


def test_a_call_that_lost_to_its_hedge_loses_again_and_costs_no_wait(tmp_path):
    errors = {"c": NO_CREDIT}

    async def loop(_, http):
        async def ask(host, name, after_s=0):
            await asyncio.sleep(after_s)
            body = {"model": name, "messages": [{"content": "j" if host == "tools" else name}]}
            return (await http.post(f"http://{host}{CHAT}", json=body)).status_code

        current_run().note_unrecorded(PROCESS, "starts a process")
        await ask("policy", "a")
        first = asyncio.create_task(ask("tools", "first"))
        hedge = await asyncio.create_task(ask("tools", "backup", after_s=3))
        first.cancel()
        return [hedge, await ask("policy", "c")]

    class WithHedge(World):
        _loop = staticmethod(loop)

        async def _before(self, request):
            name = (await request.json())["model"]
            await asyncio.sleep(10 if name == "first" and "c" in errors else 0)
            error = errors.get(name)
            return error and JSONResponse({"error": {"message": error[1]}}, error[0])

    async def main():
        world = WithHedge(tmp_path, "tools", None)
        assert code(await world.start())[1] == wire.NEEDS_REPAIR
        errors["first"] = 503, "Overloaded"
        del errors["c"]
        # Another rollout has done without that judge, so this one gets its error at once.
        world.agent._router.retries.with_fallback.add("The server tools")
        began_s = now_s()
        reply = (await world.start(expect="recovery")).json()
        return reply["result"], now_s() - began_s

    result, waited_s = virtual_time.run(main())
    assert result == [200, 200]
    assert waited_s < withholding.FIRST_PATIENCE_S


def test_all_waits_for_an_unsaved_tool_count_towards_its_repair(tmp_path, monkeypatch):
    async def probe(*_, **__):
        return 502

    async def main():
        monkeypatch.setattr(CallSender, "_probe", probe)
        world = World(tmp_path, "unsaved", lambda prompt: (502, "") if prompt == "b" else None)

        async def loop(_, http):
            await send(http, f"http://policy{CHAT}", "a")
            await send(http, "http://tools/search", "b")

        world.agent._loop = loop
        began_s = now_s()
        return code(await world.start())[1], now_s() - began_s

    reason, waited_s = virtual_time.run(main())
    assert reason == wire.NEEDS_REPAIR
    assert waited_s < 2 * retries.MAX_WAIT_S
