"""Small imitations of how real model servers respond to requests for tokens.

`make test-model-servers` tests against the real servers.
"""

from __future__ import annotations

import json

import httpx
import pytest

from quiesce.models.apis import api_of
from quiesce.models.apis.api import DONE
from quiesce.models.apis.sse import event_of
from tests.harness.policy import PolicyHarness
from tests.replies import CHAT, RESPONSES, TEXT

STREAM, LITELLM = {"stream": True}, {"x-litellm-call-id": "1"}
TOKEN_7 = {"id": 7, "token": "a", "logprob": -0.5}
LOGPROBS = {"content": [TOKEN_7]}


def answer(said, headers=None):
    """Build a response from `said`. A list becomes the events of a stream."""
    if isinstance(said, list):
        headers = {"content-type": "text/event-stream", **(headers or {})}
        return httpx.Response(200, headers=headers, content=b"".join(map(event_of, said)))
    return said if isinstance(said, httpx.Response) else httpx.Response(200, json=said)


@pytest.fixture
def row_of(tmp_path):
    """Return a function that calls `model` through a policy server and returns the captured row.

    It also checks that the caller receives exactly the bytes that a direct call would return.
    """

    async def row(model, request, path=CHAT):
        models = httpx.MockTransport(lambda got: answer(model(json.loads(got.content))))
        policy = PolicyHarness(tmp_path, models)
        heard = await policy.call(path=path, **request)
        assert heard.content == answer(model(request)).content
        return policy.sink.rows.get("p1_g0/call-1")

    return row


def one(**choice):
    return {"choices": [choice]}


def vllm(asked):
    ids, logprobs = asked.get("return_token_ids") and [7], asked.get("logprobs") and LOGPROBS
    tokens, prompt = {"logprobs": logprobs, "token_ids": ids}, {"prompt_token_ids": ids}
    if not asked.get("stream"):
        return one(message={}, stop_reason=None, **tokens) | prompt
    held_back = [one(delta={}, **tokens)] if ids or logprobs else []
    first = one(delta={"role": "assistant"}, logprobs=None) | prompt
    return [first, *held_back, one(delta={"content": ""}, **tokens), DONE]


def sglang(asked):
    logprobs = asked.get("logprobs") and LOGPROBS
    experts = {"routed_experts": "AAAA"} if asked.get("return_routed_experts") else {}
    if not asked.get("stream"):
        if asked.get("return_meta_info"):
            return one(message={}, logprobs=logprobs, response_token_ids=[8], meta_info=experts)
        return one(message={}, logprobs=logprobs) | ({"sglext": experts} if experts else {})
    if asked.get("return_token_ids"):
        return httpx.Response(400, json={"object": "error", "message": "not with streaming"})
    sglext = experts | ({"output_ids": [[8]]} if asked.get("return_output_ids_in_sglext") else {})
    last = [{"choices": [], "usage": None, "sglext": sglext}] if sglext else []
    bare = logprobs and {"content": [{"logprob": -0.5}]}
    return [one(delta={"content": "a"}, logprobs=bare), *last, DONE]


def llama(asked):
    tokens = {"logprobs": LOGPROBS} if asked.get("logprobs") else {}
    text, timings = (
        {"content": asked.get("say", "a")},
        {"timings": {"predicted_n": asked.get("count", 1)}},
    )
    if not asked.get("stream"):
        return one(message=text, **tokens) | timings
    end = one(delta={}, finish_reason="stop") | timings
    return [one(delta={"role": "assistant"}), one(delta=text, **tokens), end, DONE]


@pytest.mark.parametrize(
    ("model", "asked", "ids"),
    [
        (vllm, {}, [7]),
        (vllm, STREAM, [7, 7]),
        (vllm, STREAM | {"logprobs": True}, [7, 7]),
        (sglang, {}, [8]),
        (sglang, {"return_routed_experts": True}, [8]),
        (sglang, STREAM, [8]),
        (sglang, STREAM | {"return_routed_experts": True}, [8]),
        (sglang, STREAM | {"return_output_ids_in_sglext": True}, [8]),
        (llama, {}, [7]),
        (llama, STREAM, [7]),
    ],
)
async def test_a_proxied_reply_has_the_same_nulls_and_events_as_a_direct_one(
    row_of, model, asked, ids
):
    row = await row_of(model, asked)
    assert (row["token_ids"], row["logprobs"]) == (ids, [-0.5] * len(ids))


@pytest.mark.parametrize("asked", [{}, STREAM])
async def test_a_chat_has_the_weight_versions_that_vllm_reports(row_of, asked):
    def model(asked):
        reply = vllm(asked)
        last, length = (reply[-2], 2) if asked.get("stream") else (reply, 1)
        spans = [{"version": "5", "start": 0, "end": length}]
        last["choices"][0]["weight_versions"] = asked.get("return_weight_versions") and spans
        return reply

    assert (await row_of(model, asked))["policy_version"] == 5


