"""A setting that both entry points have takes the same text, and has the same effect."""

import asyncio
import inspect
import json
import shutil
from itertools import groupby
from types import SimpleNamespace

import pytest
from attrs import asdict

from quiesce import Job
from quiesce.cli import COMMANDS, main
from quiesce.cli.command import parser_of
from quiesce.jobs.lifecycle.runtime import BACKEND
from quiesce.jobs.shared_settings import REQUIRED, SHARED
from quiesce.object_store import BucketStore
from quiesce.run.settings import BatchSettings
from tests.jobs.limited_agents import (
    catches_everything,
    judged_at_each_turn,
    never_stops,
    never_stops_async,
)
from tests.jobs.model import Model, until
from tests.jobs.run_folder import Folder
from tests.jobs.support import finish, python, saved_turns

# One start has all settings, because a start for each would take minutes.
pytestmark = pytest.mark.xdist_group("shared_settings")
ENTRY_POINTS = ["job", "run"]
MAX_TURNS = 2
AGENT = """
from tests.jobs.limited_agents import probe

async def play(task):
    return {{"reward": {reward}, **await probe(task)}}
"""
TASKS = [{"name": "stops", "turns": MAX_TURNS}, {"name": "goes on", "turns": MAX_TURNS + 1}]


def cluster_given(start):
    """Return the cluster that reaches the backend, without starting anything."""

    def refuse(store, specs, cluster):
        raise LookupError(cluster)

    token = BACKEND.set(refuse)
    try:
        with pytest.raises(LookupError) as raised:
            start()
    finally:
        BACKEND.reset(token)
    return raised.value.args[0]


async def play_job(folder, bucket, *, rescore):
    job = Job(
        BucketStore(bucket, staging=folder.out),
        agent=f"{folder.path}/graded.py:play",
        model=folder.model.url,
        api_key="the-models-key",
        policy_options={"model_name": "policy-2"},
        trained_models="policy*",
        sampling={"temperature": 0.25},
        agent_options={"call_retries": False, "fast_restore": True},
        tools={"counter": "tests.jobs.agents:counter"},
        clock="real",
        group_size=2,
        timeout_s="30m",
        max_turns=MAX_TURNS,
        failed_reward=-3,
        rescore=rescore,
        concurrency=1,
        workers=2,
        config={"keep_latest": "7"},
    )
    async with job:
        rollouts = [rollout for group in await job.play(1, TASKS) for rollout in group]
        rows = [(it.end, it.turns, it.attempts, it.result) for it in rollouts]
        return rows, job.metrics()["reward/mean"]


async def play_run(folder, bucket, *, rescore):
    line = (
        f"--bucket {bucket} --api-key-env KEY --model-name policy-2 --trained-model policy* "
        "--sampling temperature=0.25 --no-call-retries --fast-restore "
        "--tool counter=tests.jobs.agents:counter --clock real --samples 2 --timeout 30m "
        f"--max-turns {MAX_TURNS} --failed-reward -3 --concurrency 1 --workers 2 "
        "--config keep_latest=7"
    ) + " --rescore" * rescore
    options = {"agent": ("--agent", "graded.py:play"), "env": {"KEY": "the-models-key"}}
    code, _, err = await asyncio.to_thread(folder.run, *line.split(), **options)
    assert code == 3, err
    rows = [
        (row["end"], row["turns"], row["attempts"], json.loads(row["result"]))
        for row in folder.results()
    ]
    return rows, json.loads((folder.out / "summary.json").read_text())["mean_reward"]


@pytest.fixture(scope="module", params=ENTRY_POINTS)
def seen(request, tmp_path_factory):
    path = tmp_path_factory.mktemp(request.param)
    bucket = path / "bucket"
    bucket.mkdir()
    play = play_job if request.param == "job" else play_run
    with Model().running() as model:
        folder = Folder(path, model)
        folder.write(TASKS)
        (path / "graded.py").write_text(AGENT.format(reward=1))
        rows, mean = asyncio.run(play(folder, bucket.as_uri(), rescore=False))
        (path / "graded.py").write_text(AGENT.format(reward=1.5))
        rescored, _ = asyncio.run(play(folder, bucket.as_uri(), rescore=True))
    out = str(path / "other")
    line = f"run {path}/tasks.jsonl --agent os:getenv --model {model.url} --out {out} --ray head:1"
    starts = {
        "job": lambda: Job(out, agent="os:getenv", model=model.url, cluster="head:1"),
        "run": lambda: main(line.split()),
    }
    calls = [(headers, body) for _, headers, body in model.requests if body["model"] != "judge"]
    return SimpleNamespace(
        **rows[0][-1],
        rows=rows,
        mean=mean,
        rescored=rescored,
        out=folder.out,
        manifest=json.loads(max((bucket / "snapshots").iterdir()).read_text()),
        headers=calls[0][0],
        bodies=[body for _, body in calls],
        cluster=cluster_given(starts[request.param]),
    )


