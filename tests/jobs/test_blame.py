"""An agent's result stands, unless its sample cannot have caused the failure."""

import asyncio
import itertools
import json
import os
import signal
import uuid
from collections import Counter
from functools import partial

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from quiesce import Job, SetupError, Tool
from quiesce.demo.processes import free_ports
from quiesce.rollouts import read
from tests.jobs import model as model_module
from tests.jobs import scoring_agents
from tests.jobs.model import Model, served, until, wait_until
from tests.jobs.support import finish, python
from tests.jobs.timed_agents import gives_up_on_model, scores_late_reply

pytestmark = pytest.mark.sampled(20)

AGENTS = scoring_agents.__name__
PROBE = "Say OK."
# For a tool that is down for one probe, since a probe that fails during a save is repeated.
RARE_SAVES = {"snapshot_attempt_interval_s": 3600}


@pytest.fixture
def judge():
    with Model().running() as running:
        yield running


def tasks_for(model, count, **fields):
    return [{"name": f"t{n}", "model": model.url, **fields} for n in range(count)]


async def play(folder, model, agent, tasks, **options):
    async with Job(folder / "out", agent=f"{AGENTS}:{agent}", model=model.url, **options) as job:
        return [rollout for [rollout] in await job.play(1, tasks)]


def run(folder, model, agent, *flags):
    """Return the exit code and the rewards of `quiesce run`."""
    line = f"-m quiesce run tasks.jsonl --out out --agent {AGENTS}:{agent} --model {model.url}"
    with python(*line.split(), *flags, cwd=folder) as process:
        code, _, _ = finish(process)
    lines = (folder / "out/results.jsonl").read_text().splitlines()
    return code, [json.loads(line)["reward"] for line in lines]


def resampled(model):
    return {prompt for prompt, _ in model.repeated} - {PROBE}


def refuse(server, status, message, when):
    """Have a server refuse each request for whose prompt and body `when` is true."""

    def answer(_):
        body = server.requests[-1][2]
        is_refused = when(body["messages"][0]["content"], body)
        return JSONResponse({"error": {"message": message}}, status) if is_refused else None

    server.refuse = answer


def http_app(answer):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            await (await answer(Request(scope, receive)))(scope, receive, send)

    return app


@pytest.mark.parametrize("mode", ["stateless", "restart_only"])
async def test_an_error_that_a_sample_causes_in_a_healthy_tool_counts(tmp_path, model, mode):
    runs = Counter()

    async def answer(request):
        if request.method != "POST":
            return Response(status_code=405)
        task = await request.json()
        runs[task["name"]] += 1
        while task["timeout_s"] and not await request.is_disconnected():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        return Response(status_code=task["status"])

    ways = [(200, None), (500, None), (502, None), (504, None), (200, 1)]
    with served(http_app(answer)) as url:
        tasks = tasks_for(model, len(ways), tool=url)
        for task, (status, timeout_s) in zip(tasks, ways, strict=True):
            task.update(status=status, timeout_s=timeout_s)
        rollouts = await play(tmp_path, model, "runs_code", tasks, tools={url: Tool(mode=mode)})
    assert [(it.reward, it.server_error) for it in rollouts] == [(1, False)] + [(0, True)] * 4
    assert set(runs.values()) == {1}
    assert not resampled(model)


async def test_only_the_call_that_keeps_killing_a_tool_is_scored_for_that(tmp_path, model):
    state = Counter()

    async def answer(request):
        crashes = state["crashes"]
        if state["down"]:
            state["down"] -= request.method != "POST"  # It is back after a few probes.
            return Response(status_code=502)
        if request.method == "POST":
            if (await request.json())["name"] == "t0":
                state.update(crashes=1, down=3)
            await asyncio.sleep(0.5 * (state["crashes"] == crashes))
        return Response(status_code=200 if state["crashes"] == crashes else 502)

    with served(http_app(answer)) as url:
        tools = {url: Tool(mode="stateless")}
        rollouts = await play(
            tmp_path, model, "runs_code", tasks_for(model, 6, tool=url), tools=tools
        )
    assert [it.reward for it in rollouts] == [0, 1, 1, 1, 1, 1]
    assert not resampled(model)


