"""Streams arrive as they are generated, and a turn has the tokens that its agent took (W14)."""

import asyncio
import contextlib
import json

import pytest
from starlette.applications import Starlette
from starlette.responses import StreamingResponse
from starlette.routing import Route

from quiesce import Job
from tests.jobs.model import served, until
from tests.jobs.streaming_agents import CLIENTS, reads_all_streams, reads_stream

STALLED = set()
PROMPTS = []
READ_TIMEOUT_S = 7
DELAYS_S = {"two waits": (4, 4), "late headers": (10, 0), "late piece": (1, 10)}


def event(letter):
    choice = {"index": 0, "delta": {"content": letter}, "token_ids": list(letter.encode())}
    choice["finish_reason"] = None if letter else "stop"
    return f"data: {json.dumps({'object': 'chat.completion.chunk', 'choices': [choice]})}\n\n"


async def stall():
    """Send only comments until the client leaves."""
    STALLED.add(token := object())
    try:
        while True:
            yield await asyncio.sleep(1, ":\n\n")
    finally:
        STALLED.remove(token)


async def chat(request):
    body = await request.json()
    prompt = body["messages"][0]["content"]
    PROMPTS.append(prompt)
    stalls = prompt == "stall"
    breaks = prompt.isdigit() and PROMPTS.count(prompt) <= int(prompt)
    head_s, first_piece_s = DELAYS_S.get(prompt, (0, 0))
    await asyncio.sleep(head_s)

    async def events():
        await asyncio.sleep(first_piece_s)
        if breaks:
            yield event("x")
            await asyncio.sleep(0.5)
            raise ConnectionError("The model server has crashed.")
        for letter in (*"abc", ""):
            yield event(letter)
            if stalls:
                async with contextlib.aclosing(stall()) as comments:
                    async for comment in comments:
                        yield comment
        yield "data: [DONE]\n\n"

    async def padded_json():
        for _ in range(3):
            await asyncio.sleep(first_piece_s)
            yield "\n"
        yield json.dumps({"choices": [{"message": {"content": "a"}, "finish_reason": "stop"}]})

    if not body.get("stream"):
        return StreamingResponse(padded_json(), media_type="application/json")
    return StreamingResponse(events(), media_type="text/event-stream")


APP = Starlette(routes=[Route("/v1/chat/completions", chat, methods=["POST"])])


@pytest.fixture
def new_job(tmp_path, monkeypatch):
    with served(APP) as url:
        monkeypatch.setenv("MODEL_URL", url)
        PROMPTS.clear()
        yield lambda agent=reads_stream: Job(tmp_path, agent=agent, model=url, on_error="return")


def trained_text(rollout):
    return bytes(rollout.packed_row["token_ids"]).decode()


async def test_a_turn_has_the_tokens_that_its_agent_has_read(new_job):
    tasks = [{"client": it, "prompt": "go", "until": at} for it in CLIENTS for at in "bcz"]
    async with new_job() as job:
        groups = await job.play(1, tasks)
    seen = [(one.task["client"], one.error or trained_text(one), one.doubtful) for [one] in groups]
    assert seen == [(it["client"], "ab" if it["until"] == "b" else "abc", False) for it in tasks]


@pytest.mark.parametrize("to_judge", [False, True])
async def test_a_piece_arrives_at_once_and_a_close_reaches_the_server(new_job, to_judge):
    # The own connection of a socket-based client gives a judge's reply whole.
    clients = ["httpx", "aiohttp", "blocking httpx"] if to_judge else list(CLIENTS)
    with served(APP) as judge:
        url = {"url": f"{judge}/v1/chat/completions"} if to_judge else {}
        tasks = [{"client": it, "prompt": "stall", "until": "a", **url} for it in clients]
        async with new_job() as job:
            groups = await job.play(1, tasks)
            await until(lambda: not STALLED)
    assert [(one.error, one.turns) for [one] in groups] == [(None, not to_judge)] * len(tasks)


async def test_a_stream_that_the_agent_gives_up_midway_is_a_turn_up_to_there(new_job):
    task = {"client": "httpx", "prompt": "stall", "until": "z", "limit_s": 5}
    async with new_job() as job:
        [[rollout]] = await job.play(1, [task])
    assert (rollout.error, trained_text(rollout), rollout.doubtful) == (None, "a", False)


async def test_a_stream_that_an_outage_ends_is_replaced_and_earlier_turns_are_kept(new_job):
    async with new_job(reads_all_streams) as job:
        [[rollout]] = await job.play(1, [{"prompts": ["go", "1"]}])
    assert (rollout.result["heard"], trained_text(rollout)) == ("abcabc", "abcabc")
    assert (PROMPTS.count("go"), rollout.doubtful) == (1, False)


@pytest.mark.parametrize("streams", [True, False])
async def test_a_models_headers_and_pieces_restart_the_read_timeout(new_job, streams):
    task = {"client": "httpx", "until": "z", "read_timeout_s": READ_TIMEOUT_S, "streams": streams}
    async with new_job() as job:
        groups = await job.play(1, [{**task, "prompt": prompt} for prompt in DELAYS_S])
    assert [one.error and "ReadTimeout" in one.error for [one] in groups] == [None, True, True]