EFFECTS = {
    "--out": lambda seen: list(seen.out.glob("snapshot_*")),
    "--bucket": lambda seen: seen.manifest["files"],
    "--agent": lambda seen: seen.reward == 1,
    "--model": lambda seen: len(seen.bodies) == 4 * MAX_TURNS,
    "--api-key-env": lambda seen: seen.headers["authorization"] == "Bearer the-models-key",
    "--model-name": lambda seen: seen.bodies[0]["model"] == "policy-2",
    "--trained-model": lambda seen: seen.rows[0][:2] == ("result", MAX_TURNS),
    "--sampling": lambda seen: seen.bodies[0]["temperature"] == 0.25,
    "--no-call-retries": lambda seen: not seen.retries_calls,
    "--tool": lambda seen: seen.tool == {"total": 7},
    "--fast-restore": lambda seen: seen.restores_fast,
    "--clock": lambda seen: seen.tool_clock == "real",
    "--samples": lambda seen: len(seen.rows) == 2 * len(TASKS),
    "--timeout": lambda seen: seen.limit_s == 1800,
    "--max-turns": lambda seen: seen.rows[2:] == [("max_turns", MAX_TURNS, 1, None)] * 2,
    "--failed-reward": lambda seen: seen.mean == -1,
    "--rescore": lambda seen: (
        seen.rescored[0][-1]["reward"] == 1.5 and seen.rescored[2:] == seen.rows[2:]
    ),
    "--concurrency": lambda seen: (
        len(list(groupby(body["messages"][0]["content"] for body in seen.bodies))) == 4
    ),
    "--workers": lambda seen: "agent/1" in (seen.out / "attempts.jsonl").read_text(),
    "--ray": lambda seen: seen.cluster.address == "head:1",
    "--config": lambda seen: seen.manifest["config"]["keep_latest"] == 7,
}


@pytest.mark.parametrize("flag", SHARED)
def test_a_setting_has_the_same_effect_under_both(seen, flag):
    assert EFFECTS[flag](seen), seen


def test_the_table_has_the_defaults_of_both():
    arguments = inspect.signature(Job).parameters
    actions = parser_of(
        next(each for each in COMMANDS if each.name == "run")
    )._option_string_actions
    stored = asdict(BatchSettings())
    for flag, setting in SHARED.items():
        default = arguments[setting.argument].default
        if flag != "--bucket":
            expected = REQUIRED if default is inspect.Parameter.empty else default
            assert setting.job_default == (None if expected == {} else expected), flag
        if isinstance(setting.run_default, int | float) and flag != "--concurrency":
            assert setting.run_default == stored.get(actions[flag].dest, actions[flag].default)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("entry_point", "agent"), [("job", never_stops), ("run", never_stops_async)]
)
async def test_turns_count_across_a_restore_from_a_bucket(tmp_path, model, entry_point, agent):
    folder = Folder(tmp_path, model)
    (tmp_path / "bucket").mkdir()
    bucket = (tmp_path / "bucket").as_uri()
    name = f"{agent.__module__}:{agent.__name__}"
    tasks = [{"name": "early"}, {"name": "late"}]
    folder.write(tasks)
    flags = "--bucket", bucket, "--max-turns", "3"
    model.holds = lambda prompt, turn: (prompt, turn) == ("late/0", 2)

    def job():
        store = BucketStore(bucket, staging=folder.out)
        return Job(store, agent=name, model=model.url, max_turns=3)

    def is_halfway():
        return model.held and saved_turns(folder.out) == [2]

    if entry_point == "job":
        async with job() as first:
            playing = asyncio.create_task(first.play(1, tasks))
            await until(is_halfway)
            playing.cancel()
    else:
        with folder.start(*flags, agent=("--agent", name)) as process:
            await until(lambda: is_halfway() and folder.results())
            process.terminate()
            await asyncio.to_thread(process.communicate)
    shutil.rmtree(folder.out)
    model.release()

    if entry_point == "job":
        async with job() as second:
            ended = [(it.end, it.turns, it.attempts) for [it] in await second.play(1, tasks)]
    else:
        code, _, err = await asyncio.to_thread(folder.run, *flags, agent=("--agent", name))
        assert code == 3, err
        ended = [(row["end"], row["turns"], row["attempts"]) for row in folder.results()]
    assert ended == [("max_turns", 3, 1)] * 2
    assert (len(model.calls), model.repeated) == (6, set())


@pytest.mark.parametrize("place", ["agent", "subtask", "new tasks", "thread", "event loop"])
async def test_the_turn_limit_ends_an_agent_that_catches_everything(tmp_path, model, place):
    tasks = [{"name": place}, {"name": "stops"}]
    options = {"max_turns": 2, "workers": 1}
    async with Job(tmp_path, agent=catches_everything, model=model.url, **options) as job:
        ended = [(it.end, it.turns) for [it] in await job.play(1, tasks)]
        [[later]] = await job.play(2, [{"name": "later"}])
    assert ended == [("max_turns", 2), ("result", 1)]
    assert later.reward == 1


async def test_saved_rollouts_follow_a_changed_turn_limit_and_replay_with_their_own(
    tmp_path, model
):
    tasks = [{"name": "task"}]
    agent = f"{judged_at_each_turn.__module__}:{judged_at_each_turn.__name__}"
    options = {"trained_models": "policy", "keep_rollouts": True}
    ended = []
    for max_turns in (2, 2, 3):
        async with Job(
            tmp_path, agent=agent, model=model.url, max_turns=max_turns, **options
        ) as job:
            [[rollout]] = await job.play(1, tasks)
        ended.append((rollout.end, rollout.turns, len(model.requests)))
        if len(ended) == 1:
            line = "-m", "quiesce", "replay", ".", "--loop", agent, "--json"
            with python(*line, cwd=tmp_path) as replay:
                code, out, err = await asyncio.to_thread(finish, replay)
            assert (code, "same_result" in out) == (0, True), out + err
    assert ended[0] == ended[1]
    assert [each[:2] for each in ended[1:]] == [("max_turns", 2), ("result", 3)]
