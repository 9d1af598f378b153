"""A policy server finds out which logprobs its model server reports."""

import asyncio
import json
import math

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.models.sampling import NEUTRAL
from quiesce.servers.policy import sampler
from tests.gym_world import GymHarness

LOGITS = [3.0, 2.0, 1.0, 0.0]
CHAT, COMPLETIONS, MODELS = "/v1/chat/completions", "/v1/completions", "/v1/models"


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


class Server:
    """A model server with four tokens. `odd` has the responses that replace those of some paths."""

    def __init__(self, mode, owner="vllm", defaults=None, odd=None):
        self.mode = mode
        self.owner = owner
        self.defaults = defaults
        self.odd = odd or {}
        self.paths = []
        self.queue_s = 1

    def best_logprob(self, body):
        temperature = body["temperature"] if self.mode in ("processed", "temperature") else 1
        kept = 1 if self.mode == "processed" and body["top_k"] == 1 else len(LOGITS)
        total = sum(math.exp(logit / temperature) for logit in LOGITS[:kept])
        return LOGITS[0] / temperature - (0 if self.mode == "logits" else math.log(total))

    async def respond(self, request):
        path = request.url.path
        if path in self.odd:
            return self.odd[path]
        if path in (CHAT, COMPLETIONS):
            await asyncio.sleep(self.queue_s * (2 if path == CHAT else 1))
        if path == MODELS:
            model = {"id": "policy", "owned_by": self.owner, "max_model_len": 99}
            return JSONResponse({"data": [model]})
        if path == COMPLETIONS:
            best = {"token_id:0": self.best_logprob(await request.json())}
            return JSONResponse({"choices": [{"logprobs": {"top_logprobs": [best]}}]})
        if path == CHAT:
            choice = {"token_ids": [7], "logprobs": {"content": [{"logprob": -0.5}]}}
            return JSONResponse({"choices": [choice]})
        if self.defaults is None:
            return Response(status_code=404)
        return JSONResponse({"sampling_params": self.defaults, "sampling_defaults": "openai"})

    async def app(self, scope, receive, send):
        self.paths.append(scope["path"])
        response = await self.respond(Request(scope, receive))
        await response(scope, receive, send)


def world_of(root, server, **policy):
    async def loop(_, http):
        for _ in range(2):
            body = {"model": "policy", "messages": [{"role": "user", "content": "Hi"}]}
            (await http.post(f"http://policy{CHAT}", json=body)).raise_for_status()
        return {"reward": 1.0}

    return GymHarness(root, loop, server, policy={"check_logprobs": True, **policy})


def modes(world):
    return [row["logprobs_mode"] for row in world.sink.rows.values()]


@pytest.mark.parametrize(
    ("server", "sampling", "warning"),
    [
        (("processed", "vllm", {"top_k": 20}), {"temperature": 0.5}, None),
        (("raw", "vllm", {}), {}, None),
        (("raw", "vllm", {}), {"temperature": 0.5}, "'temperature': 0.5"),
        (("raw", "vllm", {"top_k": 20}), {}, "'top_k': 20"),
        (("raw", "vllm", {"top_k": 20}), {"top_k": 0}, None),
        (("raw", "vllm", {"top_k": 20}), {"temperature": 0}, None),
        (("raw", "vllm", None), {"temperature": 1}, "generation_config.json"),
        (("raw", "vllm", None), {"temperature": 1, "top_p": 1, "top_k": 0}, None),
        (("temperature", "sglang", {}), {"temperature": 0.5}, None),
        (("temperature", "sglang", {}), {"top_p": 0.9}, "'top_p': 0.9"),
        (("temperature", "sglang", None), {}, "generation_config.json"),
        (("logits", "vllm", {}), {}, "logits"),
    ],
)
async def test_the_mode_is_recorded_and_a_mismatch_warns_once(
    tmp_path, caplog, server, sampling, warning
):
    server = Server(*server)
    world = world_of(tmp_path, server, sampling=sampling)
    await asyncio.gather(world.run("p0_g0"), world.run("p0_g1"))
    assert modes(world) == [server.mode] * 4
    assert server.paths.count(COMPLETIONS) == 3
    assert [warning in message for message in caplog.messages] == [True] * bool(warning)


