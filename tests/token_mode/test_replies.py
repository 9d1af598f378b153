"""Stop strings, append-only prompts and parsing, with a tokenizer whose tokens are characters."""

import json
import re
from array import array

import httpx
import msgspec
import pytest
from attrs import evolve

from quiesce.models.apis import api_of, sse
from quiesce.models.apis.content import message
from quiesce.participants.gym.saved.token_progress import PreviousTurn
from quiesce.servers.policy.loop_request import read_request
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.servers.policy.tokens.append_only import find_turn_ends, next_prompt
from quiesce.servers.policy.tokens.detection import detect
from quiesce.servers.policy.tokens.interface import RouteFailed, TokenChunk, Unsupported
from quiesce.servers.policy.tokens.routes import CHAT
from quiesce.servers.policy.tokens.sglang import SglangApi, SglangCall
from quiesce.servers.policy.tokens.stop_strings import first_stop
from quiesce.servers.policy.tokens.vllm import MESSAGES, WRITERS, VllmCall
from quiesce.servers.policy.tokens.vllm_parser import VllmParser
from quiesce.util.reply import UNPARSABLE

END = "$"
ENDS = frozenset([ord(END)])
OPENERS = {"user": "¿", "assistant": "¡", "tool": "§", "system": "¶"}  # as in GLM's template


def ids_of(text):
    return array("i", map(ord, text))


async def decode(ids):
    return "".join(char for char in map(chr, ids) if char not in (END, *OPENERS.values()))


def template(user=END, assistant=END):
    async def render(messages):
        ends = {"user": user, "assistant": assistant}
        return ids_of(
            "".join(f"{m['role'][0]}:{m['content']}{ends.get(m['role'], END)}" for m in messages)
            + "a:"
        )

    return render


