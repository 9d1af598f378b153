"""Weight updates on two real vLLM servers and vLLM's router (make test-weight-updates)."""

import asyncio
import contextlib
import re
import shutil
import subprocess

import httpx
import pytest

from quiesce import Config, Engine, FolderStore, PauseFailed
from quiesce.controller import MemoryDataPlane
from quiesce.gym import AgentServer, Gym, GymCoordinator, GymServer, PolicyServer
from quiesce.participants.gym.protocol import wire
from quiesce.participants.testing.in_process import ByHost
from quiesce.rollouts import Runner
from tests.model_servers.servers import MODEL, WITH_TORCH, Servers, chosen

LIMIT_S, TOKEN = 600.0, "token"
LONG = 600  # tokens: a reply that is still being generated when the test steps in
MESSAGES = [{"role": "user", "content": "Count with me. " * 80}]  # several blocks of the cache
LONG_CALLS = {
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": LONG},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": LONG},
    "/v1/responses": {"input": MESSAGES, "max_output_tokens": LONG},
}
SHORT_CALL = {"messages": MESSAGES, "max_tokens": 4, "logprobs": True}
PERTURB = """
import sys, torch
from safetensors.torch import load_file, save_file
torch.manual_seed(1)
weights = {k: v + torch.randn_like(v) / 10 for k, v in load_file(sys.argv[1]).items()}
save_file(weights, sys.argv[1], {"format": "pt"})
"""
pytestmark = [
    pytest.mark.timeout(LIMIT_S),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm"),
]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("vllm"), LONG) as started:
        yield started


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory):
    """The folders of two models, by version."""
    other = tmp_path_factory.mktemp("weights") / "model"
    shutil.copytree(WITH_TORCH / "model", other)
    python = WITH_TORCH / "bin" / "python"
    subprocess.run([python, "-c", PERTURB, other / "model.safetensors"], check=True)
    return [WITH_TORCH / "model", other]


@pytest.fixture
async def worker(servers, checkpoints):
    """A client of the first vLLM, which has version 0 and an empty cache."""
    async with httpx.AsyncClient(base_url=servers.url("worker0"), timeout=LIMIT_S) as client:
        await load(client, checkpoints[0])
        await post(client, "/update_weight_version", new_version="default")
        await post(client, "/reset_prefix_cache")
        yield client


async def post(client, path, **body):
    return (await client.post(path, json=body)).raise_for_status()


async def load(client, folder):
    kwargs = {"weights_path": str(folder)}
    await post(client, "/collective_rpc", method="reload_weights", kwargs=kwargs)


async def generated_tokens(client):
    metrics = (await client.get("/metrics")).text
    return float(re.search(r"(?m)^vllm:generation_tokens_total\S* (.*)", metrics)[1])


async def one_call(task, http):
    body = {"model": MODEL, "temperature": 0, **task["body"]}
    return (await http.post(f"http://policy{task['path']}", json=body)).raise_for_status().json()


@contextlib.asynccontextmanager
async def job(root, upstream, **options):
    """Yield an engine, a function that plays one model call, and the policy server's counts."""
    plane = MemoryDataPlane()
    policy = PolicyServer("policy", str(upstream), plane, root, TOKEN, **options)
    network = ByHost({"policy": policy.app})
    agent = AgentServer(
        "agent", one_call, {"policy": "http://policy"}, root, TOKEN, run_token=TOKEN, inner=network
    )
    listed = [GymServer(name, name, f"http://{name}") for name in ("agent", "policy")]
    hosts = ByHost({"agent": agent.app, "policy": policy.app})
    actor = GymCoordinator(listed, TOKEN, run_token=TOKEN, transport=hosts)
    engine = Engine(Config(), FolderStore(root), [Gym([actor])])
    await engine.restore(if_none="start")
    runner = Runner(actor, plane, incarnation=engine.store.incarnation)

    async def play(body, path="/v1/chat/completions"):
        history = await runner.run({"path": path, "body": body})
        assert history.error is None
        [row] = history.rows.values()
        return history.result, row

    try:
        yield engine, play, policy._capture.counts
    finally:
        await engine.close()
        await actor.close()
        await policy.aclose()


