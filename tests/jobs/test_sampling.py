"""A job's sampling parameters replace the agent's, and are kept in the row."""

import json
from functools import partial

import httpx
import numpy as np
import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from quiesce import Job, cli
from quiesce.models.sampling import checked_sampling
from quiesce.participants.controller.training_rows import assemble
from quiesce.participants.gym.protocol import wire
from quiesce.storage.upgrade import upgraded
from tests.gym_world import GymHarness
from tests.harness.model import ANY_PATH, MockModel
from tests.jobs.model import served

SAMPLING = {"temperature": 0.7, "top_p": 1.0, "top_k": 0, "min_p": 0.1}
SENT = SAMPLING | {"top_k": -1}
WITHOUT_MIN_P = {"temperature": 0.7, "top_p": 1.0, "top_k": -1}
MESSAGES = [{"role": "user", "content": "Hi"}]
OWN = {"temperature": 0.2, "presence_penalty": 1}


async def judged(task):
    async with httpx.AsyncClient(base_url=task["url"], timeout=None, verify=False) as client:
        for name in ("policy", "judge"):
            body = {"model": name, "messages": MESSAGES, **OWN}
            (await client.post("/v1/chat/completions", json=body)).raise_for_status()
    return {"reward": 1.0}


def temperatures(model):
    return [(body["model"], body["temperature"]) for _, _, body in model.requests]


async def one_call(root, path, body, **policy):
    """Return the request as the model server got it, the run's reply and the capture row."""
    model = MockModel(lambda _: Response(b"{}"), path=ANY_PATH)

    async def loop(_, http):
        await http.post(f"http://policy{path}", json=body)
        return {"reward": 1.0}

    world = GymHarness(root, loop, model, policy={"tokens": "given", **policy})
    reply = await world.run()
    [row] = world.sink.rows.values()
    return model.received[0], reply, row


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
        ("/api/chat", {"messages": MESSAGES}, {"options": SENT}, SENT),
        (
            "/api/generate",
            {"prompt": "Hi", "options": {"repeat_penalty": 1.2, "temperature": 2, "seed": 1}},
            {"options": {"repeat_penalty": 1.2, "seed": 1, **SENT}},
            SENT | {"repetition_penalty": 1.2},
        ),
        (
            "/v1beta/models/policy:generateContent",
            {"contents": [], "generationConfig": {"temperature": 2, "topK": 9, "seed": 1}},
            {"generationConfig": {"temperature": 0.7, "topP": 1.0, "topK": 9, "seed": 1}},
            {"temperature": 0.7, "top_p": 1.0, "top_k": 9},
        ),
        (
            "/v1beta/models/policy:streamGenerateContent",
            {"contents": [], "generation_config": {"top_p": 0.5}},
            {"generation_config": {"temperature": 0.7, "top_p": 1.0}},
            {"temperature": 0.7, "top_p": 1.0},
        ),
    ],
)
async def test_each_api_gets_the_parameters_that_it_has(
    tmp_path, caplog, *, path, body, changes, recorded
):
    sent, _, row = await one_call(tmp_path, path, body, sampling=SAMPLING)
    assert sent == body | changes
    assert json.loads(row["sampling"]) == recorded
    assert ("min_p" in caplog.text) == ("min_p" not in recorded)


class Server:
    """Lists itself as `owner` after `starting` requests, and refuses one field at a time."""

    def __init__(self, owner="", refuses=(), starting=0):
        self.owner = owner
        self.refuses = refuses
        self.starting = starting
        self.received = []

    async def app(self, scope, receive, send):
        listing = {"data": [{"id": "org/model", "owned_by": self.owner}]}
        response = JSONResponse(listing, 503 if self.starting > 0 else 200)
        self.starting -= 1
        if scope["method"] == "POST":
            self.received.append(body := await Request(scope, receive).json())
            response = JSONResponse({})
            for name in body.keys() & self.refuses:
                response = JSONResponse({"error": {"message": f"Unknown argument: {name}"}}, 400)
        await response(scope, receive, send)

    async def two_calls(self, root, sampling, own, path="/v1/chat/completions"):
        """Return the parameters that the calls' rows have."""

        async def loop(_, http):
            for _ in range(2):
                await http.post(f"http://policy{path}", json={"messages": MESSAGES, **own})
            return {"reward": 1.0}

        world = GymHarness(root, loop, self, policy={"tokens": "given", "sampling": sampling})
        await world.run()
        return [json.loads(row["sampling"]) for row in world.sink.rows.values()]


PENALTY = {"repetition_penalty": 1.5}


