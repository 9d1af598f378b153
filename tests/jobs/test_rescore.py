"""`quiesce run --rescore`: after a grader is fixed, the rewards are those of a fresh run."""

import json
import textwrap

import pytest
from starlette.responses import JSONResponse

from quiesce.run.results_file import ResultsFile
from quiesce.run.summary import BatchSummary
from tests.jobs.model import Model, reply_to, wait_until
from tests.jobs.run_folder import PROGRAM, Folder
from tests.jobs.support import finish
from tests.sandboxes import needs_bubblewrap

AGENT = """
import asyncio, os, random, subprocess, time, uuid
import httpx, quiesce.gym
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

FACTOR, IS_FIXED = {factor}, {factor} > 1
URL, JUDGE, totals = os.environ.get("OPENAI_BASE_URL"), os.environ["JUDGE"], {{}}

async def add(request):
    subprocess.run(["true"])  # A rescoring rebuilds the session despite this effect.
    session = request.headers["x-quiesce-rollout"]
    totals[session] = totals.get(session, 0) + (await request.json())["n"]
    return JSONResponse(totals[session])

async def score(request):
    return JSONResponse(FACTOR * totals[request.headers["x-quiesce-rollout"]])

tool = Starlette(routes=[Route(f"/{{f.__name__}}", f, methods=["POST"]) for f in (add, score)])

@quiesce.gym.step
def scaled(number):
    return FACTOR * number

def post(url, **body):
    return httpx.post(url, json=body, timeout=None).raise_for_status().json()

async def apost(url, **body):
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        return (await http.post(url, json=body)).raise_for_status().json()

async def ask(text, url=URL, model="m"):
    reply = await apost(f"{{url}}/chat/completions", model=model, messages=[{{"content": text}}])
    return int(reply["choices"][0]["message"]["content"])

def blocking(text):
    reply = post(f"{{URL}}/chat/completions", model="m", messages=[{{"content": text}}])
    return FACTOR * int(reply["choices"][0]["message"]["content"])

async def run(task):
    kind = task["kind"]
    if kind == "thread":
        return await asyncio.to_thread(blocking, kind)
    if kind == "early_step":
        return scaled(await ask(kind)) + 0 * await ask("more")
    if kind == "random":
        await ask(f"{{random.random()}} {{uuid.uuid4()}} {{quiesce.step(time.time)()}}")
    if kind == "prompt":
        await ask(f"{{kind}} {{FACTOR}}")
    if kind.startswith("moved"):
        url = {{"host": JUDGE, "beside": URL, "tool": "http://judge/v1"}}[kind.split()[1]]
        await ask(kind)
        verdict = await ask(kind, url, "judge")
        return verdict + (0 * await ask("more") if "early" in kind else 0)
    number = await ask(kind)
    if kind == "typo":
        return FACTOR * number if IS_FIXED else task["anwser"]
    if kind == "key":
        return task["factor"] * number
    if kind == "halfway":
        if task["generation"] and not IS_FIXED:
            raise KeyError("bug")
        return task["factor"] * number + 0 * await ask("more")
    if kind == "step":
        return scaled(number)
    if kind == "process":
        return int(subprocess.check_output(["expr", str(FACTOR), "*", str(number)]))
    if kind == "tool":
        await apost("http://tool/add", n=number)
        await ask("more")
        return await apost("http://tool/score")
    if kind == "same_judge":
        await ask("the same question", JUDGE)
    if kind == "other_judge":
        await ask(f"question {{FACTOR}}", JUDGE)
    if kind == "judge_beside":
        await ask(f"question {{FACTOR}}", model="judge")
    if kind == "longer" and IS_FIXED:
        while True:
            try:
                await ask("more")
            except Exception:
                await asyncio.sleep(0.01)
    if kind == "shorter" and not IS_FIXED:
        await ask("more")
    if kind == "crash" and IS_FIXED:
        os._exit(1)
    return FACTOR * number
"""
EXACT = [
    *("plain", "typo", "key", "thread", "random", "step", "process", "tool"),
    *("same_judge", "other_judge", "judge_beside"),
]
REFUSED = ["prompt", "longer", "shorter"]
OPTIONS = ("--agent", "graded:run", "--tool", "tool=graded:tool")


