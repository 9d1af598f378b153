"""What token mode compares on a vLLM server, before it turns on.

No request can make a model call a tool. So the chat template writes a reply in the model's own
format, whichever that is, and vLLM's parsers read it once as they would in a direct stream.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from attrs import evolve, frozen

from quiesce.servers.policy.tokens.append_only import (
    CALL_ID,
    SAMPLE_CALL,
    common_length,
)
from quiesce.servers.policy.tokens.interface import (
    RouteFailed,
    Send,
    TokenApi,
    TokenChunk,
    Unsupported,
)
from quiesce.servers.policy.tokens.proof import (
    CHAT_PROBES,
    GREEDY,
    QUESTION,
    TOOLS,
    Differs,
    Probe,
    Trial,
    generate,
    meaning,
    render,
)
from quiesce.servers.policy.tokens.routes import (
    CHAT,
    MESSAGES,
    RESPONSES,
    JsonObject,
    post,
    tokenize,
)
from quiesce.servers.policy.tokens.vllm_parser import (
    CALL_ID_PREFIX,
    ParsedMessage,
    VllmParser,
    decode,
)

STOPPED = Probe("a reply with a stop string", CHAT, GREEDY | {"stop": [" "]})
CUT_RESPONSE = Probe(
    "a cut stream of the Responses API",
    RESPONSES,
    {
        "input": QUESTION,
        "temperature": 0,
        "max_output_tokens": 4,
        "ignore_eos": True,
        "store": False,
        "stream": True,
    },
)
PROBES = (
    *CHAT_PROBES,
    STOPPED,
    CUT_RESPONSE,
    Probe("a stream", CHAT, GREEDY | {"stream": True}),
    Probe("a stream with a stop string", CHAT, STOPPED.request | {"stream": True}),
)
_MARKER = re.compile(r"<[^<>\s]+>|\[[^\[\]\s]+]")


def probes(model: str) -> list[Probe]:
    """Return the requests to compare. Only the Messages API requires the name of a `model`."""
    request = GREEDY | {"model": model, "max_tokens": 4}
    return [*PROBES, Probe("a reply of the Messages API", MESSAGES, request, reveals_ids=False)]


def details(direct: JsonObject, _ids: Sequence[int], _reason: str) -> JsonObject:
    """Return what the token route reports about a generation, besides its tokens."""
    return {"stop_reason": direct["stop reason"]}


def hides_cuts(trials: Sequence[Trial]) -> bool:
    """Return whether the server ends a cut stream like a complete one."""
    for trial in trials:
        if trial.probe is CUT_RESPONSE:
            direct = meaning(trial.probe, trial.direct)
            if direct["finish reason"] != ["max_output_tokens"]:  # That API hides aborts.
                raise Unsupported(f"{CUT_RESPONSE.name} has ended before its limit")
            return bool(direct["last event"] == "response.completed")
    return True


async def check_stop_reason(api: TokenApi, send: Send, trials: Sequence[Trial]) -> None:
    """Raise Unsupported unless the token route says that a stop string has ended a generation."""
    [stop] = STOPPED.request["stop"]
    generated = next((one.generated for one in trials if one.probe is STOPPED), TokenChunk())
    text = await decode(send, generated.ids, skip_special_tokens=True)
    if stop not in text:  # The model writes no spaces, so stop at something that it does write.
        stop = text[:1] or stop
        probe = evolve(STOPPED, request=GREEDY | {"stop": [stop], "ignore_eos": True})
        generated = await generate(send, await render(api, send, probe))
    if (reported := generated.details.get("stop_reason")) != stop:
        raise Differs(f"the stop reason of {STOPPED.name}", stop, reported)


@frozen
class SampleReply:
    """A reply with reasoning, text and tool calls, as far as the chat template writes them.

    Attributes:
        request: The streamed request that it answers.
        sampling: The parameters with which vLLM would have generated it.
    """

    request: JsonObject
    sampling: Mapping[str, Any]
    prompt_ids: Sequence[int]
    ids: Sequence[int]
    text: str


async def sample_reply(send: Send) -> SampleReply | None:
    """Have the chat template write a reply. Return None if it cannot."""
    request: JsonObject = {"messages": QUESTION, "stream": True}
    for tools in ({"tools": TOOLS}, {}):  # A server without a tool parser rejects tools.
        try:
            return await _sample_reply(send, request | tools)
        except RouteFailed:
            continue
    return None


async def _sample_reply(send: Send, request: JsonObject) -> SampleReply | None:
    async def answered(**reply: Any) -> list[int]:
        messages = [*QUESTION, {"role": "assistant", **reply}]
        body = request | {"messages": messages, "add_generation_prompt": False}
        return list((await post(send, f"{CHAT}/render", body, JsonObject))["token_ids"])

    rendered = await post(send, f"{CHAT}/render", request, JsonObject)
    calls = {"tool_calls": [SAMPLE_CALL] * 2} if "tools" in request else {}
    full = await answered(reasoning="Why not", content="Yes, I do.", **calls)
    start = common_length(rendered["token_ids"], full)
    ending = common_length(reversed(full), reversed(await answered(content="x")))
    ids = full[start : len(full) - ending]
    text = await decode(send, ids, skip_special_tokens=False)
    sampling = rendered["sampling_params"]
    return SampleReply(request, sampling, full[:start], ids, text) if ids else None


async def markers_in(send: Send, sample: SampleReply | None) -> list[int]:
    """Return the tokens of a reply that are tags, such as `<tool_call>`."""
    tags = set(_MARKER.findall(sample.text)) if sample else set()
    spellings = [await tokenize(send, tag) for tag in tags]
    return [ids[0] for ids in spellings if len(ids) == 1]


async def check_parsers(parser: VllmParser, sample: SampleReply, *, hides_cuts: bool) -> None:
    """Raise Unsupported unless `parser` reads the sample as a direct call would."""
    direct = await evolve(parser, markers=frozenset(sample.ids)).streamed_message(sample.ids)
    ours, _, _ = await parser.parse(TokenChunk(sample.ids, finish_reason="length"))
    if _parts(ours) != _parts(direct):
        raise Differs("a stream with reasoning and tool calls", _parts(direct), _parts(ours))
    has_usual_ids = direct.calls and direct.calls[0].id.startswith(CALL_ID_PREFIX)
    if CALL_ID in sample.text and not has_usual_ids:
        raise Unsupported("the model has its own kind of tool call ids, which derender can lose")
    # Newer releases derender the finish reason too.
    if direct.calls and await parser.finish_reason(sample.ids, "stop") == "tool_calls":
        reason = "tool_calls" if hides_cuts else "length"
        if (expected := await parser.finish_reason(sample.ids, "length")) != reason:
            raise Differs("the finish reason of a reply that is cut after a call", expected, reason)


def _parts(message: ParsedMessage) -> tuple[str, str, list[tuple[str, Any]]]:
    calls = [(call.name, call.input) for call in message.calls]
    return (message.reasoning or "").strip(), (message.content or "").strip(), calls
