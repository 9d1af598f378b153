"""A loop receives the same responses through quiesce as without it (W15, W35, W37)."""

from __future__ import annotations

import asyncio
import gzip
import json

import aiohttp
import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.checks.virtual_time import run
from quiesce.models.apis import APIS
from quiesce.models.apis.sse import event_of
from quiesce.participants.gym.client.connections import NEW_CONNECTION
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy import response_parser, upstream
from quiesce.servers.policy.upstream import TRIES
from quiesce.testing import check_loop
from tests.gym_world import code
from tests.streaming import DONE, MARKS, PATH, chunk, stripped
from tests.unit.quiesce.servers.policy.support import (
    PLAIN,
    STREAMED,
    URL,
    TransparencyHarness,
    after,
    generation,
    stream,
)

LOST = httpx.ReadError("the cable was pulled")
TOO_LONG = {"error": {"message": "longer than the context"}}
NO_LOGPROBS = {"error": {"message": "logprobs are not supported"}}


# -- errors are answers ----------------------------------------------------------------------------


@pytest.mark.parametrize("tokens", ["wanted", "required"])
@pytest.mark.parametrize("before", [b"", b": ping\n\n", stripped("hi")])
@pytest.mark.parametrize(
    "end",
    [
        [event_of(TOO_LONG), DONE],
        [event_of(TOO_LONG), LOST],
        [b"event: error\ndata: overloaded\n\n"],
        [b'error: {"code": 400}\n\n'],
    ],
)
async def test_an_error_in_a_stream_is_delivered_once_and_is_not_a_turn(
    tmp_path, tokens, before, end
):
    job = TransparencyHarness(tmp_path, after(stream(before, *end)), tokens=tokens)
    failed, _ = await job.hears(STREAMED, STREAMED)
    assert failed.content == before + b"".join(piece for piece in end if piece is not LOST)
    assert (failed.status_code, len(job.requests), job.column()) == (200, 2, [[7]])


async def test_a_failed_response_that_echoes_the_capture_fields_is_not_retried(tmp_path):
    failed = event_of({"type": "response.failed", "response": TOO_LONG | {"top_logprobs": 0}})
    job = TransparencyHarness(tmp_path, after(stream(failed)))
    [heard] = await job.hears(STREAMED, url="http://policy/v1/responses")
    assert (heard.content, len(job.requests)) == (failed, 1)


async def test_a_caller_that_accepts_no_correction_receives_the_error_unchanged(tmp_path):
    job = TransparencyHarness(tmp_path, after(stream(chunk("hi", 7), event_of(NO_LOGPROBS))))
    heard = await job.world.clients["policy"].post(PATH, json=STREAMED, headers=MARKS)
    assert (heard.content, job.column()) == (stripped("hi") + event_of(NO_LOGPROBS), [])


@pytest.mark.parametrize("status", [200, 401, 413, 429, 499, 503, 529])
async def test_an_error_for_the_loops_own_request_is_delivered_with_its_headers(tmp_path, status):
    async def loop(_):
        async with aiohttp.ClientSession() as session, session.post(URL, json=PLAIN) as reply:
            return reply.status, reply.headers["retry-after"], await reply.json()

    job = TransparencyHarness(
        tmp_path, after(httpx.Response(status, json=TOO_LONG, headers={"retry-after": "3"}))
    )
    assert await job.play(loop) == [status, "3", TOO_LONG]
    assert (len(job.requests), job.column()) == (1, [])


async def test_a_sink_that_raises_fails_a_stream_once(tmp_path, caplog):
    async def put(key, row):
        raise KeyError(key)

    job = TransparencyHarness(tmp_path, generation)
    job.world.sink.put = put
    [heard] = await job.hears(STREAMED)
    assert (code(heard), len(job.requests)) == ((500, wire.IO_ERROR), 1)
    assert "raised KeyError" in caplog.text


async def test_a_stream_without_required_tokens_is_refused_once(tmp_path):
    job = TransparencyHarness(tmp_path, after(stream(stripped("hi"), DONE)), tokens="required")
    [heard] = await job.hears(STREAMED)
    assert (code(heard), len(job.requests)) == ((422, wire.TOKENS_MISSING), 1)


# -- streams as servers write them -----------------------------------------------------------------