def rewards(folder):
    return {json.loads(one["task"])["kind"]: one["reward"] for one in folder.results()}


def start_and_fix(folder, judge, kinds):
    """Play these kinds of task with a wrong grader, fix that, and return how to run again."""

    def write(factor):
        folder.write([{"kind": kind, "factor": factor if kind == "key" else 1} for kind in kinds])
        (folder.path / "graded.py").write_text(AGENT.format(factor=factor))

    def run(*more):
        return folder.run("--keep-going", *more, agent=OPTIONS, env={"JUDGE": f"{judge.url}/v1"})

    write(1)
    code, _, err = run()
    assert code in (0, 3), err
    write(10)
    return run


def calls_to_policy(model):
    return sum(body["model"] == "m" for *_, body in model.requests)


def test_every_kind_of_grader_is_run_again_and_the_model_never(tmp_path, model):
    folder = Folder(tmp_path, model)
    with Model().running() as judge:
        run = start_and_fix(folder, judge, [*EXACT, *REFUSED])
        before, calls = (folder.out / "results.jsonl").read_text(), calls_to_policy(model)
        code, out, err = run("--rescore", "--trained-model", "m")
        assert code == 3, err
        assert rewards(folder) == {
            **{kind: 10 * int(reply_to([kind])) for kind in EXACT},
            **{kind: int(reply_to([kind])) for kind in REFUSED},
        }, out
        assert (calls_to_policy(model), judge.repeated) == (calls, set())
        assert ("question 10", 0) in judge.calls
        assert (folder.out / "results.1.jsonl").read_text() == before
        summary = json.loads((folder.out / "summary.json").read_text())
        assert sorted(summary["agent_digests"].values()) == [len(REFUSED), len(EXACT)]
        assert f"NOT RESCORED {len(REFUSED)} rollouts" in out

        listed = json.loads(folder.quiesce("rollouts", "out", "--json")[1])
        assert [one["reward"] for one in listed] == list(rewards(folder).values())
        assert run()[0] == 1  # Some results are still those of the old agent.
        assert calls_to_policy(model) == calls
        lines = (folder.out / "results.jsonl").read_text().splitlines(keepends=True)
        kept = [line for line in lines if json.loads(line)["task_index"] < len(EXACT)]
        (folder.out / "results.jsonl").write_text("".join(kept))
        code, _, err = run("--limit", str(len(EXACT) + 1))  # The next task would never end.
        assert code == 0, err  # It accepts the corrected answer key.
        assert set(kept) < set((folder.out / "results.jsonl").read_text().splitlines(keepends=True))


def test_a_judge_at_another_address_is_asked(tmp_path, model):
    folder = Folder(tmp_path, model)
    places = ("host", "beside", "tool")
    kinds = [f"moved {place} {when}" for place in places for when in ("early", "last")]
    folder.write([{"kind": kind} for kind in kinds])
    (tmp_path / "graded.py").write_text(AGENT.format(factor=1))

    def run(server, judge, *more):
        folder.model = server
        tool = f"judge={judge.url}"
        agent = *OPTIONS[:2], "--trained-model", "m", "--tool", tool
        with Model().running() as host:
            host.refuse = judge.refuse
            code, out, err = folder.run(*more, agent=agent, env={"JUDGE": f"{host.url}/v1"})
        assert code == 0, out + err
        return rewards(folder)

    with Model().running() as old, Model().running() as new, Model().running() as beside:
        verdict = {"choices": [{"message": {"content": "77"}, "finish_reason": "stop"}]}
        new.refuse = beside.refuse = lambda _: JSONResponse(verdict)
        first = run(model, old)
        calls = calls_to_policy(model)
        assert run(beside, new, "--rescore") == dict.fromkeys(kinds, 77)
        assert run(model, old, "--rescore") == first
    assert (calls_to_policy(model), calls_to_policy(beside)) == (calls, 0)


