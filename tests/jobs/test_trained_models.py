"""Only the models that a job names are trained on."""

import json
from functools import partial

import httpx
import pytest

from quiesce import Job, JobError, cli
from quiesce.jobs.checks.model_check import ModelCheck
from quiesce.models.trained_models import TrainedModels
from quiesce.participants.controller.training_rows import assemble
from quiesce.storage.upgrade import upgraded
from tests.gym_world import GymHarness
from tests.program_world import DictSandbox, ProgramServerHarness, saved_at


def request_for(name):
    return {"model": name, "messages": [{"role": "user", "content": name}]}


async def judged(task):
    async with httpx.AsyncClient(
        base_url=task.get("url", "http://policy"), timeout=None, verify=False
    ) as client:
        for name in ("red-1", "judgé", "blue"):
            response = await client.post("/v1/chat/completions", json=request_for(name))
            response.raise_for_status()
    return {"reward": 1.0}


async def test_a_call_to_another_model_is_unchanged_and_is_no_turn(tmp_path, caplog):
    policy = {"trained_models": ["red-*", "blue"], "versioned_fields": {"model": "v{version}"}}
    world = GymHarness(tmp_path, lambda task, _: judged(task), policy=policy)
    reply = await world.run()
    red, judge, _ = world.upstream.asked
    assert (red["model"], judge) == ("v3", request_for("judgé"))
    assert (reply.turns, reply.other_models) == (2, ("judgé",))
    assert not caplog.records

    released, current = world.sink.rows.values()
    del released["model"]
    row = assemble([upgraded("token row", released), current], reply)
    assert json.loads(row["model"]) == ["(unknown)", "blue"]


async def test_a_programs_judge_is_replayed_and_uses_up_no_turns(tmp_path):
    async def program(box):
        async def grade(turn):
            body = request_for(f"judge-{turn}") | {"stream": True}
            response = await box.http.post("/v1/chat/completions", json=body)
            return response.raise_for_status().text

        await box.talk(tool=grade)
        await grade("last")

    root = tmp_path / "root"
    options = {"trained_models": "m", "turns": 2, "max_turns": 3}
    await saved_at(root, DictSandbox(program), 2, **options)
    async with ProgramServerHarness(root, DictSandbox(program), **options) as world:
        reply = await world.run()
    assert (reply.turns, reply.other_models) == (3, ("judge-1", "judge-2", "judge-last"))
    assert [body["model"] for body in world.model.asked] == ["m", "judge-2", "m", "judge-last"]


@pytest.mark.parametrize(("names", "outdated"), [("red", False), ("green", True), (None, True)])
def test_a_row_is_outdated_if_other_models_are_trained_now(names, outdated):
    row = {"model": '["red", ""]', "other_models": '["blue"]'}
    assert ModelCheck(TrainedModels.of(names)).is_outdated(row) == outdated


@pytest.mark.parametrize("streams", [False, True])
async def test_a_misspelt_name_stops_the_job_until_it_is_corrected(tmp_path, model, streams):
    tasks = [{"url": model.url}]
    new_job = partial(Job, tmp_path, agent=judged, model=model.url, tasks=tasks * streams or None)

    async def first_step(job):
        return await (anext(job.stream(1)) if streams else job.play(1, tasks))

    async with new_job(trained_models="bleu") as job:
        with pytest.raises(JobError, match=r"bleu.*blue"):
            await first_step(job)
    async with new_job(trained_models="blue") as job:
        [[rollout]] = await first_step(job)
    assert [bytes(one.prompt_ids) for one in rollout.trajectories] == [b"blue"]
    assert json.loads(rollout.row["other_models"]) == ["red-1", "judgé"]


def test_a_misspelt_name_stops_a_run_until_it_is_corrected(tmp_path, model, capsys):
    tasks = tmp_path / "tasks.jsonl"
    tasks.write_text(json.dumps({"url": model.url}) + "\n")
    command = ["run", str(tasks), "--out", str(tmp_path / "out"), "--model", model.url]
    command += ["--agent", f"{__name__}:judged", "--trained-model"]
    assert cli.main([*command, "bleu"]) == 1
    assert "bleu" in capsys.readouterr().err
    assert cli.main([*command, "blue"]) == 0
    result = json.loads((tmp_path / "out/results.jsonl").read_text())
    assert (result["turns"], result["prompt_tokens"]) == (1, len("blue"))


@pytest.mark.parametrize(("names", "warnings"), [(["red", "bleu"], 1), (["red"], 0)])
def test_a_name_without_calls_warns_once(names, warnings, caplog):
    check = ModelCheck(TrainedModels.of(names))
    for _ in range(2):
        check.check_step([{"turns": 1, "model": '["red"]', "other_models": '["blue"]'}])
    assert len(caplog.records) == warnings


@pytest.mark.parametrize("names", [[], "", [""], 3, [None]])
def test_invalid_names_are_refused_at_once(tmp_path, names):
    with pytest.raises(ValueError, match="trained_models"):
        Job(tmp_path, agent=judged, model="http://127.0.0.1:9", trained_models=names)
