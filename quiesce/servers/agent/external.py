"""Runs an episode that quiesce cannot replay, such as one with its own processes, in a loop.

The episode runs outside its run, on real clocks, and makes its model calls through the run's
transport. After a restore it runs again, like any loop with I/O of its own.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from typing import Any

import httpx
from attrs import frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import ends
from quiesce.replay.context import current_run
from quiesce.replay.scheduler import Scheduler
from quiesce.servers.agent import control_messages
from quiesce.servers.runs import call_errors
from quiesce.servers.runs.outages import (
    describe_failure,
    describe_reply,
    is_unsupported,
)
from quiesce.storage.journal.saved_calls import UNTRAINED_CALL
from quiesce.storage.journal.unrecorded import EVENT, PROCESS, Unrecorded
from quiesce.util.reply import Reply

_WHAT = "plays an episode that has its own processes"
EPISODE = Unrecorded(PROCESS, _WHAT)
ACTIONS = EPISODE, Unrecorded(EVENT, _WHAT)
# The event loop holds tasks weakly, and a cancelled episode still has to clean up.
_TASKS: set[asyncio.Task[None]] = set()


@frozen
class EpisodeRequest:
    """An episode's request to the model server.

    Attributes:
        is_turn: Whether it is part of the training sample. Otherwise only its reply is recorded.
    """

    method: str
    route: str
    headers: Mapping[str, str]
    body: bytes
    is_turn: bool


class ExternalEpisode:
    """Connects the current agent loop with an episode.

    Args:
        work: Plays the episode through `call_model`, and returns its result as JSON values.
    """

    def __init__(self, work: Callable[[ExternalEpisode], Awaitable[Any]]) -> None:
        self._run: Scheduler = current_run()
        if self._run is None:
            raise RuntimeError(
                "This agent was called outside a rollout. Run it in a Job, with `quiesce run` or "
                "in an AgentServer."
            )
        self._work = work
        self._transport = self._run.transport
        self._end: asyncio.Future[Any] = self._run.loop.create_future()

    async def result(self) -> Any:
        """Play the episode, and return its result. The loop calls this."""
        for action in ACTIONS:
            self._run.journal.note_unrecorded(action)
        task = self._run.loop.create_task(self._play(), context=Context())
        _TASKS.add(task)
        task.add_done_callback(_TASKS.discard, context=Context())
        try:
            return await self._end
        finally:
            task.cancel()

    async def _play(self) -> None:
        try:
            result = await self._work(self)
        except ends.Outage as outage:
            self._fail(outage)
        except BaseException as error:  # noqa: BLE001  user code
            self._fail(RuntimeError(f"The episode failed with {type(error).__name__}: {error}"))
        else:
            if not self._end.done():
                self._end.set_result(result)

    def _fail(self, error: Exception) -> None:
        if not self._end.done():
            self._end.set_exception(error)

    def clocks_s(self) -> tuple[float, float]:
        """Return the true time of this run, and its time without pauses."""
        return self._run.catch_up.now_s(), self._run.clock.peek_s()

    async def call_model(self, request: EpisodeRequest) -> Reply:
        """Return the saved reply to this request, or else the model's."""
        gone = Reply(httpx.codes.GONE, (), b"")
        if self._end.done():
            return gone
        if request.is_turn:
            return await self._send(request)
        digest = hashlib.sha256(request.route.encode() + b"\n" + request.body).hexdigest()
        try:
            outcome = await self._transport.recorded(
                UNTRAINED_CALL, digest, lambda: self._send_untrained(request)
            )
        except (ends.Outage, ends.RunFailed, Refused) as error:
            self._fail(error)
            return gone
        status, headers, text = json.loads(outcome.body)["reply"]
        return Reply(status, tuple(map(tuple, headers)), text.encode())

    async def _send_untrained(self, request: EpisodeRequest) -> Reply:
        """Return the model's reply as the result of a step. Raises if the run must end."""
        outgoing = self._outgoing(request)
        control_messages.check(outgoing)
        reply = await self._transport.calls.call_untrained(outgoing)
        if not isinstance(reply, Reply):
            reply = Reply(httpx.codes.BAD_GATEWAY, (), reply.message.encode())
        if call_errors.verdict_on(reply) == call_errors.UNEXPLAINED:
            raise ends.RunFailed(ends.TASK_ERROR, f"An untrained call got {describe_reply(reply)}")
        if (failure := describe_failure(reply, model=True)) and not is_unsupported(reply):
            raise ends.Outage(ends.MODEL_SERVER, f"an untrained call failed ({failure})")
        headers = _content_type(dict(reply.headers))
        fields = reply.status, headers, reply.body.decode(errors="replace")
        return Reply(200, (), json.dumps({"reply": fields}).encode())

    async def _send(self, call: EpisodeRequest) -> Reply:
        try:
            response = await self._transport.handle_async_request(self._outgoing(call))
            content = await response.aread()
        except httpx.TransportError as error:
            return Reply(httpx.codes.BAD_GATEWAY, (), str(error).encode())
        return Reply(response.status_code, _content_type(response.headers), content)

    def _outgoing(self, call: EpisodeRequest) -> httpx.Request:
        url = self._transport.model_url(call.route)
        return httpx.Request(call.method, url, headers=call.headers, content=call.body)


def _content_type(headers: Mapping[str, str]) -> tuple[tuple[str, str], ...]:
    return (("content-type", headers.get("content-type", "application/json")),)
