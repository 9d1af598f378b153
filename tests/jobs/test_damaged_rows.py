"""Damage to the row log costs the rollouts that it has hit, and never their tasks (F12.5)."""

import asyncio
import itertools
import json
import re

import pytest

from quiesce import Job
from quiesce.cli import main
from tests.jobs import agents
from tests.jobs.crashing import logs_of
from tests.jobs.model import until, wait_until
from tests.jobs.support import expected, finish, options, python, tasks_of


def damage(root, *keys, partition="train", pattern=".rows/*/*.log"):
    """Change a byte in the newest line whose key begins with each of `keys`."""
    for path, key in itertools.product(root.glob(pattern), keys):
        with path.open("r+b") as file:
            if (at := file.read().rfind(f'["{partition}",["{key}'.encode())) >= 0:
                file.seek(at + 60)
                file.write(b"~")


def saved_rows(root):
    """Return how many training rows the newest snapshot has."""
    try:
        manifest = json.loads(max(root.glob("snapshot_*/manifest.json")).read_text())
    except (ValueError, OSError):
        return 0
    return manifest["facts"]["data_plane"]["train_rows"]


def finished_rollouts(root):
    """Return the rollouts whose rows the trainer has read. Before that, it writes them again."""
    sealed = rb'"rollout_id": ?"(\w+)"[^{}]*"state": ?"sealed"'
    return {name for log in logs_of(root) for name in re.findall(sealed, log.read_bytes())}


def played_twice(model):
    return {prompt for prompt, _ in model.repeated}


def assert_right(groups):
    for group in groups:
        for generation, rollout in enumerate(group):
            assert rollout.result == expected(rollout.task, generation)
            assert bytes(rollout.row["token_ids"]).decode() == "".join(rollout.result["said"][1::2])
            assert not rollout.resampled


async def test_a_restore_plays_only_the_damaged_rollouts_again(model, tmp_path):
    settings = options(model.url, max_start_overs=0)
    async with Job(tmp_path, **settings) as job:
        await job.play(1, tasks_of(1, 1))
        await job.checkpoint()
        model.holds = lambda prompt, turn: prompt.startswith("s2t1") and turn == 2
        playing = asyncio.create_task(job.play(2, tasks_of(2)))
        await until(lambda: len(model.held) == 2 and saved_rows(tmp_path) == 2)
        playing.cancel()
    await until(lambda: not model.held)
    model.release()
    saved = "snapshot_*/data_plane/rows-*"
    damage(tmp_path, "p0_g0", "p1_g1", "p2_g0", partition="capture", pattern=saved)
    assert main(["verify", str(tmp_path)]) == 1
    async with Job(tmp_path, **settings) as job:
        assert job.step == 1
        assert_right(await job.play(2, tasks_of(2)))
    assert played_twice(model) == {"s2t0/1", "s2t1/0"}
    assert main(["verify", str(max(tmp_path.glob("snapshot_*")))]) == 0


@pytest.mark.parametrize("call", ["play", "evaluate", "stream"])
async def test_a_running_job_plays_a_damaged_rollout_again(model, tmp_path, call):
    tasks = tasks_of(1, 1)
    more = {"tasks": iter(tasks)} if call == "stream" else {}
    model.holds = lambda prompt, turn: prompt == "s1t0/1"
    async with Job(tmp_path, **options(model.url, max_start_overs=0, **more)) as job:
        calls = {
            "play": lambda: job.play(1, tasks),
            "evaluate": lambda: job.evaluate(tasks, samples=2),
            "stream": lambda: anext(job.stream(1)),
        }
        playing = asyncio.ensure_future(calls[call]())
        await until(lambda: saved_rows(tmp_path))
        damage(tmp_path, "")
        model.release()
        [group] = await playing
        await job.checkpoint()
    assert_right([group])
    assert [rollout.attempts for rollout in group] == [2, 1]
    assert played_twice(model) == {"s1t0/0"}


class ChangingTasks(list):
    """A data set with a random transform."""

    reads = itertools.count()

    def __getitem__(self, index):
        return {"name": f"read{next(self.reads)}"}


@pytest.mark.parametrize(
    ("tasks", "hit", "attempts"),
    [
        (lambda: iter(tasks_of(1, 1)), ["p0_g0"], [2, 1, 1]),
        (lambda: iter(tasks_of(1, 1)), ["p0_g0", "p0_g1", "p0_g2"], [2, 2, 2]),
        (lambda: ChangingTasks([{}]), ["p0_g0", "p0_g1"], [2, 2, 2]),
    ],
)
async def test_a_damaged_group_still_plays_one_task(model, tmp_path, tasks, hit, attempts):
    settings = options(model.url, group_size=3, if_other="continue")
    async with Job(tmp_path, tasks=tasks(), **settings) as job:
        await anext(job.stream(1))
    damage(tmp_path, *hit, pattern="snapshot_*/data_plane/rows-*")
    async with Job(tmp_path, tasks=tasks(), **settings) as job:
        [group] = await anext(job.stream(1))
    assert_right([group])
    assert [rollout.attempts for rollout in group] == attempts


def test_a_run_plays_again_what_its_rows_or_its_results_have_lost(model, tmp_path):
    [task] = tasks_of(1, 1)
    (tmp_path / "tasks.jsonl").write_text(json.dumps(task))
    command = (
        *("-m", "quiesce", "run", "tasks.jsonl", "--model", model.url, "--out", "out", "-n", 3),
        *("--agent", "tests.jobs.agents:add_up"),
        *("--tool", f"{agents.TOOL}=tests.jobs.agents:counter", "--forkable", agents.TOOL),
    )
    out = tmp_path / "out"
    model.holds = lambda prompt, turn: (prompt, turn) == ("s1t0/2", 1)
    with python(*command, cwd=tmp_path) as run:
        wait_until(lambda: model.held and len(finished_rollouts(out)) == 2)
        damage(out, "p0_g0")
        damage(out, "p0_g2", partition="capture")
        model.release()
        assert finish(run)[0] == 0
    assert played_twice(model) == {"s1t0/0", "s1t0/2"}

    model.calls.clear()
    results = out / "results.jsonl"
    results.write_bytes(damaged := results.read_bytes().replace(b"p0_g1", b"p0\0g1"))
    for flags, status in ((["--rescore"], 3), ([], 0)):
        with python(*command, *flags, cwd=tmp_path) as run:
            assert finish(run)[0] == status
    assert (out / "results.1.jsonl").read_bytes() == damaged
    assert {prompt for prompt, _ in model.calls} == {"s1t0/1"}
    rows = [json.loads(json.loads(line)["result"]) for line in results.read_text().splitlines()]
    assert rows == [expected(task, sample) for sample in range(3)]