def sample_once(monkeypatch, prefix):
    """Have the policy write "x" for the first prompt with that prefix, and never again."""
    texts = iter("x")
    monkeypatch.setattr(
        model_module, "reply_to", lambda it: next(texts, "o") if it[0].startswith(prefix) else "o"
    )


def samples_in(rollout):
    rows = rollout.trajectories
    return b"".join(bytes(itertools.compress(row.completion_ids, row.mask)) for row in rows)


@pytest.mark.parametrize("cause", ["kills", "blocks", "is innocent"])
async def test_a_sample_that_brings_down_a_session_with_varying_output_counts(
    tmp_path, model, monkeypatch, cause
):
    sample_once(monkeypatch, "t0 1")
    state = Counter()

    async def answer(request):
        is_fatal = request.method == "POST" and (await request.json())["code"] == "x"
        if is_fatal and not (cause == "is innocent" and state["crashes"]):
            state.update(crashes=1, down=1)
            while cause == "blocks" and not await request.is_disconnected():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        elif state["down"]:
            state["down"] -= request.method != "POST"  # It is back after a probe.
        else:
            return JSONResponse(uuid.uuid4().hex)
        return Response(status_code=502)

    with served(http_app(answer)) as url:
        tasks = tasks_for(model, 1, tool=url, limit_s=2 if cause == "blocks" else None)
        [rollout] = await play(
            tmp_path, model, "runs_its_replies", tasks, tools={"code": url}, config=RARE_SAVES
        )
    if cause == "is innocent":  # Its replies fit only the outputs of the session that is lost.
        assert (rollout.reward, samples_in(rollout), state["crashes"]) == (1, b"ooo", 1)
    else:
        assert (rollout.reward, samples_in(rollout)) == (0, b"oxo")
        assert (rollout.server_error, model.calls.total(), state["crashes"]) == (True, 3, 3)


@pytest.mark.parametrize(("is_innocent", "runs"), [(False, 3), (True, 2)])
async def test_a_restart_is_no_second_chance_for_such_a_sample(
    tmp_path, model, monkeypatch, is_innocent, runs
):
    sample_once(monkeypatch, "t0 1")
    state = Counter()

    async def answer(request):
        if request.method != "POST":
            return Response(status_code=502 if state.pop("down", 0) else 200)
        code = (await request.json())["code"]
        state[code] += 1
        while (code, state[code]) == ("o", runs) and not await request.is_disconnected():  # noqa: ASYNC110
            await asyncio.sleep(0.05)  # The job stops while it repeats the sample's actions.
        if code == "x" and not (is_innocent and state[code] > 1):
            state["down"] = 1
            return Response(status_code=502)
        return JSONResponse(uuid.uuid4().hex)

    with served(http_app(answer)) as url:
        tasks = tasks_for(model, 1, tool=url)
        start = partial(
            play, tmp_path, model, "runs_its_replies", tasks, tools={"code": url}, config=RARE_SAVES
        )
        first = asyncio.create_task(start())
        await until(lambda: state["o"] == runs)
        first.cancel()
        await asyncio.wait([first])
        [rollout] = await start()
    expected = (1, b"ooo", 2) if is_innocent else (0, b"oxo", 3)
    assert (rollout.reward, samples_in(rollout), state["x"]) == expected


async def test_a_held_failure_outlives_its_worker(tmp_path, model):
    model.holds = lambda prompt, _: prompt.endswith("slow")
    agent = f"{AGENTS}:fails_or_continues"
    async with Job(
        tmp_path, agent=agent, model=model.url, workers=2, concurrency=1, on_error="return"
    ) as job:
        playing = asyncio.create_task(job.play(1, tasks_for(model, 2)))
        await until(lambda: model.held)
        await job.save()
        [error] = {history.error for history in read(tmp_path) if history.error}
        os.kill(int(error.split()[-1]), signal.SIGKILL)
        model.release()
        [[failed], [other]] = await playing
    assert (error in failed.error, other.reward) == (True, 1)


