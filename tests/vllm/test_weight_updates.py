"""Weight updates on two real vLLM servers and vLLM's router (make test-weight-updates)."""

import asyncio

import httpx
import pytest

from quiesce import PauseFailed
from quiesce.participants.gym.protocol import wire
from tests.model_servers.servers import chosen
from tests.vllm.support import LIMIT_S, LONG, MESSAGES, in_mid_generation, job, load, post

LONG_CALLS = {
    "/v1/chat/completions": {"messages": MESSAGES, "max_tokens": LONG},
    "/v1/messages": {"messages": MESSAGES, "max_tokens": LONG},
    "/v1/responses": {"input": MESSAGES, "max_output_tokens": LONG},
}
SHORT_CALL = {"messages": MESSAGES, "max_tokens": 4, "logprobs": True}
pytestmark = [
    pytest.mark.timeout(LIMIT_S),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm"),
]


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
async def test_the_default_update_leaves_no_stale_prefix_in_the_cache(
    tmp_path, worker, checkpoints, resets
):
    """The case without the cache reset shows the fault that the reset prevents."""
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
