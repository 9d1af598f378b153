"""Finds out whether a model server can generate from tokens."""

from __future__ import annotations

from quiesce.servers.policy.tokens.interface import Send, TokenApi, UnknownServer
from quiesce.util.json_values import json_of, mapping, mappings


async def detect(send: Send, *, append_only: bool) -> TokenApi:
    """Return the server's token routes, or raise Unsupported. Nothing is generated."""
    listed = mapping(json_of((await send("/v1/models")).content))
    models = mappings(listed.get("data"))
    owner = models[0].get("owned_by") if models and models[0].get("max_model_len") else None
    if owner == "vllm":
        from quiesce.servers.policy.tokens.vllm import VllmApi

        return await VllmApi.connect(send, models, append_only=append_only)
    if owner == "sglang":
        from quiesce.servers.policy.tokens.sglang import SglangApi

        return await SglangApi.connect(send, models, append_only=append_only)
    raise UnknownServer("GET /v1/models does not list a model of vLLM or SGLang")