@pytest.mark.parametrize("mode", ["replay", "restart_only"])
async def test_a_sample_that_kills_an_app_with_varying_output_counts(
    tmp_path, model, monkeypatch, mode
):
    sample_once(monkeypatch, "t0 1")
    tools = {"code": Tool(f"{AGENTS}:interpreter", url="http://code.test", mode=mode)}
    tasks = tasks_for(model, 1, tool="http://code.test")
    [it] = await play(tmp_path, model, "runs_its_replies", tasks, tools=tools, on_error="return")
    assert (it.end, samples_in(it), model.calls.total()) == ("crash", b"ox", 2)


@pytest.mark.parametrize("is_frozen", [True, False])
@pytest.mark.parametrize("call", ["wait_for model", "wait_for judge", "aiohttp judge"])
async def test_an_agents_own_time_limit_is_scored_unless_the_server_is_frozen(
    tmp_path, model, judge, call, is_frozen
):
    way, asks = call.split()
    server = {"model": model, "judge": judge}[asks]

    def holds(prompt, _):
        prompts = [body["messages"][0]["content"] for _, _, body in server.requests]
        if is_frozen:  # until a probe has failed
            return "t0" in prompts and prompts.count(PROBE) < 2
        return prompt == "t0"

    server.holds = holds
    tasks = tasks_for(model, 1, judge=judge.url, way=way, asks=asks)
    [rollout] = await play(tmp_path, model, "has_its_own_limit", tasks)
    assert (rollout.reward, rollout.server_error, resampled(model)) == (is_frozen, False, set())


async def test_a_rollout_does_not_run_out_of_time_on_a_frozen_model(tmp_path, model):
    def holds(*_):
        prompts = [body["messages"][0]["content"] for _, _, body in model.requests]
        return "t0" in prompts and prompts.count(PROBE) < 2

    model.holds = holds
    tasks = tasks_for(model, 1, way="timeout_s", asks="model")
    [rollout] = await play(tmp_path, model, "has_its_own_limit", tasks, timeout_s=5)
    assert (rollout.reward, rollout.turns, resampled(model)) == (1, 2, set())


async def test_an_outage_that_the_agent_has_cached_is_not_scored(
    tmp_path, model, judge, monkeypatch
):
    sample_once(monkeypatch, "t0")
    refusals = iter([True])
    refuse(judge, 503, "Busy.", lambda *_: next(refusals, False))
    tasks = tasks_for(model, 1, judge=judge.url)
    [rollout] = await play(tmp_path, model, "caches_its_scores", tasks)
    assert (rollout.reward, rollout.attempts) == (1, 2)


@pytest.mark.parametrize("state", ["app", "url", "step"])
async def test_a_rollout_goes_back_to_a_busy_judge_and_applies_nothing_twice(
    tmp_path, model, judge, state
):
    # The outage lasts until the agent has seen it, and has taken its next turn.
    refuse(judge, 503, "Busy.", lambda prompt, _: prompt == "t0 1" and not model.calls["t0 2", 0])
    with served(scoring_agents.counter) as url:
        tools = {"app": {url: f"{AGENTS}:counter"}, "url": {"counter": url}, "step": {}}[state]
        tasks = tasks_for(model, 2, judge=judge.url, tool=url if tools else "")
        rollouts = await play(tmp_path, model, "counts_and_judges", tasks, tools=tools)
    assert [(it.reward, it.turns, it.attempts) for it in rollouts] == [(6, 3, 1)] * 2
    assert not resampled(model)


async def test_a_rollout_with_state_waits_out_a_brief_outage_of_its_judge(tmp_path, model, judge):
    refusals = iter([True])
    refuse(judge, 429, "Busy.", lambda *_: next(refusals, False))
    tasks = tasks_for(model, 1, judge=judge.url, tool="")
    [rollout] = await play(tmp_path, model, "counts_and_judges", tasks)
    assert (rollout.reward, rollout.ran_again) == (6, False)


