"""No failure of the model server becomes an agent's result (W50, W53, W54)."""

import asyncio
import contextlib

import httpx
import pytest

from quiesce.checks.virtual_time import VirtualTimeLoop
from quiesce.models.apis.sse import event_of
from quiesce.participants.gym.protocol import wire
from tests.gym_world import GymHarness, code
from tests.streaming import DONE, PATH, chunk
from tests.unit.quiesce.servers.policy.support import (
    PLAIN,
    STREAMED,
    URL,
    TransparencyHarness,
    after,
    stream,
)

MESSAGES, RESPONSES = "/v1/messages", "/v1/responses"


@pytest.fixture
def anyio_backend():
    return "asyncio", {"loop_factory": VirtualTimeLoop}


def plain(body, status=200):
    return lambda: httpx.Response(status, json=body)


def streamed(*events):
    return lambda: stream(*(event if type(event) is bytes else event_of(event) for event in events))


def choices(*reasons):
    return {"choices": [{"index": n, "finish_reason": why} for n, why in enumerate(reasons)]}


ABORTS = {
    "chat": (PATH, plain(choices("abort"))),
    "one choice of two": (PATH, plain(choices("stop", "abort"))),
    "chat stream": (PATH, streamed(chunk("a", 1), choices("abort"), DONE)),
    "completions": ("/v1/completions", plain(choices("abort"))),
    "generate": ("/generate", plain({"meta_info": {"finish_reason": {"type": "abort"}}})),
    "messages": (MESSAGES, plain({"type": "message", "content": []})),
    "messages stream": (MESSAGES, streamed({"type": "message_delta"}, {"type": "message_stop"})),
    "responses": (RESPONSES, plain({"status": "cancelled", "output": []})),
}
DISGUISED = {
    **ABORTS,
    "a stream that ends early": (PATH, streamed(chunk("a", 1))),
    "an empty stream": (PATH, streamed()),
    "no choices": (PATH, plain({"choices": None})),
    "a gateway's page": (PATH, lambda: httpx.Response(200, html="<p>Please wait</p>")),
    "half of the JSON": (PATH, lambda: httpx.Response(200, content=b'{"choices": [{"text": "')),
}
GOOD = {"choices": [{"text": "hi", "finish_reason": "stop"}], "content": [], "stop_reason": "stop"}


def once(failure):
    answers = [httpx.Response(200, json=GOOD), failure()]
    return lambda _: answers.pop()


@pytest.mark.parametrize(("path", "failure"), DISGUISED.values(), ids=DISGUISED)
async def test_a_generation_that_was_cut_short_is_retried_transparently(tmp_path, path, failure):
    job = TransparencyHarness(tmp_path, once(failure))
    [heard] = await job.hears(PLAIN, url=f"http://policy{path}")
    assert (heard.json(), len(job.requests), len(job.column())) == (GOOD, 2, 1)
    counts = job.world.policy._capture.counts
    assert counts[wire.GENERATION_ABORTED] + counts[wire.GENERATION_FAILED] == 1


@pytest.mark.parametrize(("path", "failure"), ABORTS.values(), ids=ABORTS)
async def test_a_judge_gets_no_aborted_generation_either(tmp_path, path, failure):
    job = TransparencyHarness(tmp_path, once(failure))
    heard = await job.world.clients["policy"].post(path, json=PLAIN)
    if "event-stream" in heard.headers["content-type"]:
        assert wire.GENERATION_ABORTED in heard.text.splitlines()[-2]
    else:
        assert heard.json() == GOOD


@pytest.mark.parametrize(
    ("reason", "error", "tries"),
    [("abort", (503, wire.GENERATION_ABORTED), 60), ("error", (502, wire.GENERATION_ERROR), 1)],
)
async def test_a_server_that_never_finishes_is_an_outage(tmp_path, reason, error, tries):
    async def loop(http):
        return code(await http.post(URL, json=PLAIN))

    job = TransparencyHarness(tmp_path, lambda _: httpx.Response(200, json=choices(reason)))
    job._loop = loop
    reply = await job.world.run()
    assert (reply.end, tuple(reply.result), len(job.calls)) == ("model_server", error, tries)


