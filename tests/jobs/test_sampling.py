"""A job's sampling parameters replace the agent's, and are kept in the row (W90)."""

import json
from functools import partial

import httpx
import numpy as np
import pytest

from quiesce import Job, cli
from quiesce.participants.controller.training_rows import assemble
from quiesce.participants.data_plane.joining import with_current_columns
from quiesce.participants.gym.protocol import wire
from quiesce.participants.rollouts.sampling import checked_sampling
from tests.gym_world import GymHarness

SAMPLING = {"temperature": 0.7, "top_p": 1.0, "top_k": 0, "min_p": 0.1}
SENT = SAMPLING | {"top_k": -1}
WITHOUT_MIN_P = {"temperature": 0.7, "top_p": 1.0, "top_k": -1}
MESSAGES = [{"role": "user", "content": "Hi"}]
OWN = {"temperature": 0.2, "presence_penalty": 1}


async def judged(task):
    async with httpx.AsyncClient(base_url=task["url"], timeout=None) as client:
        for name in ("policy", "judge"):
            body = {"model": name, "messages": MESSAGES, **OWN}
            (await client.post("/v1/chat/completions", json=body)).raise_for_status()
    return {"reward": 1.0}


def temperatures(model):
    return [(body["model"], body["temperature"]) for _, _, body in model.requests]


async def one_call(root, path, body, **policy):
    """Return the request as the model server got it, the run's reply and the capture row."""
    received = []

    class Upstream:
        async def app(self, _scope, receive, send):
            received.append(json.loads((await receive())["body"]))
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": b"{}"})

    async def loop(_, http):
        await http.post(f"http://policy{path}", json=body)
        return {"reward": 1.0}

    world = GymHarness(root, loop, Upstream(), policy={"tokens": "given", **policy})
    reply = await world.run()
    [row] = world.sink.rows.values()
    return received[0], reply, row


@pytest.mark.parametrize(
    ("path", "body", "changes", "recorded"),
    [
        ("/v1/chat/completions", {"messages": MESSAGES, **OWN}, SENT, OWN | SENT),
        ("/v1/completions", {"prompt": "Hi", "stream": True}, SENT, SENT),
        ("/v1/responses", {"input": "Hi", "temperature": None}, SENT, SENT),
        ("/v1/messages", {"messages": MESSAGES, **OWN}, WITHOUT_MIN_P, WITHOUT_MIN_P),
        ("/generate", {"input_ids": [1]}, {"sampling_params": SENT}, SENT),
        (
            "/generate",
            {"text": ["a", "b"], "sampling_params": [OWN, {}]},
            {"sampling_params": [OWN | SENT, SENT]},
            SENT,
        ),
        (
            "/inference/v1/generate",
            {"token_ids": [1], "sampling_params": OWN | {"max_tokens": 3}},
            {"sampling_params": OWN | SENT | {"max_tokens": 3}},
            OWN | SENT,
        ),
        (
            "/generate",
            {"inputs": "Hi", "parameters": {"top_p": 0.5, "max_new_tokens": 3}},
            {"parameters": {"temperature": 0.7, "do_sample": True, "max_new_tokens": 3}},
            WITHOUT_MIN_P,
        ),
        ("/api/chat", {"messages": MESSAGES}, {}, {}),
    ],
)
async def test_each_api_gets_the_parameters_that_it_has(
    tmp_path, caplog, *, path, body, changes, recorded
):
    sent, _, row = await one_call(tmp_path, path, body, sampling=SAMPLING)
    assert sent == body | changes
    assert json.loads(row["sampling"]) == recorded
    assert ("min_p" in caplog.text) == ("min_p" not in recorded)


async def test_tgi_is_greedy_without_its_sampling_fields(tmp_path):
    body = {"inputs": "Hi", "parameters": {"top_k": 5, "do_sample": True}}
    sent, _, _ = await one_call(tmp_path, "/generate", body, sampling={"temperature": 0})
    assert sent["parameters"] == {"do_sample": False}


async def test_a_call_of_an_earlier_release_has_no_parameters(tmp_path):
    body = {"messages": MESSAGES, **OWN}
    sent, reply, current = await one_call(tmp_path, "/v1/chat/completions", body)
    released = {name: current[name] for name in current.keys() - {"sampling", "logprobs_mode"}}
    row = assemble([with_current_columns(released), current], reply)
    assert (sent, json.loads(row["sampling"])) == (body, [{}, OWN])


@pytest.mark.parametrize("streams", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_saved_groups_are_played_again_only_if_the_sampling_changes(tmp_path, model, streams):
    tasks = [{"url": model.url}]
    new_job = partial(Job, tmp_path, agent=judged, model=model.url, trained_models="policy")
    for temperature in (1, 1.0, 0.5):
        sampling = {"temperature": temperature}
        async with new_job(sampling=sampling, tasks=tasks * streams or None) as job:
            [[rollout]] = await (anext(job.stream(1)) if streams else job.play(1, tasks))
        assert rollout.sampling == [OWN | sampling]
    assert temperatures(model) == [("policy", 1), ("judge", 0.2), ("policy", 0.5), ("judge", 0.2)]


async def test_an_evaluation_changes_the_parameters_of_its_own_rollouts(tmp_path, model):
    tasks = [{"url": model.url}]
    options = {"sampling": SAMPLING, "trained_models": "policy"}
    async with Job(tmp_path, agent=judged, model=model.url, **options) as job:
        with pytest.raises(ValueError, match="top_p"):
            await job.evaluate(tasks, sampling={"top_p": 0})
        [[greedy]] = await job.evaluate(tasks, sampling={"temperature": 0})
        [[trained]] = await job.play(1, tasks)
    assert greedy.sampling == [OWN | SENT | {"temperature": 0}]
    assert trained.sampling == [OWN | SENT]
    assert temperatures(model) == [("policy", 0), ("judge", 0.2), ("policy", 0.7), ("judge", 0.2)]
    assert not any(wire.SAMPLING in headers for _, headers, _ in model.requests)


def test_a_run_takes_the_parameters_as_flags(tmp_path, model, capsys):
    tasks = tmp_path / "tasks.jsonl"
    tasks.write_text(json.dumps({"url": model.url}) + "\n")
    command = ["run", str(tasks), "--out", str(tmp_path / "out"), "--model", model.url]
    command += ["--agent", f"{__name__}:judged", "--sampling", "temperature=0", "--sampling"]
    assert cli.main([*command, "top-k=5"]) == 2
    assert "top_k" in capsys.readouterr().err
    assert cli.main([*command, "top_k=5"]) == 0
    _, _, body = model.requests[0]
    assert json.dumps([body["temperature"], body["top_k"]]) == "[0.0, 5]"


def test_numbers_of_numpy_are_accepted():
    given = {"temperature": np.float32(0.5), "top_k": np.int64(3)}
    assert json.dumps(checked_sampling(given)) == '{"temperature": 0.5, "top_k": 3}'


@pytest.mark.parametrize(
    "sampling",
    [
        "greedy",
        {"max_tokens": 5},
        {"temperature": -1},
        {"temperature": "1"},
        {"temperature": None},
        {"temperature": float("nan")},
        {"top_p": 0},
        {"top_k": 1.5},
        {"top_k": True},
    ],
)
def test_invalid_parameters_are_refused_at_once(tmp_path, sampling):
    with pytest.raises(ValueError, match="sampling"):
        Job(tmp_path, agent=judged, model="http://127.0.0.1:9", sampling=sampling)
