"""Compares token mode's replies with direct ones, before the mode turns on.

Two greedy generations can differ on a busy server. So each reply is written from the very tokens
of the direct call, and a second generation only counts if it happens to be the same.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import httpx
from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis import api_of, sse
from quiesce.models.apis.api import ABORT, DONE, ERROR, Output
from quiesce.models.apis.content import ASSISTANT, joined
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.blame import error_in, is_turned_away
from quiesce.servers.policy.loop_request import read_request
from quiesce.servers.policy.prompt_ids import PromptParser
from quiesce.servers.policy.tokens.interface import (
    RenderedCall,
    Send,
    TokenApi,
    TokenChunk,
    Unsupported,
)
from quiesce.servers.policy.tokens.routes import CHAT, JsonObject, encode
from quiesce.util.json_values import json_of, mapping, mappings

ATTEMPTS = 3  # A direct stream depends on how the server has happened to group its tokens.
MAX_TOKENS = 32
QUESTION = [{"role": "user", "content": "Look at item 1, and say what you see."}]
PARAMETERS = {"type": "object", "properties": {"at": {"type": "integer"}}}
TOOLS = [{"type": "function", "function": {"name": "look", "parameters": PARAMETERS}}]
GREEDY: JsonObject = {"messages": QUESTION, "temperature": 0, "max_tokens": MAX_TOKENS}
_PROMPT_COUNTS = ("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens")


class Differs(Unsupported):
    """Token mode has not given the reply that the model server gives."""

    def __init__(self, what: str, direct: object, ours: object) -> None:
        super().__init__(f"{what} is {ours!r:.200} from tokens, but {direct!r:.200} directly")


@frozen
class Probe:
    """A short request.

    Attributes:
        name: Completes a sentence such as "The text of ... differs".
        reveals_ids: Whether the model server can add token ids to its direct reply.
    """

    name: str
    path: str
    request: JsonObject
    reveals_ids: bool = True


CHAT_PROBES = (
    Probe("a cut reply", CHAT, GREEDY | {"max_tokens": 4}),
    Probe(
        "a reply with tools",
        CHAT,
        GREEDY | {"tools": TOOLS, "chat_template_kwargs": {"enable_thinking": False}},
    ),
)


@frozen
class Trial:
    """A probe that was sent both directly and by the token routes.

    Attributes:
        direct: The body of the direct reply.
        generated: What the token routes have generated.
    """

    probe: Probe
    direct: bytes
    generated: TokenChunk


async def proven(api: TokenApi, send: Send) -> TokenApi:
    """Return the API once it has proven itself. Raises Unsupported, or Refused during a pause."""
    for _ in range(ATTEMPTS - 1):
        try:
            return await api.prove(send)
        except Unsupported:
            continue
    return await api.prove(send)


async def run_trials(api: TokenApi, send: Send, probes: Iterable[Probe]) -> list[Trial]:
    """Send all probes at once, except those that token mode would forward."""
    outcomes = await asyncio.gather(
        *(_run_trial(api, send, probe) for probe in probes), return_exceptions=True
    )
    errors = [outcome for outcome in outcomes if isinstance(outcome, BaseException)]
    trials = [outcome for outcome in outcomes if isinstance(outcome, Trial)]
    if errors and trials and isinstance(errors[0], Refused):
        # Waiting would never help on a server that refuses just some of these requests.
        raise Unsupported(f"some of the sample requests failed ({errors[0].detail})")
    if errors:
        raise errors[0]
    if not trials:
        raise Unsupported("it renders none of the sample requests")
    return trials


async def _run_trial(api: TokenApi, send: Send, probe: Probe) -> Trial | None:
    try:
        rendered = await render(api, send, probe)
    except Unsupported:
        return None
    model_api = api_of(probe.path)
    with_ids = encode(probe.request | dict(model_api.asks_for(probe.request)[0]))
    generated, response = await asyncio.gather(
        generate(send, rendered), send(probe.path, with_ids), return_exceptions=True
    )
    if isinstance(response, BaseException):
        raise response
    _check_response(response, f"the direct request for {probe.name}")
    if ABORT in model_api.finish_reasons(folded(probe, response.content)):
        raise Refused(wire.GENERATION_ABORTED, "the model server aborted a sample request")
    if isinstance(generated, Refused):
        # If a pause has begun between the two, the next attempt's direct request is refused too.
        raise Unsupported(f"only its direct route works ({generated.detail})")
    if isinstance(generated, BaseException):
        raise generated
    return Trial(probe, response.content, generated)


async def serves_chats(send: Send) -> bool:
    """Return whether a direct chat of one token succeeds, which it does not during a pause."""
    response = await send(CHAT, encode(GREEDY | {"max_tokens": 1}))
    return error_in(response.status_code, response.content) is None


async def render(api: TokenApi, send: Send, probe: Probe) -> RenderedCall:
    request = read_request(probe.path, encode(probe.request), PromptParser())
    return await api.render(send, probe.path, request, None)


async def generate(send: Send, rendered: RenderedCall) -> TokenChunk:
    """Return a complete generation from the token route."""
    response = await send(*rendered.generate_request(()))
    _check_response(response, "generating from tokens")
    events = [sse.text_of(event) for event in sse.split_events(response.content)]
    try:
        chunks = [rendered.parse_event(data) for data in events if data and data != DONE.encode()]
    except ValueError:
        raise Unsupported("its token route sends an unknown kind of event") from None
    ids = [token for chunk in chunks for token in chunk.ids]
    logprobs = [logprob for chunk in chunks for logprob in chunk.logprobs]
    reason = next((chunk.finish_reason for chunk in chunks if chunk.finish_reason), ERROR)
    if reason == ABORT:
        raise Refused(wire.GENERATION_ABORTED, "the model server aborted a sample request")
    if reason == ERROR or len(ids) != len(logprobs):
        raise Unsupported("its token route does not finish with a logprob for each token")
    details = {name: value for chunk in chunks for name, value in chunk.details.items()}
    return TokenChunk(ids, logprobs, reason, details=details)


def _check_response(response: httpx.Response, what: str) -> None:
    if (error := error_in(response.status_code, response.content)) is None:
        return
    if is_turned_away(response.status_code, error):
        raise Refused(wire.GENERATION_ABORTED, "the model server takes no requests for now")
    raise Unsupported(f"{what} failed with status {response.status_code}")


async def compare(
    api: TokenApi,
    send: Send,
    trial: Trial,
    details_of: Callable[[JsonObject, Sequence[int], str], Mapping[str, Any]],
) -> None:
    """Raise Unsupported unless token mode gives the direct call's prompt and reply.

    Args:
        details_of: Returns the `TokenChunk.details` for a direct reply's meaning, its ids and the
            reason why its generation has ended.
    """
    probe, model_api = trial.probe, api_of(trial.probe.path)
    rendered = await render(api, send, probe)

    async def written(generated: TokenChunk) -> JsonObject:
        return meaning(probe, (await rendered.write_reply(send, generated)).reply.body)

    body = folded(probe, trial.direct)
    direct, ours = meaning(probe, trial.direct), await written(trial.generated)
    output = next(iter(model_api.outputs(body)), Output(None, None, None))
    if output.prompt_ids:
        _check_equal(probe, {"prompt": list(output.prompt_ids)}, {"prompt": [*rendered.prompt_ids]})
    if not probe.reveals_ids:
        length = sum(mapping(body.get("usage")).get(name) or 0 for name in _PROMPT_COUNTS)
        _check_equal(probe, {"prompt length": length}, {"prompt length": len(rendered.prompt_ids)})
        if all(direct[part] == ours[part] for part in ("text", "reasoning", "length")):
            _check_equal(probe, direct, ours)
        return
    if not (ids := list(output.ids or ())):
        raise Unsupported(f"the direct request for {probe.name} gives no token ids to compare")
    if ids == list(trial.generated.ids):
        _check_equal(probe, direct, ours)
        return
    # A reply that calls a tool with its last allowed token does not say what has ended it.
    for reason in ["stop", "length"] if len(ids) >= rendered.max_tokens else ["stop"]:
        details = details_of(direct, ids, reason)
        ours = await written(TokenChunk(ids, [0.0] * len(ids), reason, details=details))
        if ours == direct:
            return
    _check_equal(probe, direct, ours)


def _check_equal(probe: Probe, direct: JsonObject, ours: JsonObject) -> None:
    for part, expected in direct.items():
        if ours[part] != expected:
            raise Differs(f"the {part} of {probe.name}", expected, ours[part])


def _events(body: bytes) -> list[Any]:
    return mappings([sse.data_of(event) for event in sse.split_events(body)])


def folded(probe: Probe, body: bytes) -> Mapping[str, Any]:
    """Return a reply's JSON. A stream is folded into one object."""
    if not probe.request.get("stream"):
        return mapping(json_of(body))
    return mapping(api_of(probe.path).fold_messages(_events(body)))


def meaning(probe: Probe, body: bytes) -> JsonObject:
    """Return what an agent acts on in a reply."""
    api, reply = api_of(probe.path), folded(probe, body)
    message = joined(ASSISTANT, api.messages(reply))
    text, reasoning = message["text"], message["reasoning"]
    events = _events(body) if probe.request.get("stream") else []
    choice = next(iter(mappings(reply.get("choices"))), {})
    return {
        # In a stream, the white space at either end depends on how tokens were grouped.
        "text": text.strip() if events else text,
        "reasoning": reasoning.strip() if events else reasoning,
        "tool calls": [(call["name"], call["arguments"]) for call in message["tool_calls"]],
        "finish reason": api.finish_reasons(reply),
        "stop reason": choice.get("stop_reason") or reply.get("stop_sequence"),
        "length": mapping(reply.get("usage")).get("output_tokens"),
        "last event": events[-1].get("type") if events else None,
    }