async def test_a_row_has_the_servers_defaults_and_none_of_the_probes_tokens(tmp_path):
    server = Server("processed", defaults={"temperature": 0.6, "top_k": 20})
    world = world_of(tmp_path, server, sampling={"temperature": 0.9})
    assert (await world.run()).turns == len(world.sink.rows) == 2
    for row in world.sink.rows.values():
        assert json.loads(row["sampling"]) == NEUTRAL | {"temperature": 0.9, "top_k": 20}
        assert list(row["token_ids"]) == [7]


@pytest.mark.parametrize(
    ("owner", "policy", "paths"),
    [
        ("openai", {}, [MODELS]),
        ("vllm", {"check_logprobs": False}, []),
        ("vllm", {"trained_models": "another"}, []),
    ],
)
async def test_nothing_is_generated_on_a_hosted_api_or_unasked(tmp_path, owner, policy, paths):
    server = Server("raw", owner)
    await world_of(tmp_path, server, **policy).run()
    assert server.paths == [*paths, CHAT, CHAT]


async def hang(*_):
    await asyncio.Event().wait()


@pytest.mark.parametrize("path", [MODELS, COMPLETIONS])
@pytest.mark.parametrize(
    "response",
    [
        Response(status_code=401),
        Response(status_code=500),
        Response(status_code=503),
        Response("<html>"),
        JSONResponse({"data": 3, "choices": [{"logprobs": {"top_logprobs": [{"a": None}]}}]}),
        hang,
    ],
)
async def test_a_failed_probe_costs_no_call_and_is_repeated(tmp_path, caplog, path, response):
    server = Server("processed", odd={path: response})
    world = world_of(tmp_path, server)
    await world.run("p0_g0")
    server.odd.clear()
    await asyncio.sleep(sampler.PROBE_EVERY_S)
    await world.run("p0_g1")
    assert modes(world) == ["", "", "processed", "processed"]
    assert caplog.text.count("which logprobs") == (path == COMPLETIONS)


async def virtual_seconds(work):
    start_s = asyncio.get_running_loop().time()
    await work
    return asyncio.get_running_loop().time() - start_s


async def test_the_probe_waits_only_once_in_a_busy_servers_queue(tmp_path):
    server = Server("processed")
    server.queue_s = 20
    world = world_of(tmp_path, server)
    first_s, later_s = [await virtual_seconds(world.run(name)) for name in ("p0_g0", "p0_g1")]
    assert first_s - later_s == pytest.approx(server.queue_s, abs=1)
    assert modes(world) == ["processed"] * 4


async def test_only_the_first_probe_delays_a_call(tmp_path):
    server = Server("processed", odd={COMPLETIONS: hang})
    world = world_of(tmp_path, server)
    await world.run("p0_g0")
    await asyncio.sleep(sampler.PROBE_EVERY_S)
    assert await virtual_seconds(world.run("p0_g1")) == pytest.approx(4 * server.queue_s, abs=1)
    assert server.paths.count(COMPLETIONS) == 6


async def recorded_sampling(root, server, path, body, **policy):
    async def loop(_, http):
        (await http.post(f"http://policy{path}", json=body)).raise_for_status()
        return {"reward": 1.0}

    server.odd[path] = JSONResponse({})
    world = GymHarness(root, loop, server, policy={"check_logprobs": True, **policy})
    await world.run()
    [row] = world.sink.rows.values()
    return json.loads(row["sampling"])


@pytest.mark.parametrize(
    ("given", "temperature"),
    [
        ([{"temperature": 0.3}, {"temperature": 0.3}], 0.3),
        ([{"temperature": 0.3}, {"temperature": 0.5}], None),
        ([{"temperature": 0.3}, {}], None),
        ({"temperature": "0.3"}, None),
        ({"temperature": None}, 1),
    ],
)
async def test_a_row_states_no_default_for_a_parameter_that_was_set(tmp_path, given, temperature):
    body = {"text": ["a", "b"], "sampling_params": given}
    recorded = await recorded_sampling(tmp_path, Server("temperature", "sglang"), "/generate", body)
    assert (recorded.get("temperature"), recorded["top_p"]) == (temperature, 1)


@pytest.mark.parametrize(("version", "min_p"), [("0.31.2", None), ("0.32.0", 0.1)])
async def test_a_row_omits_the_min_p_that_an_old_vllm_ignores(tmp_path, caplog, version, min_p):
    server = Server("processed", odd={"/version": JSONResponse({"version": version})})
    recorded = await recorded_sampling(
        tmp_path, server, "/v1/responses", {"input": "Hi"}, sampling={"min_p": 0.1}
    )
    assert recorded.get("min_p") == min_p
    assert ("Cannot set min_p" in caplog.text) == (min_p is None)