async def in_mid_generation(worker, playing):
    before, task = await generated_tokens(worker), asyncio.create_task(playing)
    while await generated_tokens(worker) < before + 2:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return task


@pytest.mark.parametrize("path", LONG_CALLS)
async def test_a_generation_that_the_trainers_pause_aborts_is_repeated(tmp_path, worker, path):
    async with job(tmp_path, worker.base_url, pause_routes="vllm") as (_, play, counts):
        playing = await in_mid_generation(worker, play(LONG_CALLS[path], path))
        await post(worker, "/pause")
        try:
            while not (counts[wire.GENERATION_ABORTED] or playing.done()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        finally:
            await post(worker, "/resume")
        reply, row = await playing
    usage = reply["usage"]
    assert usage.get("completion_tokens", usage.get("output_tokens")) == LONG
    assert row["finish_reason"] in ("length", "max_tokens", "max_output_tokens")


@pytest.mark.parametrize("resets", [True, False])
async def test_the_default_update_leaves_no_old_prefix(tmp_path, worker, checkpoints, resets):
    """Without the reset, this shows the fault that it prevents."""
    async with job(tmp_path, worker.base_url, reset_cache=resets) as (engine, play, _):
        await play(SHORT_CALL)
        async with engine.paused("weights") as held:
            await load(worker, checkpoints[1])
            await held.set_policy_version(1)
        reply, row = await play(SHORT_CALL)
        await post(worker, "/reset_prefix_cache")
        _, clean = await play(SHORT_CALL)
    cached = (reply["usage"]["prompt_tokens_details"] or {}).get("cached_tokens")
    is_right = row["logprobs"] == pytest.approx(clean["logprobs"], abs=1e-4)
    assert (not cached, is_right, row["policy_version"]) == (resets, resets, 1)


async def test_a_frozen_generation_has_the_versions_that_vllm_reports(
    tmp_path, worker, checkpoints
):
    body = {"token_ids": [1, 2, 3], "sampling_params": {"max_tokens": LONG, "ignore_eos": True}}
    async with job(tmp_path, worker.base_url, pause_routes="vllm") as (engine, play, _):
        playing = await in_mid_generation(worker, play(body, "/inference/v1/generate"))
        async with engine.paused("weights", generations="freeze") as held:
            await load(worker, checkpoints[1])
            await post(worker, "/update_weight_version", new_version="1")
            await held.set_policy_version(1)
            _, evaluated = await play(SHORT_CALL)
            assert (await worker.get("/is_paused")).json()["is_paused"]
        _, row = await playing
    assert (row["span_versions"], sum(row["span_lengths"])) == ([0, 1], LONG)
    assert evaluated["policy_version"] == 1


async def test_behind_the_router_every_worker_is_frozen_or_none(tmp_path, servers):
    urls, router = [servers.url("worker0"), servers.url("worker1")], servers.url("router")

    async def paused():
        async with httpx.AsyncClient() as http:
            return [(await http.get(f"{url}/is_paused")).json()["is_paused"] for url in urls]

    async with job(tmp_path / "alone", router, pause_routes="vllm") as (engine, _, _):
        with pytest.raises(PauseFailed, match="model_servers"):
            async with engine.paused("weights", generations="freeze"):
                pytest.fail("the block ran")
        assert await paused() == [False, False]
    options = {"pause_routes": "vllm", "model_servers": urls}
    async with job(tmp_path / "listed", router, **options) as (engine, play, _):
        async with engine.paused("weights", generations="freeze"):
            assert await paused() == [True, True]
        assert await paused() == [False, False]
        await play(SHORT_CALL)