def error(status, message="no", **more):
    return plain({"error": {"message": message, **more}}, status)


SERVER_FAULTS = {
    **{str(status): error(status) for status in (401, 403, 404, 409, 424, 429, 503, 529)},
    "status 400": error(400, "EngineDeadError: EngineCore encountered an issue"),
    "in a stream": streamed(chunk("a", 1), {"error": {"message": "no", "code": 503}}, DONE),
}
REQUEST_FAULTS = {
    "status 200": error(200),
    "finish reason error": plain(choices("error")),
    "500 in a stream": streamed(chunk("a", 1), {"error": {"message": "no", "code": 500}}, DONE),
    **{str(status): error(status) for status in (400, 408, 413, 422, 500, 502, 504)},
    "an overflow with 500": error(500, "the request exceeds the available context size"),
    "in a stream": streamed({"error": {"message": "no", "code": 400}}, DONE),
    "of Anthropic": streamed({"type": "error", "error": {"type": "invalid_request_error"}}),
    "of TGI": streamed({"error": "Input validation error: no inputs", "error_type": "validation"}),
}


async def end_of(root, failure, *prompts):
    """Return how a rollout ends when its second call fails and the loop ignores the failure."""

    async def loop(http):
        for prompt in prompts:
            await http.post(URL, json={"messages": [prompt]})
        return {"reward": 0.0}

    job = TransparencyHarness(
        root, after(httpx.Response(200, json=GOOD), failure()), tokens="given"
    )
    job._loop = loop
    return (await job.world.run()).end


@pytest.mark.parametrize("failure", SERVER_FAULTS.values(), ids=SERVER_FAULTS)
async def test_a_failure_is_an_outage_unless_a_retry_of_the_request_succeeds(tmp_path, failure):
    assert await end_of(tmp_path, failure, "a", "b") == "model_server"
    assert await end_of(tmp_path, failure, "a", "b", "c") == "model_server"
    assert await end_of(tmp_path, failure, "a", "b", "b") == "result"


@pytest.mark.parametrize("failure", REQUEST_FAULTS.values(), ids=REQUEST_FAULTS)
async def test_an_error_that_the_request_caused_is_not_an_outage(tmp_path, failure):
    assert await end_of(tmp_path, failure, "a", "b") == "result"


async def test_an_identical_concurrent_request_is_not_a_retry_of_a_failed_one(tmp_path):
    job = TransparencyHarness(tmp_path, after(error(503)()))

    async def loop(http):
        return len(await asyncio.gather(*(http.post(URL, json=STREAMED) for _ in range(2))))

    job._loop = loop
    assert (await job.world.run()).end == "model_server"


@pytest.mark.parametrize(("falls_back", "end"), [(True, "result"), (False, "model_server")])
async def test_an_agent_may_probe_for_an_api(tmp_path, falls_back, end):
    async def loop(http):
        await http.post(f"http://policy{RESPONSES}", json=PLAIN)
        return falls_back and (await http.post(URL, json=PLAIN)).status_code

    job = TransparencyHarness(tmp_path, after(error(404)()), tokens="given")
    job._loop = loop
    assert (await job.world.run()).end == end


@pytest.mark.parametrize("limit", ["own_s", "http_s"])
async def test_a_generation_that_the_agent_abandons_is_cancelled(tmp_path, limit):
    async def loop(task, http):
        with contextlib.suppress(TimeoutError, httpx.ReadTimeout):
            async with asyncio.timeout(task.get("own_s")):
                await http.post(URL, json={"messages": []}, timeout=task.get("http_s"))
        await asyncio.sleep(1)
        return world.policy.blockers()

    world = GymHarness(tmp_path, loop)
    world.upstream.open.clear()
    assert (await world.run(task={limit: 5})).result == []
