"""A streamed turn is trained on in full, so a row is marked if its agent had less of it (W14)."""

import asyncio
import json

import pytest
from starlette.applications import Starlette
from starlette.responses import StreamingResponse
from starlette.routing import Route

from quiesce import Job
from tests.jobs.model import served
from tests.jobs.streaming_agents import CLIENTS, reads_stream

READ_TIMEOUT_S = 7
DELAYS_S = {"two waits": (4, 4), "late headers": (10, 0), "late piece": (1, 10)}


def event(letter):
    choice = {"index": 0, "delta": {"content": letter}, "token_ids": list(letter.encode())}
    choice["finish_reason"] = None if letter else "stop"
    return f"data: {json.dumps({'object': 'chat.completion.chunk', 'choices': [choice]})}\n\n"


async def chat(request):
    body = await request.json()
    prompt = body["messages"][0]["content"]
    stalls = prompt == "stall"
    head_s, first_piece_s = DELAYS_S.get(prompt, (0, 0))
    await asyncio.sleep(head_s)

    async def events():
        await asyncio.sleep(first_piece_s)
        for letter in (*"abc", ""):
            yield event(letter)
            await asyncio.sleep(600 * stalls)
        yield "data: [DONE]\n\n"

    async def padded_json():
        for _ in range(3):
            await asyncio.sleep(first_piece_s)
            yield "\n"
        yield json.dumps({"choices": [{"message": {"content": "a"}, "finish_reason": "stop"}]})

    if not body.get("stream"):
        return StreamingResponse(padded_json(), media_type="application/json")
    return StreamingResponse(events(), media_type="text/event-stream")


@pytest.fixture
def new_job(tmp_path, monkeypatch):
    with served(Starlette(routes=[Route("/v1/chat/completions", chat, methods=["POST"])])) as url:
        monkeypatch.setenv("MODEL_URL", url)
        yield lambda **more: Job(tmp_path, agent=reads_stream, model=url, on_error="return", **more)


async def test_a_stream_that_is_closed_before_its_last_text_is_marked(new_job):
    tasks = [{"client": it, "prompt": "go", "until": until} for it in CLIENTS for until in "bcz"]
    async with new_job() as job:
        groups = await job.play(1, tasks)
    marks = [(one.task["client"], one.error or one.uncertain_turns) for [one] in groups]
    assert marks == [(task["client"], task["until"] == "b") for task in tasks]


@pytest.mark.parametrize("is_agents_limit", [True, False])
async def test_a_stream_that_the_agent_gives_up_midway_is_marked(new_job, is_agents_limit):
    task = {"client": "httpx", "prompt": "stall", "until": "z"}
    task["limit_s"] = 5 if is_agents_limit else None
    async with new_job(timeout_s=None if is_agents_limit else 5) as job:
        [[rollout]] = await job.play(1, [task])
    assert (not rollout.error, rollout.uncertain_turns) == (is_agents_limit, is_agents_limit)


@pytest.mark.parametrize("streams", [True, False])
async def test_a_models_headers_and_pieces_restart_the_read_timeout(new_job, streams):
    task = {"client": "httpx", "until": "z", "read_timeout_s": READ_TIMEOUT_S, "streams": streams}
    async with new_job() as job:
        groups = await job.play(1, [{**task, "prompt": prompt} for prompt in DELAYS_S])
    assert [one.error and "ReadTimeout" in one.error for [one] in groups] == [None, True, True]