@pytest.mark.parametrize("mode", ["replay", "stateless"])
async def test_a_served_apps_error_is_an_outage_only_if_it_says_so(tmp_path, model, mode):
    errors = [(503, {}), (429, {}), (502, {}), (500, {"retry-after": "1"})]
    errors.append((503, {"x-quiesce-outage": "tool_server"}))
    tasks = [
        task | {"status": status, "headers": headers}
        for task, (status, headers) in zip(
            tasks_for(model, len(errors), tool="http://api"), errors, strict=True
        )
    ]
    tools = {"api": Tool(f"{AGENTS}:busy_once", mode=mode)}
    rollouts = await play(tmp_path, model, "runs_code", tasks, tools=tools)
    assert [it.reward for it in rollouts] == [0, 0, 0, 0, 1]


async def test_closing_a_session_does_not_hide_its_outage(tmp_path, model):
    statuses = iter([503])

    async def answer(_):
        return Response(status_code=next(statuses, 200))

    with served(http_app(answer)) as url:
        tasks = tasks_for(model, 1, tool=url, closes=True)
        [rollout] = await play(tmp_path, model, "runs_code", tasks, tools={"code": url})
    assert (rollout.reward, resampled(model)) == (1, set())


async def test_a_rollout_keeps_its_turns_when_a_tool_loses_its_sessions(tmp_path, model, judge):
    calls = Counter()

    async def app(scope, receive, send):
        calls[scope["type"]] += 1
        if calls["http"] in (3, 4):  # the third call, and the probe
            scoring_agents.TOTALS.clear()
            await Response(status_code=502)(scope, receive, send)
        else:
            await scoring_agents.counter(scope, receive, send)

    with served(app) as url:
        tasks = tasks_for(model, 1, judge=judge.url, tool=url)
        [rollout] = await play(tmp_path, model, "counts_and_judges", tasks, tools={"counter": url})
    assert (rollout.reward, rollout.turns, resampled(model)) == (6, 3, set())


async def test_an_agent_renews_its_token_for_the_policy_and_a_judge(tmp_path, model, judge):
    for server in (model, judge):
        server.refuse = lambda it: (
            Response("", 401) if it.headers.get("api-key") == "expired" else None
        )
    rollouts = await play(tmp_path, model, "renews_its_token", tasks_for(model, 4, judge=judge.url))
    assert [(it.reward, it.turns) for it in rollouts] == [(1, 2)] * 4


@pytest.mark.parametrize("key", ["new", "expired"])
async def test_a_cancelled_retry_overcomes_a_401_only_with_a_good_key(tmp_path, model, key):
    def answer(request):
        body = model.requests[-1][2]
        is_held = "user" in body and body["messages"][0]["content"] != PROBE
        is_refused = request.headers["api-key"] == "expired" and not is_held
        return Response("", 401) if is_refused else None

    model.refuse = answer
    model.holds = lambda prompt, _: prompt != PROBE
    playing = play(tmp_path, model, "retries_until_its_limit", tasks_for(model, 1, key=key))
    if key == "expired":
        with pytest.raises(SetupError, match="401"):
            await playing
    else:
        assert [(it.reward, it.end) for it in await playing] == [(0, "result")]


async def test_a_restart_fetches_a_refused_token_again(tmp_path, model, judge):
    judge.refuse = lambda it: Response("", 401) if it.headers["api-key"] == "revoked" else None
    token = tmp_path / "token"
    token.write_text("revoked")
    tasks = tasks_for(model, 1, judge=judge.url, token=str(token))
    with pytest.raises(SetupError):
        await play(tmp_path, model, "fetches_its_token", tasks)
    token.write_text("renewed")
    [rollout] = await play(tmp_path, model, "fetches_its_token", tasks)
    assert (rollout.reward, resampled(model)) == (1, set())


async def test_a_weak_policy_gets_its_failures_and_one_traceback(tmp_path, model, caplog):
    rollouts = await play(tmp_path, model, "needs_json", tasks_for(model, 32), on_error="return")
    assert [(it.end, it.turns) for it in rollouts] == [("agent_error", 1)] * 32
    assert caplog.text.count("Traceback") == 1


def test_a_run_that_a_broken_model_has_stopped_continues_with_a_good_one(
    tmp_path, model, monkeypatch
):
    (tmp_path / "tasks.jsonl").write_text("\n".join(map(json.dumps, tasks_for(model, 8))))
    assert run(tmp_path, model, "needs_json") == (1, [])
    monkeypatch.setattr(model_module, "reply_to", lambda _: '{"reward": 1}')
    code, rewards = run(tmp_path, model, "needs_json")
    assert (code, Counter(rewards)) == (3, {1: 1, None: 7})
    assert json.loads((tmp_path / "out/summary.json").read_text())["resampled"] == 1


