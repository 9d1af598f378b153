"""Harbor's own models accept what `quiesce rollout --format atif` prints."""

import json

import pytest

from quiesce import Job
from quiesce.cli import main
from quiesce.participants.histories.atif import trajectory
from quiesce.participants.histories.conversation import conversation
from quiesce.rollouts import read
from quiesce.testing import ToolCall
from tests.environments.drill import drill
from tests.jobs.model import Model
from tests.released import HERE, unpack
from tests.unit.participants.histories.sample_histories import played
from tests.unit.participants.histories.support import interleaved
from tests.unit.quiesce.cli.support import MARKUP, reading, saying

pytestmark = [pytest.mark.frameworks, pytest.mark.timeout(600)]

REPLIES = [ToolCall("echo", text="a"), [ToolCall("echo", text=text) for text in "bc"], "Done."]


def validated(text):
    from harbor.models.trajectories import Trajectory

    return Trajectory.model_validate_json(text)


def exported(history):
    return validated(json.dumps(trajectory(conversation(history), "agent", None)))


async def echo(task, http):
    messages = [{"role": "user", "content": "Echo."}]
    while True:
        reply = await http.post("http://policy/v1/chat/completions", json={"messages": messages})
        messages.append(reply.json()["choices"][0]["message"])
        if not (calls := messages[-1].get("tool_calls")):
            return 1.0
        for call in calls:
            text = json.loads(call["function"]["arguments"])["text"]
            messages.append({"role": "tool", "tool_call_id": call["id"], "content": text})


def test_a_killed_job_exports_the_same_steps_as_an_undisturbed_one(tmp_path, capsys):
    job = {"agent": f"{__name__}:echo", "tasks": [{"number": 1}]}
    drill(tmp_path, REPLIES, kills=[2], kind="run", path=tmp_path, **job)
    steps = {}
    for name in ("undisturbed", "killed"):
        assert main(["rollout", str(tmp_path / name / "run"), "p0_g0", "--format", "atif"]) == 0
        document = validated(capsys.readouterr().out)
        steps[name] = [step.model_dump(exclude={"timestamp"}) for step in document.steps]
    assert steps["killed"] == steps["undisturbed"]
    assert [result.content for result in document.steps[2].observation.results] == ["b", "c"]


async def test_a_jobs_tokens_are_exported_on_request(tmp_path, capsys):
    with Model().running() as model:
        async with Job(tmp_path, agent=echo, model=model.url) as job:
            [[rollout]] = await job.play(1, [{}])
    assert main(["rollout", str(tmp_path), rollout.id, "--format", "atif", "--token-ids"]) == 0
    [tokens], metrics = rollout.trajectories, validated(capsys.readouterr().out).steps[-1].metrics
    assert metrics.prompt_token_ids == list(tokens.prompt_ids)
    assert metrics.completion_token_ids == list(tokens.completion_ids)
    assert metrics.logprobs == list(tokens.logprobs)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(("route", "key"), [("responses", "input"), ("messages", "messages")])
def test_tool_calls_of_other_apis_are_exported_too(tmp_path, route, key, stream):
    async def loop(task, http):
        request = {key: [{"role": "user", "content": "Echo."}], "stream": stream}
        await http.post(f"http://policy/v1/{route}", json=request)

    [call] = exported(played(tmp_path, loop, REPLIES)).steps[1].tool_calls
    assert (call.function_name, call.arguments) == ("echo", {"text": "a"})


def test_unusual_and_released_histories_have_a_step_for_each_turn(tmp_path):
    unpack(HERE / "d18611c9" / "demos" / "memory.tar.xz", tmp_path)
    for history in (
        interleaved(),
        reading(3),
        saying(MARKUP),
        *read(tmp_path / "snapshots/rollouts"),
    ):
        assert sum(step.llm_call_count or 0 for step in exported(history).steps) == history.turns
