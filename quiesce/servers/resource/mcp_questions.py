"""Keeps the state of an MCP tool's question in the rollout's session.

From protocol 2026-07-28 on, a tool asks its client by returning the question with a `requestState`,
which the client sends back with the answer. The Python SDK seals that state with a key of its
process and an expiry time, so it would survive neither a restore nor a long pause. For a rollout,
the state stays on the server instead, and the client gets a handle that fits only the same call.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import sys
from collections.abc import Mapping
from typing import Any

from quiesce.replay.patches.replacing import replace

SCOPE_KEY = "quiesce.mcp_questions"  # the session's states by handle, in an ASGI scope
_STATE = "requestState"


def install() -> None:
    """Patch the SDK's sealing middleware, if the app has imported it. Safe to repeat."""
    module = sys.modules.get("mcp.server.request_state")
    if (boundary := getattr(module, "RequestStateBoundary", None)) is not None:
        replace((boundary, "__call__", _with_handles))


def _with_handles(real: Any) -> Any:
    async def call(self: Any, ctx: Any, call_next: Any) -> Any:
        states = getattr(ctx.request, "scope", {}).get(SCOPE_KEY)
        if states is None:
            return await real(self, ctx, call_next)
        params = ctx.params or {}
        if (handle := params.get(_STATE)) is not None:
            if not (str(handle).startswith(_call_digest(ctx.method, params)) and handle in states):
                return await real(self, ctx, call_next)  # the SDK rejects it
            ctx = dataclasses.replace(ctx, params={**params, _STATE: states[handle]})
        result = await call_next(ctx)
        is_mapping = isinstance(result, Mapping)  # other middleware may return a model
        state = result.get(_STATE) if is_mapping else getattr(result, "request_state", None)
        if state is None:
            return result
        handle = f"{_call_digest(ctx.method, params)}.{len(states)}"
        states[handle] = state
        if is_mapping:
            return {**result, _STATE: handle}
        return result.model_copy(update={"request_state": handle})

    return call


def _call_digest(method: str, params: Mapping[str, Any]) -> str:
    call = method, params.get("name"), params.get("uri"), params.get("arguments") or {}
    return hashlib.sha256(json.dumps(call, sort_keys=True).encode()).hexdigest()[:32]