@pytest.mark.parametrize("limit", ["wait", "wait_for"])
async def test_a_job_that_a_slow_model_has_stopped_continues_with_a_fast_one(
    tmp_path, model, monkeypatch, limit
):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = tasks_for(model, 8, limit=limit)
    job = partial(Job, tmp_path, agent=gives_up_on_model, model=model.url, on_error="return")
    model.holds = lambda prompt, _: prompt != PROBE
    with pytest.raises(SetupError, match="too slow"):
        async with job() as stopped:
            await stopped.play(1, tasks)
    model.release()
    async with job() as repaired:
        groups = await repaired.play(1, tasks)
    assert [(it.reward, it.row["resampled"]) for [it] in groups] == [(1, 1)] * 8


@pytest.mark.parametrize("limit", ["wait", "wait_for"])
async def test_the_repair_of_a_grader_is_no_second_chance_for_a_late_reply(
    tmp_path, model, monkeypatch, limit
):
    monkeypatch.setenv("OPENAI_BASE_URL", f"{model.url}/v1")
    tasks = tasks_for(model, 8, limit=limit, repair=str(tmp_path / "repair"))
    options = {"agent": scores_late_reply, "model": model.url, "on_error": "return"}
    model.holds = lambda prompt, _: prompt != PROBE
    with pytest.raises(SetupError, match="FileNotFoundError"):
        async with Job(tmp_path / "out", **options) as stopped:
            await stopped.play(1, tasks)
    model.release()
    (tmp_path / "repair").touch()
    async with Job(tmp_path / "out", **options) as repaired:
        assert [it.reward for [it] in await repaired.play(1, tasks)] == [0] * 8


@pytest.mark.parametrize("refused", ["every prompt", "one prompt", "a field of the judge"])
async def test_refusals_are_scored_unless_every_first_call_gets_one(
    tmp_path, model, judge, refused
):
    if refused == "a field of the judge":
        refuse(judge, 400, "Not with that.", lambda _, body: "temperature" in body)
    else:
        prefix = "t" if refused == "every prompt" else "t0"
        refuse(model, 400, "Not with that context size.", lambda it, _: it.startswith(prefix))
    tasks = tasks_for(model, 4, judge=judge.url)
    if refused != "one prompt":
        with pytest.raises(SetupError, match="Not with that"):
            await play(tmp_path, model, "scores_refusals", tasks, on_error="return")
        model.refuse = judge.refuse = lambda _: None
    rollouts = await play(tmp_path, model, "scores_refusals", tasks, on_error="return")
    assert [it.reward for it in rollouts] == [refused != "one prompt", 1, 1, 1]


async def test_no_refusal_that_has_stopped_a_job_is_scored_beside_later_tasks(
    tmp_path, model, judge
):
    refuse(model, 400, "Not with that context size.", lambda *_: True)
    tasks = tasks_for(model, 16, judge=judge.url)
    with pytest.raises(SetupError):
        await play(tmp_path, model, "scores_refusals", tasks, concurrency=2)
    assert "t15" not in str(model.requests)
    model.refuse = lambda _: None
    rollouts = await play(tmp_path, model, "scores_refusals", tasks, concurrency=2)
    assert [it.reward for it in rollouts] == [1] * 16


@pytest.mark.parametrize("cause", ["an empty account", "a bug"])
async def test_a_refused_first_call_stands_after_a_stop_for_another_cause(
    tmp_path, model, judge, cause
):
    refuse(model, 400, "The model produced invalid content.", lambda prompt, _: prompt == "t0")
    if cause == "a bug":  # The agent cannot read this reply.
        judge.refuse = lambda _: JSONResponse({})
    else:
        refuse(judge, 402, "Pay first.", lambda *_: True)
    tasks = tasks_for(model, 9, judge=judge.url)
    more = {"concurrency": 1, "on_error": "retry"}
    with pytest.raises(SetupError):
        await play(tmp_path, model, "scores_refusals", tasks, **more)
    model.refuse = judge.refuse = lambda _: None
    rollouts = await play(tmp_path, model, "scores_refusals", tasks, **more)
    assert [it.reward for it in rollouts] == [0] + [1] * 8


