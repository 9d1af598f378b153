"""A rollout is not blamed for stored responses that its model server has lost (W98)."""

import asyncio
import uuid
from functools import partial

import pytest
from starlette.applications import Starlette
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

import quiesce
from quiesce.models.apis import responses, sse
from tests.jobs import responses_agent
from tests.jobs.crashing import crash
from tests.jobs.model import served, until

SAID = ["ask 0", "1", "ask 1", "3", "ask 2", "5", "ask 3", "7"]


class Server:
    """Answers with the length of the conversation, and stores it in memory as vLLM does."""

    def __init__(self):
        self.stored = {}
        self.answered = []
        self.takes_outputs = True
        self.is_waiting = False
        self.waits_at = 5
        self.app = Starlette(routes=[Route("/v1/responses", self._create, methods=["POST"])])

    def restart(self):
        self.stored.clear()
        self.waits_at = None

    async def _create(self, request):
        body = await request.json()
        items = [{"content": body["input"]}] if isinstance(body["input"], str) else body["input"]
        previous = body.get("previous_response_id")
        while len(self.stored.get(previous, [])) + len(items) == self.waits_at:
            self.is_waiting = True
            await asyncio.sleep(0.01)
            if await request.is_disconnected():
                self.is_waiting = False
                return Response(status_code=499)
        if previous and previous not in self.stored:
            error = {"message": f"Response with id '{previous}' not found."}
            return JSONResponse({"error": error}, 404)
        if len(items) > 1 and not self.takes_outputs:
            return JSONResponse({"error": {"message": "1 validation error"}}, 400)
        contents = (item["content"] for item in items)
        texts = [it if isinstance(it, str) else it[0]["text"] for it in contents]
        texts = self.stored.get(previous, []) + texts
        self.answered.append(texts)
        reply = self._reply(texts, str(len(texts)))
        if body.get("store", True):
            self.stored[reply["id"]] = [*texts, str(len(texts))]
        if not body.get("stream"):
            return JSONResponse(reply)
        event = sse.event_of({"type": responses.FINAL[0], "response": reply})
        return Response(event, media_type="text/event-stream")

    def _reply(self, texts, text):
        part = {"type": "output_text", "text": text}
        part["logprobs"] = [{"token": text, "logprob": -0.5}]
        return {
            "id": f"resp_{uuid.uuid4().hex}",
            "status": "completed",
            "output": [{"type": "message", "role": "assistant", "content": [part]}],
            "prompt_token_ids": list("".join(texts).encode()),
            "token_ids": list(text.encode()),
        }


@pytest.fixture
def server():
    with served((server := Server()).app) as server.url:
        yield server
        server.waits_at = None


def job_in(folder, server, fields, **more):
    agent = partial(responses_agent.chain, url=f"{server.url}/v1/responses", fields=fields)
    return quiesce.Job(folder, agent=agent, model=server.url, group_size=1, **more)


async def play_through_restart(folder, server, *, kills_job=True, fields=(), **more):
    async with job_in(folder / "run", server, fields, **more) as job:
        playing = asyncio.create_task(job.play(1, [{}]))
        await until(lambda: server.is_waiting)
        if not kills_job:
            server.restart()
            [[rollout]] = await playing
            return rollout
        crashed = crash(folder / "run")
        playing.cancel()
        await asyncio.wait([playing])
    await until(lambda: not server.is_waiting)
    server.restart()
    async with job_in(crashed, server, fields, **more) as job:
        [[rollout]] = await job.play(1, [{}])
    return rollout


@pytest.mark.parametrize(("kills_job", "streams"), [(True, False), (True, True), (False, False)])
async def test_a_rollout_continues_with_its_whole_conversation(
    tmp_path, server, kills_job, streams
):
    fields = {"stream": streams}
    rollout = await play_through_restart(tmp_path, server, kills_job=kills_job, fields=fields)
    assert (rollout.error, rollout.attempts, rollout.reward) == (None, 1, 7)
    assert server.answered == [SAID[:count] for count in (1, 3, 5, 7)]
    [trajectory] = rollout.trajectories
    assert bytes([*trajectory.prompt_ids, *trajectory.completion_ids]).decode() == "".join(SAID)


@pytest.mark.parametrize("obstacle", ["no requests", "a credential", "a refusal"])
async def test_a_rollout_starts_over_if_its_input_cannot_be_rebuilt(tmp_path, server, obstacle):
    server.takes_outputs = obstacle != "a refusal"
    rollout = await play_through_restart(
        tmp_path,
        server,
        fields={"api_key": "made-up"} if obstacle == "a credential" else {},
        agent_options={"record_requests": obstacle != "no requests"},
    )
    assert (rollout.error, rollout.attempts, rollout.reward, rollout.turns) == (None, 2, 7, 4)


async def test_an_agent_that_does_not_store_its_responses_gets_the_error(tmp_path, server):
    async with job_in(tmp_path, server, {"store": False}) as job:
        [[rollout]] = await job.play(1, [{}])
    assert (rollout.end, rollout.attempts, rollout.turns) == ("task_error", 1, 1)