SPELLINGS = {
    "no empty line at the end": lambda body: body[:-1],
    "no line end at the end": lambda body: body[:-2],
    "a comment at the end": lambda body: body + b": bye",
    "a byte order mark": lambda body: b"\xef\xbb\xbf" + body,
    "CRLF": lambda body: body.replace(b"\n", b"\r\n"),
    "CR": lambda body: body.replace(b"\n", b"\r"),
    "mixed line ends": lambda body: body.replace(b"\n\n", b"\n\r\n"),
    "no empty lines": lambda body: body.replace(b"\n\n", b"\n"),
    "no blanks": lambda body: body.replace(b" ", b""),
    "fields after the data": lambda body: body.replace(b"\n\n", b"\nid: 1\nretry: 5\n\n"),
    "UTF-8": lambda body: body.replace(b"\\u2028", "\u2028".encode()),
}


@pytest.mark.parametrize("kind", ["Text/Event-Stream; charset=utf-8", "text/plain"])
@pytest.mark.parametrize("spelled", SPELLINGS.values(), ids=SPELLINGS)
async def test_a_stream_arrives_byte_for_byte_however_it_is_formatted(tmp_path, spelled, kind):
    body = spelled(chunk("a\u2028", 1) + chunk("b", 2) + DONE)
    job = TransparencyHarness(tmp_path, after(stream(*(bytes([byte]) for byte in body), kind=kind)))
    [heard] = await job.hears(STREAMED)
    assert heard.content == spelled(stripped("a\u2028") + stripped("b") + DONE)
    assert (job.column(), job.column("missing")) == ([[1, 2]], ["prompt_token_ids"])


@pytest.mark.parametrize("then", [LOST, asyncio.Event()], ids=["cut", "left open"])
async def test_a_reply_is_complete_once_its_final_event_arrives(tmp_path, monkeypatch, then):
    monkeypatch.setattr(response_parser, "LINGER_S", 0.0)
    job = TransparencyHarness(tmp_path, after(stream(chunk("a", 1), DONE, then)))
    [heard] = await job.hears(STREAMED)
    assert (heard.content, job.column()) == (stripped("a") + DONE, [[1]])