async def test_a_refused_sampling_field_stops_the_job_until_it_is_repaired(tmp_path, model, judge):
    refuse(model, 400, "Not with that.", lambda _, body: "top_k" in body)
    tasks = tasks_for(model, 1, judge=judge.url)
    with pytest.raises(SetupError, match=r"Not with that.*Check `sampling`"):
        await play(tmp_path, model, "scores_refusals", tasks, sampling={"top_k": 5})
    rollouts = await play(tmp_path, model, "scores_refusals", tasks, sampling={"top_p": 0.5})
    assert [it.reward for it in rollouts] == [1]


REFUSALS = {
    "a documented limit": ("The prompt is too long.", lambda it, _: it.startswith("t"), 1),
    "an unknown limit": ("No.", lambda it, _: len(it.split()) > 5, 1),
    "a setting": ("No.", lambda _, body: "tools" in body, 1),
    "a quoted field": ("Unknown tool: get_temperature", lambda it, _: it.startswith("t"), 0),
    "a quoted limit": ("Unknown tool: get_context_size", lambda it, _: it.startswith("t"), 0),
    "a forced tool call": ("No.", lambda _, body: "tool_choice" in body, 0),
    "a sample": ("No.", lambda it, _: it.startswith("t"), 0),
    "every sample": ("The model produced invalid content.", lambda *_: True, 0),
}


@pytest.mark.parametrize("cause", REFUSALS)
async def test_a_saved_refusal_stands_only_if_a_sample_may_have_caused_it(
    tmp_path, model, judge, cause
):
    message, when, reward = REFUSALS[cause]
    refuse(model, 400, message, when)
    judge.holds = lambda *_: True
    tasks = tasks_for(model, 2, judge=judge.url)
    options = {"agent": f"{AGENTS}:grades_slowly", "model": model.url}
    for count in (1, 2):
        async with Job(tmp_path / "out", concurrency=count, **options) as job:
            playing = asyncio.create_task(job.play(1, tasks))
            await until(lambda count=count: f"'t{count - 1}'" in str(judge.requests))
            playing.cancel()
            await asyncio.wait([playing])
        model.refuse = lambda _: None
    judge.release()
    rollouts = await play(tmp_path, model, "grades_slowly", tasks)
    assert [it.reward for it in rollouts] == [reward, 1]


@pytest.mark.parametrize("is_repaired", [True, False])
async def test_refusals_of_every_task_are_not_scored_after_an_interruption(
    tmp_path, model, judge, is_repaired
):
    refuse(model, 400, "Not with that context size.", lambda prompt, _: prompt != "t3")
    model.holds = lambda prompt, _: prompt == "t3"
    tasks = tasks_for(model, 4, judge=judge.url)
    agent = f"{AGENTS}:scores_refusals"
    async with Job(tmp_path / "out", agent=agent, model=model.url, concurrency=1) as job:
        playing = asyncio.create_task(job.play(1, tasks))
        await asyncio.to_thread(wait_until, lambda: "'t3'" in str(model.requests))
        playing.cancel()
        await asyncio.wait([playing])
    model.holds = lambda *_: False
    if not is_repaired:
        refuse(model, 400, "Not with that context size.", lambda *_: True)
        with pytest.raises(SetupError):
            await play(tmp_path, model, "scores_refusals", tasks)
    model.refuse = lambda _: None
    assert {it.reward for it in await play(tmp_path, model, "scores_refusals", tasks)} == {1}


def test_rescoring_waits_for_a_busy_judge(tmp_path, model, judge):
    (tmp_path / "tasks.jsonl").write_text(json.dumps(*tasks_for(model, 1, judge=judge.url)))
    assert run(tmp_path, model, "has_no_judge") == (0, [0.5])
    refusals = iter([True] * 4)
    refuse(judge, 503, "Busy.", lambda *_: next(refusals, False))
    assert run(tmp_path, model, "scores_refusals", "--rescore") == (0, [1])
    assert next(refusals, None) is None