@pytest.mark.parametrize(
    ("head", "when_asked", "none"),
    [
        pytest.param({"store": True, "top_logprobs": 0}, {}, [], id="OpenAI"),
        pytest.param({"store": True}, {}, None, id="SGLang"),
        pytest.param({"top_logprobs": None}, {"top_logprobs": 0}, None, id="vLLM"),
    ],
)
async def test_a_responses_reply_represents_absent_logprobs_as_its_server_does(
    row_of, head, when_asked, none
):
    def model(asked):
        more, logprobs = (when_asked, [TOKEN_7]) if asked else ({}, none)
        output = [{"content": [{"text": "a", "logprobs": logprobs}]}]
        return {"instructions": None, "truncation": "disabled", "output": output} | head | more

    assert (await row_of(model, {}, RESPONSES))["logprobs"] == [-0.5]


@pytest.mark.parametrize(
    ("path", "asked", "field"),
    [
        (TEXT, {"echo": True}, "return_token_ids"),
        (CHAT, {"top_logprobs": 2}, "logprobs"),
        (RESPONSES, {"include": "no list"}, "include"),
        ("/generate", {"inputs": "a"}, "parameters"),
        ("/generate", {"inputs": "a", "parameters": {}}, "return_logprob"),
    ],
)
async def test_nothing_is_added_that_changes_what_a_request_means(row_of, path, asked, field):
    row = await row_of(lambda got: {"got": got.get(field)}, asked, path)
    assert "token_ids" in row["missing"]


async def test_tokens_are_requested_from_tgi_with_its_own_parameters(row_of):
    def tgi(asked):
        options = asked["parameters"]
        details = {"details": {"tokens": [TOKEN_7]}} if options.get("details") else {}
        return {"generated_text": "a" * options["max_new_tokens"], **details}

    row = await row_of(tgi, {"inputs": "abc", "parameters": {"max_new_tokens": 1}}, "/generate")
    assert (row["token_ids"], row["logprobs"], row["prompt_chars"]) == ([7], [-0.5], 3)


@pytest.mark.parametrize(
    ("asked", "ids"),
    [
        ({"say": "🦀", "count": 2}, []),
        ({"say": "🦀", "count": 3} | STREAM, []),
        ({"say": "é", "count": 1}, [7]),
        ({"say": "é", "count": 2} | STREAM, [7]),  # The count includes the end-of-text token.
        ({"say": "a", "count": 4}, [7]),  # The count includes a stop string.
    ],
)
async def test_a_row_of_llama_cpp_has_no_gaps(row_of, asked, ids):
    row = await row_of(llama, asked)
    assert (row["token_ids"], "logprobs" in row["missing"]) == (ids, not ids)


@pytest.mark.parametrize(
    ("delta", "count", "ids"),
    [
        ({"tool_calls": [{"index": 0}]}, None, []),
        ({"content": "é"}, 2, []),
        ({"content": "é"}, 1, [7]),
        ({"content": "a"}, None, [7]),
    ],
)
async def test_a_row_of_litellms_stream_has_no_gaps(row_of, delta, count, ids):
    usage = {"choices": [], "usage": {"completion_tokens": count}}
    events = [one(delta=delta, token_ids=[7], logprobs=LOGPROBS), usage, DONE]
    asked = STREAM | {"logprobs": True, "return_token_ids": True}
    assert (await row_of(lambda _: answer(events, LITELLM), asked))["token_ids"] == ids


@pytest.mark.parametrize("asked", [{}, STREAM])
async def test_invalid_utf8_is_forwarded_unchanged_and_tokens_are_still_captured(row_of, asked):
    def model(got):
        said = answer(llama(got))
        headers = {"content-type": said.headers["content-type"]}
        return httpx.Response(200, headers=headers, content=said.content.replace(b'"a"', b'"\xf0"'))

    assert (await row_of(model, asked))["token_ids"] == [7]


async def test_an_error_object_is_not_a_turn(row_of):
    assert await row_of(lambda _: [{"object": "error", "message": "full"}, DONE], STREAM) is None


@pytest.mark.parametrize(
    ("pieces", "count"),
    [
        ([[7], [7], [7]], None),
        ([[7], [7, 7]], 3),
        ([[7], [7, 7], [7, 7, 7]], None),
        ([[7, 7, 7]] * 2, 3),
    ],
)
def test_a_token_that_sglang_repeats_is_counted_each_time(pieces, count):
    known = api_of("/generate")
    events = [{"output_ids": ids, "meta_info": {"completion_tokens": count}} for ids in pieces]
    assert [output.ids for output in known.outputs(known.fold(events))] == [[7, 7, 7]]