NAMES = "choices delta text type index meta_info output_ids output content response".split()  # noqa: SIM905
ODD = st.recursive(
    st.sampled_from([None, True, 7, 10**400, "a", "\ud800"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from(NAMES), inner),
    max_leaves=6,
)


@given(st.sampled_from(APIS), st.lists(ODD, max_size=3))
def test_any_malformed_reply_is_forwarded_unchanged_or_retried(tmp_path_factory, known, said):
    body = b"".join(f"data: {json.dumps(data)}\n\n".encode() for data in said) + DONE
    job = TransparencyHarness(tmp_path_factory.getbasetemp(), after(stream(body)), tokens="given")
    [heard] = run(job.hears(STREAMED, url=f"http://policy{known.path}"))
    repeated = len(job.requests) > 1  # A reply without a generation or an end is retried (W53).
    assert heard.content == body or repeated


# -- lost connections ------------------------------------------------------------------------------

LOSSES = {
    "before the head": lambda: LOST,
    "half-way": lambda: stream(chunk("other", 1), b"data: {", LOST),
    "where closing is the end": lambda: stream(chunk("other", 1), framed=False),
}


@pytest.mark.parametrize("loss", LOSSES.values(), ids=LOSSES)
async def test_a_lost_call_is_sent_again(tmp_path, loss):
    job = TransparencyHarness(tmp_path, after(loss(), loss()))
    [heard] = await job.hears(STREAMED)
    assert (heard.content, job.column()) == (stripped("hi") + DONE, [[7]])


async def test_a_call_that_is_lost_before_its_reply_gets_a_new_connection(tmp_path, caplog):
    job = TransparencyHarness(tmp_path, after(LOST, LOST))
    await job.hears(STREAMED)
    assert [sent.extensions[NEW_CONNECTION] for sent in job.requests] == [False, True, True]
    assert caplog.text.count("Lost a connection to") == 1


async def test_the_loop_receives_the_cause_when_the_retries_run_out(tmp_path):
    job = TransparencyHarness(tmp_path, lambda _: LOSSES["half-way"]())
    [heard] = await job.hears(STREAMED)
    assert code(heard) == (502, wire.UNREACHABLE)
    assert "the cable was pulled" in heard.text
    assert (len(job.calls), job.column()) == (TRIES, [])


@pytest.mark.parametrize(("path", "new"), [(PATH, [False, True]), ("/update_weights", [True])])
async def test_of_calls_without_a_rollout_only_harmless_ones_are_sent_again(tmp_path, path, new):
    job = TransparencyHarness(tmp_path, after(LOST))
    await job.world.clients["policy"].post(path, json=PLAIN)
    assert [sent.extensions[NEW_CONNECTION] for sent in job.requests] == new


# -- fields that we added --------------------------------------------------------------------------

REFUSALS = {
    **{str(s): lambda s=s: httpx.Response(s, text="no") for s in (400, 422, 501)},
    **{str(s): lambda s=s: httpx.Response(s, json=NO_LOGPROBS) for s in (200, 403, 500, 503)},
    "an event": lambda: stream(event_of(NO_LOGPROBS), DONE),
    "a later event": lambda: stream(stripped(""), event_of(NO_LOGPROBS)),
}
FAULTS = {
    "404": lambda: httpx.Response(404),
    "500": lambda: httpx.Response(500),
    "a crash in logprobs": lambda: httpx.Response(500, text="out of memory in gather_logprobs"),
    "NaN": lambda: httpx.Response(400, text="Out of range float values are not JSON compliant"),
    "no adapter": lambda: httpx.Response(400, text="Got LoRA adapter that has never been loaded"),
    "a dropped connection": lambda: stream(stripped(""), LOST),
}


@pytest.mark.parametrize("refusal", REFUSALS.values(), ids=REFUSALS)
async def test_a_refusal_of_the_capture_fields_never_reaches_the_loop(tmp_path, refusal):
    job = TransparencyHarness(
        tmp_path, lambda asked: generation(asked) if asked.keys() == STREAMED.keys() else refusal()
    )
    heard = await job.hears(*[STREAMED] * 3)
    assert {reply.content for reply in heard} == {stripped("hi") + DONE}
    assert [json.loads(sent.content) for sent in job.requests[-2:]] == [STREAMED] * 2, "learned"


@pytest.mark.parametrize("odd", [{"stream": True}, {"tools": [{}]}, {"model": "b"}, {"n": 2}])
async def test_a_refusal_for_one_kind_of_request_does_not_disable_capture_for_others(tmp_path, odd):
    def model(asked):
        refused = asked.get("logprobs") and odd.items() <= asked.items()
        return REFUSALS["400"]() if refused else generation(asked)

    job, usual = TransparencyHarness(tmp_path, model), PLAIN | {"model": "a"}
    await job.hears(usual | odd, usual)
    assert job.column() == [[], [7]]


@pytest.mark.parametrize("status", [404, 500])
async def test_an_error_is_not_replaced_by_another_sample(tmp_path, status):
    job = TransparencyHarness(tmp_path, after(httpx.Response(status)))
    first, _ = await job.hears(PLAIN, PLAIN)
    assert (first.status_code, len(job.calls), job.column()) == (status, 2, [[7]])


async def test_fields_on_which_a_server_always_crashes_are_dropped(tmp_path):
    job = TransparencyHarness(
        tmp_path,
        lambda body: httpx.Response(500) if "return_token_ids" in body else generation(body),
    )
    [heard] = await job.hears(PLAIN)
    assert heard.status_code == 200


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
async def test_a_fault_drops_no_field_even_of_the_first_call(tmp_path, fault):
    job = TransparencyHarness(tmp_path, lambda _: fault())
    await job.hears(STREAMED)
    assert len({sent.content for sent in job.calls}) == 1


async def test_the_word_include_in_an_error_is_not_taken_for_a_refused_field(tmp_path):
    job = TransparencyHarness(
        tmp_path, after(httpx.Response(503, text="Please include the request ID"))
    )
    [heard] = await job.hears(PLAIN, url="http://policy/v1/responses")
    assert (heard.status_code, len(job.requests)) == (503, 1)


@pytest.mark.parametrize("refusal", REFUSALS.values(), ids=REFUSALS)
async def test_fields_that_the_server_has_accepted_are_never_dropped(tmp_path, refusal):
    def model(asked):
        refused = asked.get("logprobs") and asked["messages"] == ["odd"]
        return refusal() if refused else generation(asked)

    job = TransparencyHarness(tmp_path, model)
    await job.hears(STREAMED, *[STREAMED | {"messages": ["odd"]}] * 4, STREAMED)
    assert job.column() == [[7], [7]]


async def test_a_sample_that_the_server_rejects_after_a_success_is_not_replaced(tmp_path):
    job = TransparencyHarness(tmp_path, after(generation({"logprobs": True}), REFUSALS["400"]()))
    _, heard = await job.hears(PLAIN, PLAIN)
    assert (heard.status_code, len(job.calls), job.column()) == (400, 2, [[7]])


async def test_refused_capture_fields_are_tried_again_later(tmp_path, monkeypatch):
    def model(asked):
        return (
            REFUSALS["400"]()
            if asked.keys() != PLAIN.keys() and not job.column()
            else generation(asked)
        )

    monkeypatch.setattr(upstream, "RECHECK_CALLS", 3)
    job = TransparencyHarness(tmp_path, model)
    await job.hears(*[PLAIN] * 4)
    assert job.column() == [[], [], [7], [7]]


# -- calls that generate nothing -------------------------------------------------------------------


@pytest.mark.parametrize(
    "call",
    [
        "GET /v1/models", "GET /v1/models/org%2Fname?x=1", "GET /health", "POST /tokenize",
        "POST /v1/embeddings", "POST /v1/messages/count_tokens", "POST /apply-template",
        "GET /v1/chat/completions", "DELETE /v1/responses/r1", "POST /models/m:countTokens",
    ],
)  # fmt: skip
async def test_a_call_that_generates_nothing_is_not_a_turn(tmp_path, call):
    method, route = call.split()

    async def loop(http):
        for _ in range(2):
            assert (await http.request(method, f"http://policy{route}", json={})).json() == [1]
            await http.post(URL, json=PLAIN)

    def model(asked):
        return generation(asked) if asked else httpx.Response(200, json=[1])

    job = TransparencyHarness(tmp_path, model, tokens="required")
    await job.play(loop)
    assert (job.requests[0].url.raw_path.decode(), job.column()) == (route, [[7], [7]])


async def test_a_generation_is_a_turn_whatever_its_path_is_called(tmp_path):
    job = TransparencyHarness(tmp_path, generation)
    await job.hears({"logprobs": True}, url="http://policy/chat_session")
    assert job.column() == [[7]]


def test_a_loop_is_restored_after_calls_that_are_not_turns():
    async def loop(task, http):
        heard = [await http.get("http://policy/v1/models")]
        heard += [await http.post(URL, json=STREAMED) for _ in range(3)]
        return [reply.text for reply in heard]

    events = {"content-type": "text/event-stream"}
    failed = httpx.Response(200, headers=events, content=stripped("a") + event_of(TOO_LONG))
    assert len(check_loop(loop, model=[{"data": []}, "a", failed, "b"]).cuts) == 4


async def test_a_redirect_of_the_model_server_leads_through_the_policy_server(tmp_path):
    job = TransparencyHarness(
        tmp_path, after(httpx.Response(307, headers={"location": f"http://model{PATH}"}))
    )
    [heard] = await job.hears(PLAIN, url=f"{URL}/", follow_redirects=True)
    assert (heard.status_code, job.column()) == (200, [[7]])


# -- codings ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(("coding", "said"), [("gzip", None), ("x-new", "x-new")])
async def test_a_content_encoding_is_never_requested_and_is_decoded_or_passed_on(
    tmp_path, coding, said
):
    packed = gzip.compress(b"{}")
    answer = httpx.Response(200, headers={"content-encoding": coding}, content=packed)
    job = TransparencyHarness(tmp_path, after(answer))
    [heard] = await job.hears(PLAIN, headers={"accept-encoding": "zstd, br"})
    await job.world.clients["policy"].get("/v1/models", headers={"accept-encoding": "br"})
    assert {sent.headers["accept-encoding"] for sent in job.requests} == {"identity"}
    assert heard.headers.get("content-encoding") == said
    assert heard.content == (packed if said else b"{}")