async def stop_at_held_call(model, job):
    """Run a job until the model holds one of its calls, and then stop it."""
    playing = asyncio.create_task(job)
    await until(lambda: model.held)
    playing.cancel()
    await asyncio.wait([playing])
    await until(lambda: not model.held)
    model.release()


@pytest.mark.parametrize("has_gateway", [False, True])
async def test_a_restored_rollout_reaches_its_mirror(tmp_path, model, has_gateway):
    async def answer(status, _):
        return Response("hit" if status == 200 else "", status)

    mirror_app, gateway_app = (http_app(partial(answer, status)) for status in (200, 502))
    with served(mirror_app) as mirror, served(gateway_app) as gateway:
        servers = [gateway if has_gateway else f"http://127.0.0.1:{free_ports(1)[0]}", mirror]
        tasks = tasks_for(model, 1, servers=servers)
        tools = {url: url for url in servers}
        model.holds = lambda prompt, _: prompt == "hit 2"
        await stop_at_held_call(model, play(tmp_path, model, "has_mirror", tasks, tools=tools))
        [rollout] = await play(tmp_path, model, "has_mirror", tasks, tools=tools)
    assert (rollout.reward, resampled(model)) == (1, set())


async def test_a_restored_rollout_that_notes_a_failure_reaches_its_mirror(tmp_path, model):
    statuses = {"primary": 200, "mirror": 200}

    async def answer(name, _):
        return Response("hit", statuses[name])

    primary_app, mirror_app = (http_app(partial(answer, name)) for name in statuses)
    with served(primary_app) as primary, served(mirror_app) as mirror:
        notes = "http://notes.invalid"
        tasks = tasks_for(model, 1, servers=[primary, mirror], notes=notes)
        tools = {primary: primary, mirror: mirror, notes: scoring_agents.counter}
        model.holds = lambda prompt, _: prompt == "hit 2"
        await stop_at_held_call(model, play(tmp_path, model, "notes_tries", tasks, tools=tools))
        statuses["primary"] = 502
        [rollout] = await play(tmp_path, model, "notes_tries", tasks, tools=tools)
    assert (rollout.reward, resampled(model)) == (1, set())


async def test_an_outage_that_reaches_a_session_costs_a_restored_rollout_no_turn(tmp_path, model):
    errors = []

    async def search(request):
        return Response("", errors.pop() if errors and request.method == "POST" else 200)

    with served(http_app(search)) as url:
        notes = "http://notes.invalid"
        tasks = tasks_for(model, 1, search=url, notes=notes)
        tools = {url: url, notes: Tool(scoring_agents.counter, url=notes, mode="replay")}
        model.holds = lambda prompt, _: prompt.startswith("2 ")
        await stop_at_held_call(model, play(tmp_path, model, "notes_searches", tasks, tools=tools))
        errors.append(503)
        [rollout] = await play(tmp_path, model, "notes_searches", tasks, tools=tools)
    assert (rollout.reward, errors) == (1, [])
    assert {prompt: n for (prompt, _), n in model.calls.items()} == {"0 1": 1, "1 2": 1, "2 3": 1}


@pytest.mark.parametrize("status", [502, 503])
async def test_a_wait_for_a_judge_does_not_shorten_that_for_a_tool(tmp_path, model, judge, status):
    calls = Counter()

    async def search(request):
        """Fail the rerun's first search, and the probe after it."""
        calls[request.method] += 1
        is_down = calls["POST"] == 4 and calls["failed"] < 2
        calls["failed"] += is_down
        return Response("", status if is_down else 200)

    refuse(judge, 503, "Overloaded", lambda *_: calls["POST"] < 4)
    with served(http_app(search)) as url:
        notes = "http://notes.invalid"
        tasks = tasks_for(model, 1, search=url, notes=notes, judge=judge.url)
        tools = {url: url, notes: Tool(scoring_agents.echo, url=notes, mode="replay")}
        [rollout] = await play(tmp_path, model, "judges_searches", tasks, tools=tools)
    assert (rollout.reward, model.calls.total()) == (1, 3)
