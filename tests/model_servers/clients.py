"""Clients that make a call, and return what they receive in a form that can be compared."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from typing import Any

import anthropic
import httpx
import openai

from tests.model_servers.calls import Call
from tests.model_servers.servers import KEY

# These fields differ between any two calls. A token's `id` is a number, and is still compared.
IDS = frozenset({"id", "item_id", "call_id", "request_id"})
TIMES = frozenset(
    {
        "created",
        "created_at",
        "completed_at",
        "timings",
        "e2e_latency",
        "response_sent_to_client_ts",
    }
)
# For each path: the SDK, its method, and the arguments that the method requires by name.
SDK_CALLS = {
    "/v1/chat/completions": (openai, lambda sdk: sdk.chat.completions.create, "model messages"),
    "/v1/completions": (openai, lambda sdk: sdk.completions.create, "model prompt"),
    "/v1/responses": (openai, lambda sdk: sdk.responses.create, ""),
    "/v1/embeddings": (openai, lambda sdk: sdk.embeddings.create, "model input"),
    "/v1/models": (openai, lambda sdk: sdk.models.list, ""),
    "/v1/messages": (anthropic, lambda sdk: sdk.messages.create, "model messages max_tokens"),
    "/v1/messages/count_tokens": (
        anthropic,
        lambda sdk: sdk.messages.count_tokens,
        "model messages",
    ),
}


def clients_of(call: Call) -> list[Any]:
    return [with_httpx, with_sdk] if call.path in SDK_CALLS else [with_httpx]


async def with_httpx(url: str, call: Call, headers: Mapping[str, str]) -> dict[str, Any]:
    """Return the status, the content type and every line of the body, including empty ones."""
    method, headers = "POST" if call.body else "GET", {"authorization": f"Bearer {KEY}", **headers}
    # No TLS on loopback, and loading certificates takes longer than most calls.
    async with httpx.AsyncClient(timeout=None, verify=False) as http:
        answer = await http.request(method, url + call.path, json=call.body, headers=headers)
    said = list(map(_line, answer.text.split("\n")))
    return {"status": answer.status_code, "type": answer.headers.get("content-type"), "said": said}


async def with_sdk(url: str, call: Call, headers: Mapping[str, str]) -> dict[str, Any]:
    """Return the objects that the SDK returns, and any exception that it raises."""
    library, method, named = SDK_CALLS[call.path]
    rest, said = dict(call.body or {}), list[Any]()
    given = {name: rest.pop(name) for name in (*named.split(), "stream") if name in rest}
    base_url = f"{url}/v1" if library is openai else url
    http = library.DefaultAsyncHttpxClient(verify=False)
    async with library.AsyncClient(
        base_url=base_url, api_key=KEY, max_retries=0, http_client=http
    ) as sdk:
        try:
            answer = await method(sdk)(**given, extra_body=rest or None, extra_headers=headers)
            if call.streamed:
                async for event in answer:
                    said += [_shown(event)]
            else:
                said += [_shown(answer)]
        except library.APIError as error:
            return {"said": said, "raised": f"{type(error).__name__}: {error}"}
    return {"said": said}


def _shown(answer: Any) -> Any:
    return _steady(answer.to_dict(mode="json", warnings=False))


def _line(line: str) -> Any:
    before, brace, rest = line.partition("{")
    with contextlib.suppress(ValueError):
        return [before, _steady(json.loads(brace + rest))]
    return line


def _steady(value: Any, name: str = "") -> Any:
    if name in TIMES or (name in IDS and isinstance(value, str)):
        return type(value).__name__
    if name == "message" and isinstance(value, str):
        # A parser reports a position in the body that it got, which has the capture fields too.
        return re.sub(r"(at line \d+ column) \d+", r"\1", value)
    if isinstance(value, dict):
        return {key: _steady(item, key) for key, item in value.items()}
    return list(map(_steady, value)) if isinstance(value, list) else value
