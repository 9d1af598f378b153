"""Logs the job's model calls, and compares what it has trained on with a run without quiesce.

That run gets the logged replies, because a real model need not answer the same way twice.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import httpx
from attrs import define
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from quiesce.checks.differences import difference, json_or_text
from quiesce.demo.lake import ROLLOUT_HEADER, SEEDS_PER_SAMPLE, Lake, play
from quiesce.demo.options import GROUP_SIZE


@define
class LoggedCall:
    """A model call of the agent. Its `turn` counts from 1, and `reply` is None until it arrives."""

    sample: int
    turn: int
    messages: Any
    reply: Any = None

    @classmethod
    def of(cls, body: Mapping[str, Any]) -> LoggedCall:
        sample, earlier_turns = divmod(body["seed"], SEEDS_PER_SAMPLE)
        return cls(sample, earlier_turns + 1, body["messages"])


class ModelLog:
    """A proxy in front of the model. It outlives the kills, and so sees every repeated call."""

    def __init__(self, model: httpx.AsyncClient) -> None:
        self.calls: list[LoggedCall] = []
        self.newest: dict[tuple[int, int], LoggedCall] = {}  # by sample and turn
        self.app = Starlette(routes=[Route("/{path:path}", self._forward, methods=["GET", "POST"])])
        self._model = model

    async def _forward(self, request: Request) -> Response:
        content = await request.body()
        body = json_or_text(content)
        call = None
        if isinstance(body, dict) and "response_format" in body:  # The job's probes have none.
            call = LoggedCall.of(body)
            self.calls.append(call)
            self.newest[call.sample, call.turn] = call
        headers = {"content-type": "application/json"}
        reply = await self._model.request(
            request.method, request.url.path, content=content, headers=headers
        )
        if call and reply.is_success:
            call.reply = reply.json()
        return Response(reply.content, reply.status_code, media_type=reply.headers["content-type"])


class _UnknownRequest(Exception):
    """The run without quiesce has sent a request that the model never answered for the job."""


async def audit(
    tasks: Sequence[Mapping[str, int]], samples: Sequence[Mapping[str, Any]], log: ModelLog
) -> list[str]:
    """Return a sentence for each rollout whose sample is missing, doubled or wrong."""
    problems = []
    for task in tasks:
        for generation in range(GROUP_SIZE):
            number = task["first_sample"] + generation
            found = [sample for sample in samples if sample["number"] == number]
            if len(found) != 1:
                problems.append(f"Rollout {number} was trained on {len(found)} times.")
                continue
            try:
                expected = await _play_without_quiesce({**task, "generation": generation}, log)
                problem = difference(found[0], {"number": number, **expected}, "its sample")
            except _UnknownRequest as error:
                problem = str(error)
            if problem:
                problems.append(f"Rollout {number} differs from a run without quiesce: {problem}.")
    return problems


async def _play_without_quiesce(task: dict[str, Any], log: ModelLog) -> dict[str, Any]:
    """Play a task on a new lake and the logged replies, and return its result and token ids."""
    token_ids: list[int] = []

    def reply_to(request: httpx.Request) -> httpx.Response:
        sent = LoggedCall.of(json_or_text(request.content))
        logged = log.newest.get((sent.sample, sent.turn))
        if logged is None or logged.reply is None or logged.messages != sent.messages:
            raise _UnknownRequest(f"the job did not send the same prompt in turn {sent.turn}")
        [choice] = logged.reply["choices"]
        # The scripted model lists the ids as vLLM does, and llama.cpp has them in the logprobs.
        ids = choice.get("token_ids") or [token["id"] for token in choice["logprobs"]["content"]]
        token_ids.extend(ids)
        return httpx.Response(httpx.codes.OK, json=logged.reply)

    mounts: dict[str, httpx.AsyncBaseTransport] = {
        "all://policy": httpx.MockTransport(reply_to),
        "all://tools": httpx.ASGITransport(Lake().app),
    }
    headers = {ROLLOUT_HEADER: "plain"}
    async with httpx.AsyncClient(mounts=mounts, headers=headers, trust_env=False) as http:
        return {"result": await play(task, http), "token_ids": token_ids}