def test_a_changed_task_file_is_rescored_and_retried_without_a_wrong_reward(tmp_path, model):
    folder = Folder(tmp_path, model)

    def run(factor, second_task, *more):
        folder.write([{"kind": "halfway", "factor": factor}, {"kind": "key", **second_task}])
        (tmp_path / "graded.py").write_text(AGENT.format(factor=factor))
        return folder.run("-n", 2, *more, agent=OPTIONS[:2], env={"JUDGE": ""})

    task = {"id": "a", "factor": 1}
    assert run(1, task, "--keep-going")[0] == 3
    calls = calls_to_policy(model)
    ResultsFile(folder.out, BatchSummary(2), retry_failed=True).close()  # a retry that has stopped
    assert run(10, task, "--rescore", "--trained-model", "large")[0] == 2
    # Another task with the same prompt has moved to the second place.
    _, out, err = run(10, {"id": "b", "factor": 7}, "--rescore")
    fixed = 10 * int(reply_to(["halfway"]))
    unchanged = [int(reply_to(["key"]))] * 2
    assert [one["reward"] for one in folder.results()] == [fixed, None, *unchanged], out + err
    assert calls_to_policy(model) == calls
    code, _, err = run(10, task, "--retry-failed")
    assert code == 0, err
    assert [one["reward"] for one in folder.results()] == [fixed, fixed, *unchanged]
    assert calls_to_policy(model) == calls + 2


@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["early_step", "crash"])
def test_what_a_rescoring_could_not_reach_is_reported(tmp_path, model, kind):
    folder = Folder(tmp_path, model)
    run = start_and_fix(folder, model, [kind, "tool"])
    code, out, err = run("--rescore")
    right = {name: 10 * int(reply_to([name])) for name in (kind, "tool")}
    assert rewards(folder) == right | {kind: right[kind] / 10}, out + err
    if kind == "crash":
        assert (code, "NOT RESCORED 1 " in out) == (3, True)
    else:
        assert "--rerun-tools" in out
        code, out, err = run("--rescore", "--rerun-tools")
        assert (code, rewards(folder)) == (0, right), out + err
    assert {call for call in model.repeated if call[0] != "more"} == set()


def test_a_rescoring_reports_a_task_that_has_lost_its_only_line(tmp_path, model):
    folder = Folder(tmp_path, model)
    run = start_and_fix(folder, model, ["plain", "step"])
    results = folder.out / "results.jsonl"
    results.write_bytes(results.read_bytes().replace(b"p0_g0", b"p0\0g0"))
    assert run("--rescore")[0] == 3
    assert rewards(folder) == {"step": 10 * int(reply_to(["step"]))}


def test_an_unfinished_run_is_rescored_twice_and_then_continues(tmp_path, model):
    folder = Folder(tmp_path, model)
    options = {"agent": OPTIONS[:2], "env": {"JUDGE": ""}}
    (tmp_path / "graded.py").write_text(AGENT.format(factor=1))
    unfinished = {"kind": "halfway", "factor": 1}
    folder.write([unfinished, {"kind": "key", "factor": 1}])
    model.holds = lambda prompt, turn: prompt == "more"
    with folder.start(**options) as process:
        wait_until(lambda: model.held and (folder.out / "results.jsonl").read_text())
        process.terminate()
        finish(process)
    model.release()
    for factor in (10, 100):
        folder.write([unfinished, {"kind": "key", "factor": factor}])
        assert folder.run("--rescore", **options)[0] == 0
        assert rewards(folder) == (rescored := {"key": factor * int(reply_to(["key"]))})
    assert folder.run(**options)[0] == 0
    assert rewards(folder) == rescored | {"halfway": int(reply_to(["halfway"]))}
    assert model.repeated <= {("more", 0)}


