"""Builders of sample histories, from loops run on real servers or from made-up exchanges."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from quiesce.checks.loop_check.model import Model, ScriptedModel
from quiesce.checks.loop_check.servers import InProcessServers
from quiesce.checks.steady_requests import MakeResource
from quiesce.participants.data_plane.memory import MemoryDataPlane
from quiesce.participants.gym.protocol import wire
from quiesce.participants.histories.history import History
from quiesce.servers.runs.options import Loop
from quiesce.storage.journal.journal import Beginning, Entry, Record
from quiesce.util.reply import Reply, body_digest

CHAT = "/v1/chat/completions"


def played(root: Path, loop: Loop, model: Model, *resources: MakeResource) -> History:
    async def play() -> History:
        servers = InProcessServers(root, loop, ScriptedModel(model), MemoryDataPlane(), resources)
        request = wire.RunRequest(
            rollout_id="p7_g2", attempt_index=0, incarnation=1, lineage=0, expect="fresh",
            task={"question": "How much?"}, with_journal=True,
        )  # fmt: skip
        return History.of_reply(await servers.agent.run(request))

    return asyncio.run(play())


def model_call(request: Any, reply: Any, route: str = CHAT, **more: Any) -> dict[str, Any]:
    """Return a model call. A str `reply` becomes a chat completion; others are bytes or JSON."""
    if isinstance(reply, str):
        reply = {"choices": [{"message": says("assistant", reply)}]}
    return tool_call({"messages": request} if isinstance(request, list) else request, reply) | {
        "server": "policy", "route": route, "call": "call-1", **more,
    }  # fmt: skip


def tool_call(request: Any, reply: Any, **more: Any) -> dict[str, Any]:
    body = json.dumps(request)
    outcome = Reply(200, (), reply if isinstance(reply, bytes) else json.dumps(reply).encode())
    return {
        "server": "tools", "method": "POST", "route": "/run", "outcome": outcome,
        "digest": body_digest(body.encode()), "request": (0, body), **more,
    }  # fmt: skip


def says(role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


def history_of(calls: Iterable[dict[str, Any]], **more: Any) -> History:
    entries = tuple(Entry(number=number, **call) for number, call in enumerate(calls, 1))
    return History(rollout_id="p7_g2", journal=Record(Beginning("", 0, 0), entries), **more)
