"""Saved samples are trained on only if the restarted job has, or gets, the same weights."""

import asyncio
import sys
from pathlib import Path

import httpx
import pytest

from quiesce import BlockingJob, Job
from quiesce.jobs.playing.same_weights import trainer_digest
from quiesce.monitoring.restarts import read_restarts
from tests.jobs.crashing import TASKS, crash, playing
from tests.jobs.model import Model, until
from tests.jobs.support import finish, options, python, tasks_of


def new_job(folder, model, **more):
    return Job(folder, **options(model.url, **more))


async def train(job, steps):
    """Play steps without a checkpoint, and return whether each had a turn from lost weights."""
    lost = []
    for step in range(job.step + 1, steps + 1):
        async with job.new_weights():
            pass
        groups = await job.play(step, tasks_of(step))
        lost.append(any(one.rolled_back for group in groups for one in group))
    return lost


@pytest.mark.parametrize("root", ["org/a", "org/b"])
async def test_the_samples_of_another_base_model_are_dropped(tmp_path, model, root):
    model.root = "org/a"
    async with new_job(tmp_path, model) as job:
        await train(job, 1)
    calls = model.calls.total()
    model.root = root
    async with new_job(tmp_path, model) as job:
        await train(job, 1)
    assert model.calls.total() == calls * (1 if root == "org/a" else 2)


async def test_a_step_waits_for_a_server_that_may_have_another_base_model(tmp_path, model):
    model.root = "org/a"
    async with new_job(tmp_path / "run", model) as job, playing(job, model):
        folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    model.root = "starting"
    async with new_job(folder, model) as job:
        play = asyncio.create_task(job.play(1, TASKS))
        await asyncio.sleep(1)
        model.root = "org/b"
        await play
    assert model.repeated == {call for call in model.calls if call[1] < 2}


async def test_all_accounts_count_the_samples_of_another_base_model(tmp_path, model, caplog):
    model.root = "org/a"
    async with new_job(tmp_path / "run", model) as job:
        await train(job, 1)
        model.holds = lambda _, turn: turn == 2
        evaluation = asyncio.create_task(job.evaluate(tasks_of(2)))
        await until(lambda: len(model.held) == len(tasks_of(2)))
        await job.save()
        folder = crash(tmp_path / "run")
        evaluation.cancel()
    model.root = "org/b"
    async with new_job(folder, model):
        [restart] = read_restarts(folder)
    assert restart.totals()["turns_kept"] == 0
    assert restart.totals()["calls_repeated"] == len(model.requests)
    assert restart.describe() in caplog.text


async def test_any_replica_can_show_the_base_model(tmp_path, model):
    model.root = "org/a"
    with Model().running() as first:
        first.root = "org/a"
        settings = options(model.url) | {"model": [first.url, model.url]}
        async with Job(tmp_path, **settings) as job:
            await train(job, 1)
        calls = first.calls.total() + model.calls.total()
        first.root = "starting"
        model.root = "org/b"
        async with Job(tmp_path, **settings) as job:
            await train(job, 1)
    assert first.calls.total() + model.calls.total() == 2 * calls


async def test_a_checkpoint_may_be_served_from_another_folder(tmp_path, model):
    model.root = "org/a"
    async with new_job(tmp_path, model) as job:
        await train(job, 1)
        await job.checkpoint()
        await train(job, 2)
    model.root = "checkpoints/1"
    async with new_job(tmp_path, model) as job:
        await train(job, 2)
    assert not model.repeated


@pytest.mark.parametrize("rate", [0.1, 0.2])
async def test_only_the_same_trainer_gets_samples_of_lost_weights(tmp_path, model, rate):
    async with new_job(tmp_path / "run", model, fingerprint={"rate": 0.1}) as job:
        await train(job, 2)
        async with job.new_weights():
            pass
        async with playing(job, model, 3, tasks=tasks_of(3)):
            folder = crash(tmp_path / "run")
    await until(lambda: not model.held)
    model.release()
    is_same = rate == 0.1
    async with new_job(folder, model, fingerprint={"rate": rate}) as job:
        assert await train(job, 3) == [False, is_same, is_same]
    repeated = {prompt.partition("/")[0] for prompt, _ in model.repeated}
    assert repeated == (set() if is_same else {it["name"] for it in tasks_of(2) + tasks_of(3)})


def scored_by_file(task):
    body = {"messages": [{"role": "user", "content": task["name"]}]}
    httpx.post(f"{task['model']}/v1/chat/completions", json=body).raise_for_status()
    return float(Path(task["reward"]).read_text())


def test_other_rewards_do_not_lead_to_the_lost_weights(tmp_path, model):
    for reward in (1, 2):
        (tmp_path / "reward").write_text(str(reward))
        with BlockingJob(tmp_path / "run", agent=scored_by_file, model=model.url) as job:
            for step in (1, 2):
                with job.new_weights():
                    pass
                task = {"name": f"s{step}", "model": model.url, "reward": f"{tmp_path}/reward"}
                [[rollout]] = job.play(step, [task])
                assert (rollout.reward, rollout.rolled_back) == (reward, False)
    assert model.repeated == {("s2", 0)}


def test_the_default_fingerprint_is_the_script_and_its_arguments(tmp_path, monkeypatch):
    def digest(script, module, *arguments):
        (tmp_path / "train.py").write_text(f"import losses\n{script}")
        (tmp_path / "losses.py").write_text(module)
        monkeypatch.setattr(
            sys.modules["__main__"], "__file__", str(tmp_path / "train.py"), raising=False
        )
        monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
        return trainer_digest(None)

    assert digest("1", "1") == digest("1", "1")
    assert len({digest("1", "1"), digest("2", "1"), digest("1", "2"), digest("1", "1", "-x")}) == 4


CONFIGURATIONS = """
import argparse, dataclasses, functools, sys
from quiesce.jobs.playing.same_weights import trainer_digest

RATE = float(sys.argv[1])
MODULES = {"q_proj", "k_proj", "v_proj", "o_proj", "up_proj", "down_proj"}

def loss(clip): ...

class Defaults:
    rate = RATE

class Plain:
    def __init__(self):
        self.rate = RATE

@dataclasses.dataclass
class Data:
    rate: float
    loss: object

for config in (
    Defaults(),
    Plain(),
    Data(RATE, loss),
    argparse.Namespace(rate=RATE, modules=MODULES),
    {"loss": functools.partial(loss, RATE)},
):
    print(trainer_digest(config))
"""


def test_a_fingerprint_depends_on_its_values_and_not_on_the_process(tmp_path):
    (tmp_path / "train.py").write_text(CONFIGURATIONS)

    def digests(rate, seed):
        with python("train.py", rate, cwd=tmp_path, env={"PYTHONHASHSEED": seed}) as process:
            code, out, err = finish(process)
        assert code == 0, err
        return out.split()

    first = digests("0.1", "1")
    assert digests("0.1", "2") == first
    assert set(digests("0.2", "1")).isdisjoint(first)