async def prompt_for(texts, previous=None):
    items = [
        {"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(texts)
    ]
    ids = await template()(items)
    return await next_prompt(
        items, ids, previous, template(), turn_ends=ENDS, context_tokens=40, limit=9
    )


@pytest.mark.parametrize("after", range(9))
async def test_a_reply_ends_at_the_stop_string_that_is_complete_first(after):
    assert await first_stop(ids_of("abcd" + "e" * after), ["bcde", "cd"], decode) == ("cd", "ab", 4)


@pytest.mark.parametrize(
    ("sampled", "history", "prompt"),
    [
        pytest.param("YES$", ["q", "yes", "r"], "u:q$a:YES$u:r$a:", id="appended"),
        pytest.param("YES", ["q", "yes", "r"], "u:q$a:YES$u:r$a:", id="cut short"),
        pytest.param(" YES$", ["q", "yes", "r"], "u:q$a: YES$u:r$a:", id="stripped"),
        pytest.param("Y$S$", ["q", "y$s", "r"], "u:q$a:Y$S$u:r$a:", id="quotes the end of turn"),
        pytest.param("YES$", ["p", "yes", "r"], "u:p$a:yes$u:r$a:", id="other question"),
        pytest.param("YES$", ["q", "no", "r"], "u:q$a:no$u:r$a:", id="other reply"),
        pytest.param("$", ["q"], "u:q$a:", id="sent again"),
        pytest.param(" " * 30 + "Y$", ["q", "y", "r"], "u:q$a:y$u:r$a:", id="too long"),
    ],
)
async def test_only_an_unchanged_history_is_appended_to(sampled, history, prompt):
    first, mark = await prompt_for(["q"])
    memo = mark.memo(message("assistant", sampled.removesuffix(END).lower()))
    second, _ = await prompt_for(history, PreviousTurn(first + ids_of(sampled), memo))
    assert second == ids_of(prompt)


@pytest.mark.parametrize(
    ("user", "assistant", "found"), [("$\n", "$\n", ENDS), ("]", END, set()), ("\n", "\n", set())]
)
async def test_a_template_must_end_each_message_with_a_special_token(
    user, assistant, found, caplog
):
    assert await find_turn_ends(template(user, assistant), decode) == found
    assert bool(caplog.records) == (not found)


async def test_a_template_must_end_tool_calls_like_other_replies():
    async def render(messages):
        parts = [f"{m['content']}{END}{'call|' * ('tool_calls' in m)}" for m in messages]
        return ids_of("".join(parts))

    assert not await find_turn_ends(render, decode)


@pytest.mark.parametrize(
    ("sampled", "role", "prompt"),
    [
        ("YES¿", "user", "¿q¡(YES¿r¡("),
        ("YES§", "tool", "¿q¡(YES§r¡("),
        ("YES", "system", "¿q¡(YES¶r¡("),
        pytest.param("YES§", "user", "¿q¡)yes¿r¡(", id="another role follows"),
    ],
)
async def test_a_reply_may_end_by_opening_the_next_message(sampled, role, prompt):
    async def render(messages):
        text = "".join(OPENERS[m["role"]] + m["content"] for m in messages)
        return ids_of(text.replace("¡", "¡)") + "¡(")

    async def prompt_of(items, previous):
        limits = {"turn_ends": await find_turn_ends(render, decode), "context_tokens": 40}
        return await next_prompt(items, await render(items), previous, render, limit=9, **limits)

    turns = [("user", "q"), ("assistant", "yes"), (role, "r")]
    history = [{"role": role, "content": text} for role, text in turns]
    first, mark = await prompt_of(history[:1], None)
    previous = PreviousTurn(first + ids_of(sampled), mark.memo(message("assistant", "yes")))
    assert (await prompt_of(history, previous))[0] == ids_of(prompt)


async def test_tool_calls_that_the_stream_parser_misses_in_a_single_chunk_are_still_found():
    async def send(path, body):
        calls = [{"function": {"name": "look", "arguments": "{}"}}]
        if json.loads(body).get("stream"):
            chunk = {"choices": [{"index": 0, "delta": {}}]}
            return httpx.Response(200, json={"chunk": chunk, "stream_state": {}})
        return httpx.Response(200, json={"choices": [{"message": {"tool_calls": calls}}]})

    parser = VllmParser(send, {"stream": True, "tools": [{}]}, {}, [1], msgspec.Raw(b"[1]"), True)
    parsed, _, _ = await parser.parse(TokenChunk([5, 6], finish_reason="stop"))
    assert [call.name for call in parsed.calls] == ["look"]


@pytest.mark.parametrize(("reason", "arguments"), [("length", '{"a": "b'), ("stop", "{}")])
async def test_a_call_that_is_cut_stays_open_in_a_stream(reason, arguments):
    async def send(path, body):
        streams = json.loads(body).get("stream")
        function = {"name": "look", "arguments": '{"a": "b' if streams else "{}"}
        parsed = {"tool_calls": [{"index": 0, "id": "a", "function": function}]}
        choices = [{"index": 0, "delta": parsed, "message": parsed}]
        reply = {"choices": choices, "chunk": {"choices": choices}, "stream_state": {}}
        return httpx.Response(200, json=reply)

    sampling = {"skip_special_tokens": False}
    request = {"stream": True, "tools": [{}]}
    parser = VllmParser(send, request, sampling, [1], msgspec.Raw(b"[1]"), True)
    parsed, _, _ = await parser.parse(TokenChunk([5, 6], finish_reason=reason))
    assert [call.arguments for call in parsed.calls] == [arguments]


async def test_a_stream_survives_text_that_only_the_other_parser_rejects():
    async def send(path, body):
        chunk = {"choices": [{"index": 0, "delta": {"content": "odd"}}]}
        status = 200 if json.loads(body).get("stream") else 400
        return httpx.Response(status, json={"chunk": chunk, "stream_state": {}})

    parser = VllmParser(send, {"stream": True, "tools": [{}]}, {}, [1], msgspec.Raw(b"[1]"), True)
    parsed, _, _ = await parser.parse(TokenChunk([5, 6], finish_reason="stop"))
    assert parsed.content == "odd"


@pytest.mark.parametrize(
    ("owner", "advice"), [("vllm", "--enable-scale-out"), ("sglang", "--sampling-defaults")]
)
async def test_the_error_for_a_server_with_default_settings_names_the_missing_flag(owner, advice):
    async def send(path, body=None):
        routes = {
            "/v1/models": {"data": [{"id": "demo", "owned_by": owner, "max_model_len": 99}]},
            "/server_info": {"sampling_defaults": "model"},
        }
        return httpx.Response(200, json=routes[path]) if path in routes else httpx.Response(403)

    with pytest.raises(Unsupported, match=advice):
        await detect(send, append_only=False)


HERMES = r"<tool_call>\n(.*)\n</tool_call>"


def vllm_with(tools):
    """Return the `send` function of a fake vLLM. Its tool parser is a regex, or None if absent."""

    def parse(ids):
        text, parsed = "".join(map(chr, ids)), {}
        if tools and (found := re.search(tools, text)):
            text, call = text.replace(found[0], ""), json.loads(found[1])
            function = call | {"arguments": json.dumps(call["arguments"])}
            parsed["tool_calls"] = [{"index": 0, "id": "a", "function": function}]
        return parsed | {"content": text}

    async def send(path, body=b"{}"):
        request = json.loads(body)
        if path == "/v1/models":
            reply = {"data": [{"id": "demo", "owned_by": "vllm", "max_model_len": 99}]}
        elif path == "/tokenize":
            reply = {"tokens": list(ids_of(request["prompt"]))}
        elif generated := request.get("generate_response") or request.get("generate_chunk"):
            key = "delta" if request.get("stream") else "message"
            choices = [{"index": 0, key: parse(generated["choices"][0]["token_ids"])}]
            reply = {"choices": choices, "chunk": {"choices": choices}, "stream_state": {}}
        else:
            reply = {"token_ids": [1], "sampling_params": {}}
        return httpx.Response(200, json=reply)

    return send


async def vllm_call(send, path, *, stream=False):
    api = await detect(send, append_only=False)
    rendered = {"stream": stream, "sampling_params": {}, "request_id": "a"}
    return VllmCall(api, path, {}, {}, rendered, None, ids_of("q"), 99)


@pytest.mark.parametrize(
    ("arguments", "status"),
    [("{}", 200), ("null", 200), ('"ls"', 400), ("[]", 400), (r'{"a": "\ud800"}', 400)],
)
async def test_a_message_whose_arguments_are_no_object_is_an_error_with_tokens(arguments, status):
    send = vllm_with(HERMES)
    ids = list(ids_of(f'<tool_call>\n{{"name": "sh", "arguments": {arguments}}}\n</tool_call>$'))
    call = await vllm_call(send, MESSAGES)
    written = await call.write_reply(send, TokenChunk(ids, finish_reason="stop"))
    assert (written.reply.status, written.length) == (status, len(ids))
    assert (UNPARSABLE in written.reply.headers) == (status == 400)


@pytest.mark.parametrize("path", WRITERS)
@pytest.mark.parametrize("stream", [False, True])
async def test_the_error_of_a_vllm_parser_is_passed_on_in_each_api(path, stream):
    send = vllm_with(HERMES)
    call = await vllm_call(send, path, stream=stream)
    failure = RouteFailed("/derender", httpx.Response(500, json={"error": {"message": "bad"}}))
    reply = (await call.write_unparsable(send, TokenChunk([5]), failure)).reply
    body = (
        sse.data_of(next(iter(sse.split_events(reply.body)))) if stream else json.loads(reply.body)
    )
    assert (reply.status, body["error"]["message"]) == (200 if stream else 500, "bad")
    assert api_of(path).has_failed(body)


@pytest.mark.parametrize(
    ("parser", "status"), [("tool_call_parser", 200), ("reasoning_parser", 500)]
)
async def test_sglang_leaves_unparsable_calls_as_text_but_fails_on_reasoning(parser, status):
    async def send(path, body):
        return httpx.Response(200 if path == "/detokenize" else 500, json={"text": "<tool_call>\n"})

    api = SglangApi({parser: "qwen"}, 99, 0, frozenset())
    call = SglangCall(api, {"tools": [{}]}, None, False, None, ids_of("q"))
    generated = TokenChunk([5, 6], finish_reason="stop")
    with pytest.raises(RouteFailed) as failure:
        await call.write_reply(send, generated)
    written = await call.write_unparsable(send, generated, failure.value)
    assert (written.reply.status, written.length) == (status, 2)
    assert (b"<tool_call>" in written.reply.body) == (status == 200)


ROOM_CASES = [(20, 64, 20, True), (20, 70, 20, False), (None, 42, 43, True), (None, 43, 85, False)]


@pytest.mark.parametrize(
    ("server", "limit", "reasoning", "max_tokens", "appends"),
    [
        *[(server, *case) for server in ("vllm", "sglang") for case in ROOM_CASES],
        ("vllm", 32_000, 42, 43, True),
    ],
)
async def test_appending_leaves_room_for_the_reply(server, limit, reasoning, max_tokens, appends):
    """The context has 99 tokens, and the agent's own second prompt has 14."""

    async def send(path, body):
        ids = list(await template()(json.loads(body)["messages"]))
        sampling = {"max_tokens": min(limit or 99, 99 - len(ids))}
        reply = {"tokens": ids, "token_ids": ids, "sampling_params": sampling}
        return httpx.Response(200, json=reply)

    api = SglangApi({}, 99, 0, ENDS)
    if server == "vllm":
        api = evolve(await detect(vllm_with(None), append_only=False), turn_ends=ENDS)
    first, mark = await prompt_for(["q"])
    previous = PreviousTurn(
        first + ids_of(" " * reasoning + "y$"), mark.memo(message("assistant", "y"))
    )
    turns = [("user", "q"), ("assistant", "y"), ("user", "r")]
    body = {
        "messages": [{"role": role, "content": text} for role, text in turns],
        "max_tokens": limit,
    }
    request = read_request(CHAT, json.dumps(body).encode(), PromptParser())
    call = await api.render(send, CHAT, request, previous)
    assert (len(call.prompt_ids), call.max_tokens) == (14 + reasoning * appends, max_tokens)