TERMINAL_AGENT = """
    import os, httpx

    async def run(task, terminal):
        messages = [{"content": "begin"}]
        async with httpx.AsyncClient(base_url=os.environ["OPENAI_BASE_URL"]) as http:
            for _ in range(3):
                reply = await http.post("/chat/completions", json={"messages": messages})
                messages.append(reply.json()["choices"][0]["message"])
                result = await terminal.exec(f"echo {messages[-1]['content']} | tee -a numbers")
                messages.append({"content": result.output})
        return (await terminal.exec("test $(wc -l < numbers) = LINES")).code == 0
"""


@needs_bubblewrap
@pytest.mark.sampled(1)
@pytest.mark.parametrize("kind", ["program", "terminal", "forkable terminal"])
def test_a_check_runs_again_on_the_files_that_the_agent_left(tmp_path, model, kind):
    folder = Folder(tmp_path, model)
    (tmp_path / "repo").mkdir()
    (tmp_path / "repo" / "agent.py").write_text(PROGRAM)
    folder.write([{"task": "a"}])
    found = []
    for lines, more in [("4", ()), ("3", ("--rescore",))]:
        source = textwrap.dedent(TERMINAL_AGENT).replace("LINES", lines)
        (tmp_path / f"graded{lines}.py").write_text(source)
        program = ("--command", "python agent.py {task}")
        program += ("--check", f"test $(wc -l < numbers) = {lines}")
        agent = program if kind == "program" else ("--agent", f"graded{lines}:run")
        agent += () if kind == "terminal" else ("--forkable", "sandbox")
        code, out, err = folder.run("--image", "repo", *more, agent=agent)
        assert code == 0, out + err
        found.append(folder.results()[0]["reward"])
    assert (found, model.repeated) == ([0, 1], set())


CACHING_AGENT = """
import asyncio, os, httpx

FACTOR, cache = int(os.environ["FACTOR"]), {}

async def ask(text):
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
        reply = await http.post(url, json={"model": "m", "messages": [{"content": text}]})
    return int(reply.json()["choices"][0]["message"]["content"])

async def cached(text):
    if text not in cache:
        cache[text] = await ask(text)
    return cache[text]

async def before(task):
    return FACTOR * await ask(f"{await cached('cached prompt')} {task['n']}")

async def after(task):
    return FACTOR * await ask(str(task["n"])) * await cached("cached rubric")

async def shared_task(task):
    number = await ask(str(task["n"]))
    if not cache:
        cache["task"] = asyncio.create_task(ask("cached rubric"))
    return FACTOR * number * await cache["task"]
"""


@pytest.mark.parametrize(
    ("agent", "first", "second"),
    [("before", 1, 2), ("after", 2, 1), ("shared_task", 1, 2)],
)
def test_an_agent_that_caches_a_call_in_each_process_loses_no_score(
    tmp_path, model, agent, first, second
):
    async def sample_anew(scope, receive, send):
        message = {"role": "assistant", "content": str(len(model.requests))}
        choice = {"index": 0, "message": message, "finish_reason": "stop"}
        await JSONResponse({"choices": [choice]})(scope, receive, send)

    def run(factor, *more):
        options = ("--agent", f"caching:{agent}", "--concurrency", 2)
        code, out, err = folder.run(*more, agent=options, env={"FACTOR": str(factor)})
        assert code == (3 if "NOT RESCORED" in out else 0), out + err
        return {row["id"]: row["reward"] for row in folder.results()}

    if agent == "before":  # Each process gets another prompt.
        model.refuse = lambda _: sample_anew
    folder = Folder(tmp_path, model)
    folder.write([{"n": n} for n in range(8)])
    (tmp_path / "caching.py").write_text(CACHING_AGENT)
    old = run(1, "--workers", first)
    requests = len(model.requests)
    new = run(10, "--workers", second, "--rescore")
    assert all(new[name] in (reward, 10 * reward) for name, reward in old.items())
    assert len(model.requests) == requests