@pytest.mark.parametrize(
    ("owner", "sampling", "own", "sent", "recorded"),
    [
        ("vllm", PENALTY, {}, PENALTY, PENALTY),
        ("llamacpp", PENALTY, {"repeat_penalty": 2}, {"repeat_penalty": 1.5}, PENALTY),
        ("llamacpp", {}, PENALTY, PENALTY, {}),
        ("llamacpp", {}, {"repeat_penalty": 1.5}, {"repeat_penalty": 1.5}, PENALTY),
        ("library", {"top_k": 5, "top_p": 0.5}, {}, {"top_p": 0.5}, {"top_p": 0.5}),
        ("org/model", {"presence_penalty": 0}, {"presence_penalty": 1}, {}, {}),
    ],
)
async def test_each_server_gets_its_own_names(tmp_path, *, owner, sampling, own, sent, recorded):
    server = Server(owner)
    assert await server.two_calls(tmp_path, sampling, own) == [recorded] * 2
    assert server.received == [{"messages": MESSAGES, **sent}] * 2


async def test_a_row_omits_what_a_server_got_before_it_was_known(tmp_path):
    assert await Server("llamacpp", starting=1).two_calls(tmp_path, PENALTY, {}) == [{}, PENALTY]


@pytest.mark.parametrize("path", ["/v1/chat/completions", "/v1/messages"])
async def test_a_refused_off_value_is_left_out(tmp_path, path):
    server = Server(refuses=("top_k", "temperature"))
    sampling = {"top_k": 0, "temperature": 1, "top_p": 1}
    assert await server.two_calls(tmp_path, sampling, {"top_k": 5}, path) == [{"top_p": 1}] * 2
    calls = [body for body in server.received if body["messages"] == MESSAGES]
    assert calls[2:] == [{"messages": MESSAGES, "top_p": 1}] * 2


async def test_any_other_refused_value_is_never_left_out(tmp_path):
    server = Server(refuses=("top_k",))
    assert await server.two_calls(tmp_path, {"top_k": 5}, {}) == []


async def test_a_job_gets_its_tokens_from_a_server_that_refuses_an_off_value(tmp_path, model):
    refusal = JSONResponse({"error": {"message": "Unknown argument: top_k"}}, 400)
    model.refuse = lambda _: refusal if "top_k" in model.requests[-1][2] else None
    options = {"sampling": {"top_k": 0}, "trained_models": "policy", "group_size": 3}
    async with Job(tmp_path, agent=judged, model=model.url, **options) as job:
        [group] = await job.play(1, [{"url": model.url}])
    for rollout in group:
        assert (rollout.sampling, rollout.attempts, rollout.regenerated) == ([OWN], 1, False)
        assert rollout.trajectories


async def test_tgi_is_greedy_without_its_sampling_fields(tmp_path):
    body = {"inputs": "Hi", "parameters": {"top_k": 5, "do_sample": True}}
    sent, _, _ = await one_call(tmp_path, "/generate", body, sampling={"temperature": 0})
    assert sent["parameters"] == {"do_sample": False}


async def test_a_call_of_an_earlier_release_has_no_parameters(tmp_path):
    body = {"messages": MESSAGES, **OWN}
    sent, reply, current = await one_call(tmp_path, "/v1/chat/completions", body)
    released = {name: current[name] for name in current.keys() - {"sampling", "logprobs_mode"}}
    row = assemble([upgraded("token row", released), current], reply)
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


async def test_a_judge_gets_the_cache_salt_and_no_other_versioned_field(tmp_path, model):
    fields = {"cache_salt": "salt-{version}", "user": "user-{version}"}
    options = {"versioned_fields": fields, "reset_cache": False}
    async with Job(
        tmp_path, agent=judged, model=model.url, trained_models="policy", policy_options=options
    ) as job:
        for step in (1, 2):
            await job.new_weights(lambda: None)
            await job.play(step, [{"url": model.url}])
    sent = [(body["model"], body["cache_salt"], body.get("user")) for _, _, body in model.requests]
    assert sent == [
        ("policy", "salt-0", "user-0"),
        ("judge", "salt-0", None),
        ("policy", "salt-1", "user-1"),
        ("judge", "salt-1", None),
    ]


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


async def calls_an_unknown_api(task):
    async with httpx.AsyncClient(base_url=task["url"], timeout=None, verify=False) as client:
        await client.post("/model/policy/converse", json={"inferenceConfig": {"temperature": 1}})
    return 1.0


def test_a_run_stops_before_it_samples_in_an_api_whose_parameters_it_cannot_set(tmp_path, capsys):
    model = Server()
    with served(model.app) as url:
        tasks = tmp_path / "tasks.jsonl"
        tasks.write_text(json.dumps({"url": url}) + "\n")
        command = ["run", str(tasks), "--out", str(tmp_path / "out"), "--model", url]
        command += ["--agent", f"{__name__}:calls_an_unknown_api"]
        assert cli.main([*command, "--sampling", "temperature=0"]) != 0
        assert "Cannot set temperature in a call to /model/policy/" in capsys.readouterr().err
        assert not model.received
        assert cli.main(command) == 0
    assert json.loads((tmp_path / "out" / "results.jsonl").read_text())["reward"] == 1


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
