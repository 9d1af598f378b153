"""Interrupted greedy replies on real vLLM equal uninterrupted ones (make test-weight-updates)."""

import asyncio
import contextlib
import json

import httpx
import pytest

from tests.jobs.support import finish
from tests.model_servers.servers import MODEL, chosen
from tests.vllm.support import (
    LIMIT_S,
    LONG,
    MESSAGES,
    TOLERANCE,
    assert_same_tokens,
    direct,
    job,
    kill_job,
    load,
    logprobs_of,
    post,
    read_metrics,
    trainer,
)

PREFIX = 64  # This many tokens are generated before a test intervenes.
# Without the penalty, random weights repeat one token, which would hide a misplaced cut.
BODY = {
    "model": MODEL, "messages": MESSAGES, "max_tokens": LONG, "temperature": 0,
    "repetition_penalty": 5, "ignore_eos": True,
}  # fmt: skip
pytestmark = [
    pytest.mark.timeout(LIMIT_S),
    pytest.mark.skipif("vllm" not in chosen(), reason="run by make test-vllm"),
]


@pytest.fixture(scope="module")
def replies():
    return []


@pytest.fixture
async def uncut(worker, replies):
    if not replies:
        replies.append(await direct(worker, BODY))
        assert len(set(replies[0]["token_ids"])) > PREFIX
    return replies[0]


async def unfinished(worker):
    """Return how many requests are running, and the tokens of all that have not finished."""
    names = ("num_requests_running", "generation_tokens_total", "request_generation_tokens_sum")
    running, total, finished = await read_metrics(worker, *names)
    return running, total - finished


async def until_prefix(worker, before):
    """Wait until a reply has `PREFIX` tokens. The replies of token mode's proof are shorter."""
    while True:
        running, tokens = await unfinished(worker)
        if running == 1 and tokens >= before + PREFIX:
            return
        await asyncio.sleep(0.05)


async def in_mid_reply(worker, playing):
    _, before = await unfinished(worker)
    task = asyncio.create_task(playing)
    await until_prefix(worker, before)
    return task


def has_saved_tokens(root):
    with contextlib.suppress(FileNotFoundError):  # A save may delete a segment of the log.
        return any(b'"ids.1.0"' in path.read_bytes() for path in root.glob(".rows/*/*.log"))
    return False


async def test_a_job_that_is_killed_in_mid_reply_continues(tmp_path, worker, uncut):
    body = BODY | {"stream": True}
    _, before = await unfinished(worker)
    try:
        with trainer(tmp_path, worker, body) as process:
            await until_prefix(worker, before)
            await post(worker, "/pause?mode=keep")
            while not has_saved_tokens(tmp_path / "run"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            kill_job(process)
    finally:
        await post(worker, "/resume")
    with trainer(tmp_path, worker, body) as process:
        status, output, log = finish(process)
    assert status == 0, log
    assert "Token mode is on" in log
    result = json.loads(output)
    assert_same_tokens(result["rows"][0], uncut)
    assert 0 < result["counts"]["tokens_continued"] < LONG


async def test_a_reply_that_vllm_aborts_continues(tmp_path, worker, uncut):
    async with job(tmp_path, worker.base_url, token_mode="auto") as (_, play, counts):
        playing = await in_mid_reply(worker, play(BODY))
        await post(worker, "/pause?mode=abort")
        await post(worker, "/resume")
        _, row = await playing
    assert_same_tokens(row, uncut)
    assert PREFIX <= counts["tokens_continued"] < LONG


@pytest.mark.parametrize("checkpoint", [0, 1])
async def test_an_aborting_update_continues_on_the_new_weights(
    tmp_path, worker, uncut, checkpoints, checkpoint
):
    async with job(tmp_path, worker.base_url, token_mode="auto") as (engine, play, _):
        playing = await in_mid_reply(worker, play(BODY))
        async with engine.paused("weights", generations="abort") as held:
            await load(worker, checkpoints[checkpoint])
            await held.set_policy_version(1)
        _, row = await playing
    (old, new), ids = row["span_lengths"], list(row["token_ids"])
    assert (row["span_versions"], old + new) == ([0, 1], LONG)
    assert ids[:old] == uncut["token_ids"][:old]
    assert (ids == uncut["token_ids"]) == (checkpoint == 0)
    sequence = [*row["prompt_token_ids"], *ids]
    scored = await post(worker, "/v1/completions", prompt=sequence, max_tokens=1, prompt_logprobs=0)
    scores = zip(ids[old:], scored.json()["choices"][0]["prompt_logprobs"][-new:], strict=True)
    expected = logprobs_of(uncut)[:old] + [score[str(token)]["logprob"] for token, score in scores]
    assert list(row["logprobs"]) == pytest.approx(expected, abs=TOLERANCE)


async def test_another_replica_continues_the_reply_of_a_killed_one(tmp_path, servers, uncut):
    urls = [servers.url("worker1"), servers.url("worker0")]
    async with (
        httpx.AsyncClient(base_url=urls[0], timeout=LIMIT_S) as doomed,
        job(tmp_path, urls, token_mode="auto") as (_, play, counts),
    ):
        playing = await in_mid_reply(doomed, play(BODY))
        servers.kill("worker1")
        _, row = await playing
    assert_same_tokens(row, uncut)
    assert 0 < counts["tokens_continued"] < LONG
