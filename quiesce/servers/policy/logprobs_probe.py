"""Finds out which logprobs a model server reports, and how it samples by default."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.sampling import NEUTRAL, Parameters, sampling_in
from quiesce.participants.gym.protocol import wire
from quiesce.servers.policy.tokens.interface import Send
from quiesce.util.json_values import finite, json_of, mapping, mappings

LogprobsMode = Literal["processed", "temperature", "raw", "logits", ""]
# For each mode, the sampling parameters that its logprobs do not reflect.
IGNORED: Mapping[LogprobsMode, tuple[str, ...]] = {
    "processed": (),
    "temperature": ("top_p", "top_k", "min_p"),
    "raw": tuple(NEUTRAL),
}
LIST_TIMEOUT_S = 15.0
PROMPT = "A random word:"  # No model is sure of the next token.
ZERO = 1e-3  # A logprob that is closer to 0 is that of a certain token.
NOISE = 0.2  # Equal requests may get logprobs that differ by this much.
MIN_P_IN_RESPONSES = (0, 32)  # the first vLLM that reads it there


@frozen
class ServerSampling:
    """How a model server samples.

    Attributes:
        mode: Which logprobs it reports, or "" if that is unknown.
        defaults: The parameters for a request that sets none, or None if they are unknown.
        responses_lack_min_p: Whether its Responses API is known to ignore `min_p`.
    """

    mode: LogprobsMode = ""
    defaults: Parameters | None = None
    responses_lack_min_p: bool = False


async def listed_models(send: Send) -> Sequence[Mapping[str, Any]]:
    """Return the server's models, if it lists them. Raises Refused."""
    return mappings((await _json(send, "/v1/models")).get("data"))


async def probe(send: Send, model: Mapping[str, Any]) -> ServerSampling | None:
    """Generate three tokens on vLLM or SGLang, and none on other servers, which may bill them.

    Returns None if a later try may find out more. Raises Refused if the server is not up.
    """
    owner = model.get("owned_by") if model.get("max_model_len") else None
    if owner not in ("vllm", "sglang"):
        return ServerSampling()
    # On a busy server, each request waits in the queue.
    outcomes = await asyncio.gather(
        _best_logprob(send, model.get("id")),
        _best_logprob(send, model.get("id"), top_k=1),
        _best_logprob(send, model.get("id"), temperature=2),
        return_exceptions=True,
    )
    logprobs = []
    for outcome in outcomes:
        if isinstance(outcome, BaseException):
            raise outcome
        if outcome is None:
            return None
        logprobs.append(outcome)
    lacks_min_p = owner == "vllm" and await _is_older_than(send, MIN_P_IN_RESPONSES)
    return ServerSampling(_mode(*logprobs), await _defaults(send, owner), lacks_min_p)


async def _is_older_than(send: Send, release: tuple[int, int]) -> bool:
    """Return whether vLLM reports a version before this one. A gateway may lack the route."""
    version = mapping(json_of((await send("/version")).content)).get("version")
    numbers = re.match(r"(\d+)\.(\d+)", str(version))
    return numbers is not None and (int(numbers[1]), int(numbers[2])) < release


def _mode(plain: float, truncated: float, hot: float) -> LogprobsMode:
    """Tell the mode from the best token's logprob, and the same with top_k 1 and temperature 2."""
    if plain > ZERO:
        return "logits"
    if plain > -ZERO:
        return ""
    if abs(truncated) < ZERO:
        return "processed"
    return "temperature" if abs(hot - plain) > NOISE else "raw"


async def _best_logprob(send: Send, model: object, **sampling: float) -> float | None:
    """Return the logprob of the most probable token after `PROMPT`, if the server gives one."""
    request = {
        "model": model,
        "prompt": PROMPT,
        "max_tokens": 1,
        "logprobs": 1,
        "return_tokens_as_token_ids": True,  # Two tokens with the same text would share a key.
    }
    reply = await _json(send, "/v1/completions", {**request, **NEUTRAL, **sampling})
    choice = next(iter(mappings(reply.get("choices"))), {})
    best = next(iter(mappings(mapping(choice.get("logprobs")).get("top_logprobs"))), {})
    return max((value for value in map(finite, best.values()) if value is not None), default=None)


async def _defaults(send: Send, owner: object) -> Parameters | None:
    """Return the default parameters, which may come from the model's generation_config.json."""
    if owner == "sglang":
        is_neutral = (await _json(send, "/server_info")).get("sampling_defaults") == "openai"
        return NEUTRAL if is_neutral else None
    chat = {"messages": [{"role": "user", "content": PROMPT}]}
    rendered = (await _json(send, "/v1/chat/completions/render", chat)).get("sampling_params")
    return None if rendered is None else {**NEUTRAL, **sampling_in(rendered, {})}


async def _json(send: Send, path: str, body: object = None) -> Mapping[str, Any]:
    """Return the JSON object of a route, or an empty one if the server rejects the request."""
    response = await send(path, None if body is None else json.dumps(body).encode())
    if response.status_code in (502, 503):
        raise Refused(wire.UNREACHABLE, f"The model server is not ready for {path}.")
    return mapping(json_of(response.content)) if response.is_success else {}
