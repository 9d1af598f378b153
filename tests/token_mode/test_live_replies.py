"""The events of a live stream in each API, with a tokenizer whose tokens are characters."""

import json
import re

import httpx
import pytest

from quiesce.models.apis import api_of, sse
from quiesce.servers.policy.tokens.interface import RouteFailed, TokenChunk
from quiesce.servers.policy.tokens.proof import Probe, meaning
from quiesce.servers.policy.tokens.routes import RESPONSES
from quiesce.servers.policy.tokens.vllm import WRITERS, VllmApi, VllmCall

SPECIAL = "¤"  # It reads "<s>", unless special tokens are skipped.
# Reasoning ends at "|", and a tool call is written as "@name{...}".
TEXT = 'I think so|Say <a>yes</a>\nSeen: no@ls{"a": 1}@cat{"b": 2}'


def decoded(ids, *, skips=False):
    return "".join(map(chr, ids)).replace(SPECIAL, "" if skips else "<s>")


def parsed(ids):
    reasoning, _, rest = decoded(ids).partition("|")
    return reasoning, rest.partition("@")[0], re.findall(r"@(\w+)(\{[^}]*\}?)", rest)


async def send(path, body):
    request = json.loads(body)
    if path == "/tokenize":
        return httpx.Response(200, json={"tokens": list(map(ord, request["prompt"]))})
    if "generate_responses" in request:
        ids = request["generate_responses"][0]["choices"][0]["token_ids"]
        text = decoded(ids, skips=request["completion_request"]["skip_special_tokens"])
        return httpx.Response(200, json={"choices": [{"text": text}]})
    before = request["stream_state"] or []
    ids = before + request["generate_chunk"]["choices"][0]["token_ids"]
    reasoning, content, calls = parsed(ids)
    old_reasoning, old_content, old_calls = parsed(before)
    sent = dict(old_calls)
    delta = {
        "reasoning": reasoning.removeprefix(old_reasoning),
        "content": content.removeprefix(old_content),
        "tool_calls": [
            {
                "index": index,
                "id": f"call-{index}",
                "function": {"name": name, "arguments": arguments.removeprefix(sent.get(name, ""))},
            }
            for index, (name, arguments) in enumerate(calls)
        ],
    }
    chunk = {"choices": [{"index": 0, "delta": delta}]}
    return httpx.Response(200, json={"chunk": chunk, "stream_state": ids})


def new_call(path, **sampling):
    api = VllmApi(
        model="demo", aliases=frozenset(), context_tokens=99, has_parsers=True,
        stores_responses=False, think_ids=(), can_disable_thinking=True, turn_ends=frozenset(),
    )  # fmt: skip
    rendered = {"stream": True, "sampling_params": sampling, "request_id": "a"}
    return VllmCall(api, path, {"stream": True}, {}, rendered, None, [1], 99)


async def streamed(call, text, group):
    """Return a stream that has had all but the last group of tokens, and the whole generation."""
    ids = list(map(ord, text))
    stream = call.live_reply()
    for length in range(group, len(ids), group):
        await stream.extend(send, ids[:length])
        stream.keep_alive(ids[:length])
    return stream, TokenChunk(ids, finish_reason="length")


@pytest.mark.parametrize("path", WRITERS)
@pytest.mark.parametrize("group", [1, 7, 99])
@pytest.mark.parametrize(
    ("text", "sampling"),
    [
        (TEXT, {}),
        ("Only reasoning ", {}),
        ("|Only text\n", {}),
        (f"a|One two {SPECIAL} three", {}),
        (TEXT, {"stop": ["\nSeen"]}),
        (TEXT, {"stop": ["so"]}),
    ],
)
async def test_a_live_stream_says_the_same_as_a_complete_one(path, group, text, sampling):
    call = new_call(path, **sampling)
    stream, generated = await streamed(call, text, group)
    early = b"".join(stream.events)
    live = await stream.write_reply(send, generated)
    complete = await call.write_reply(send, generated)
    probe = Probe("", path, {"stream": True})
    assert meaning(probe, live.reply.body) == meaning(probe, complete.reply.body)
    assert (live.length, live.finish_reason) == (complete.length, complete.finish_reason)
    assert live.reply.body.startswith(early)
    assert sse.has_content(early) == (group < len(text))
    assert await stream.write_reply(send, generated) == live


async def test_the_events_of_a_response_agree_with_its_last_one():
    stream, generated = await streamed(new_call(RESPONSES), TEXT, 7)
    body = (await stream.write_reply(send, generated)).reply.body
    events = list(map(sse.data_of, sse.split_events(body)))
    assert [event["sequence_number"] for event in events] == list(range(len(events)))
    items = events[-1]["response"]["output"]
    deltas = [event for event in events if "delta" in event]
    texts = ["".join(e["delta"] for e in deltas if e["item_id"] == item["id"]) for item in items]
    assert texts == ["I think so", "Say <a>yes</a>\nSeen: no", '{"a": 1}', '{"b": 2}']


@pytest.mark.parametrize("path", WRITERS)
@pytest.mark.parametrize("group", [1, 7, 99])
@pytest.mark.parametrize(
    ("seen", "last"), [("I", "I"), (">", "<a>"), ("\\n", "\n"), ("1}", "1}"), ("2}", "2}")]
)
async def test_a_closed_stream_has_the_fewest_tokens_that_give_its_text(path, group, seen, last):
    stream, generated = await streamed(new_call(path), TEXT, group)
    await stream.write_reply(send, generated)
    ending = f'{seen}"'.encode()
    count = next(
        number
        for number, event in enumerate(stream.events, 1)
        if sse.has_content(event) and ending in event
    )
    part = await stream.cut(send, generated.ids, count)
    assert TEXT[: part.length] == TEXT[: TEXT.index(last) + len(last)]
    assert part.reply.body == b"".join(stream.events[:count])


@pytest.mark.parametrize("path", WRITERS)
async def test_the_error_of_a_parser_follows_the_text_that_was_sent(path):
    stream, generated = await streamed(new_call(path), TEXT, 7)
    failure = RouteFailed("/derender", httpx.Response(500, json={"error": {"message": "bad"}}))
    written = await stream.write_unparsable(send, generated, failure)
    error = next(sse.split_events(written.reply.body.removeprefix(b"".join(stream.events))))
    assert api_of(path).has_failed(sse.data_of(error))
    assert written.length == len(TEXT)
