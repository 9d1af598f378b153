"""Token mode turns on only after its replies have equalled direct ones."""

import asyncio
import logging
from functools import partial

import pytest

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.tokens import detection, generation
from tests.gym_world import code
from tests.harness.policy import PolicyHarness
from tests.token_mode.fake_vllm import Vllm

REQUEST = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 9}


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


@pytest.fixture(autouse=True)
def _token_api(monkeypatch, caplog):
    monkeypatch.setattr(generation, "detect", detection.detect)
    caplog.set_level(logging.INFO)


def policy_of(root, vllm):
    return PolicyHarness(root, vllm, token_mode="auto")


async def call(policy, rollout=0):
    return await policy.call({wire.ROLLOUT: f"p{rollout}_g0"}, **REQUEST)


async def test_the_proof_needs_no_equal_generations_and_leaves_no_rows(tmp_path):
    policy = policy_of(tmp_path, Vllm())
    text = (await call(policy)).json()["choices"][0]["message"]["content"]
    [row] = policy.sink.rows.values()
    assert "".join(map(chr, row["token_ids"])) == text
    assert policy.counts["token_mode_calls"] == 1


@pytest.mark.parametrize(
    ("fault", "logged"),
    [
        ("stop reason", "the stop reason of"),
        ("text", "the text of"),
        ("prompt", "the prompt of"),
        ("never streams", "sample requests failed"),
        ("hangs", "in time"),
        ("no backend", "only its direct route works"),
    ],
)
async def test_a_difference_is_logged_and_calls_are_forwarded(tmp_path, caplog, fault, logged):
    policy = policy_of(tmp_path, Vllm(fault))
    for rollout in range(3):
        assert (await call(policy, rollout)).is_success
        await asyncio.sleep(generation.DETECT_EVERY_S)
    assert [len(row["token_ids"]) for row in policy.sink.rows.values()] == [9] * 3
    assert not policy.counts["token_mode_calls"]
    [line] = [message for message in caplog.messages if "Token mode is off" in message]
    assert logged in line


@pytest.mark.parametrize("fault", ["paused", "pausing"])
async def test_a_pause_postpones_the_proof_and_its_call(tmp_path, fault):
    vllm = Vllm(fault)
    policy = policy_of(tmp_path, vllm)
    assert code(await call(policy)) == (503, wire.GENERATION_ABORTED)
    vllm.fault = ""
    assert (await call(policy)).is_success
    assert policy.counts["token_mode_calls"] == 1


async def test_calls_share_one_proof_after_an_outage(tmp_path):
    alone, vllm = Vllm(), Vllm()
    await call(policy_of(tmp_path, alone))
    policy = policy_of(tmp_path, vllm)
    vllm.is_down = True
    assert (await call(policy)).is_error
    vllm.is_down = False
    await asyncio.gather(*map(partial(call, policy), range(9)))
    assert (policy.counts["token_mode_calls"], vllm.generations) == (9, alone.generations + 8)


async def test_a_call_is_forwarded_if_only_the_token_route_turns_it_away(tmp_path):
    vllm = Vllm()
    policy = policy_of(tmp_path, vllm)
    await call(policy)
    vllm.fault = "no backend"
    reply = await call(policy, 1)
    assert reply.is_success
    assert wire.SAMPLED_AGAIN not in reply.headers
    assert (policy.counts["token_mode_calls"], policy.counts["token_mode_fallbacks"]) == (1, 1)


@pytest.mark.parametrize(
    ("fault", "is_checked_again"), [("stop reason", False), ("hangs", True), ("no backend", True)]
)
async def test_calls_with_tokens_repeat_only_a_proof_that_met_an_outage(
    tmp_path, monkeypatch, fault, is_checked_again
):
    vllm = Vllm(fault)
    policy = policy_of(tmp_path, vllm)
    await call(policy)
    vllm.fault = "stop reason"
    before = vllm.generations
    one_proof = Vllm("stop reason")
    await call(policy_of(tmp_path, one_proof))
    monkeypatch.setattr(generation.CallAttempt, "has_prefix", True)
    replies = await asyncio.gather(*map(partial(call, policy), range(1, 6)))
    assert all(reply.is_success for reply in replies)
    assert vllm.generations - before == 5 + is_checked_again * (one_proof.generations - 1)
