"""Finds out whether a model server returns the tokens that training needs."""

from __future__ import annotations

from collections.abc import Sequence

import httpx

from quiesce.jobs.launching.servers import model_urls
from quiesce.jobs.workers.hosted_api import HostedApi
from quiesce.jobs.workers.proxies import OutboundTransport
from quiesce.models.apis import chat
from quiesce.servers.runs.retries import SEND_ONCE
from quiesce.util.json_values import json_of

TIMEOUT_S = 120.0


async def gives_tokens(urls: str | Sequence[str], api_key: str | None, model: str) -> bool | None:
    """Return whether a reply of one token has ids and a logprob, or None if no reply comes."""
    request = {"messages": [{"role": "user", "content": "Say OK."}], "max_tokens": 1}
    request |= {"model": model} if model else {}
    transport = HostedApi(OutboundTransport(), api_key)
    async with httpx.AsyncClient(transport=transport, timeout=TIMEOUT_S) as client:
        try:
            reply = await client.post(
                f"{model_urls(urls)[0]}/v1/chat/completions",
                json={**request, **chat.API.asks_for(request)[0]},
                headers={SEND_ONCE: "yes"},
            )
        except httpx.TransportError:
            return None
    outputs = chat.API.outputs(json_of(reply.content)) if reply.is_success else ()
    return any(output.ids and output.prompt_ids and output.logprobs for output in outputs)
