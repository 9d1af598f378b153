"""Runs an episode that quiesce cannot replay, such as one with its own processes, in a loop (W73).

The episode runs outside its run, and the loop makes its model calls for it. After a restore, the
episode runs again from its start and gets the saved replies, but only for the same requests. Its
result therefore always comes from an execution that had exactly the rollout's conversation.

The loop learns what the episode does through a recorded step that returns at once. In between it
waits for a wake-up, so no save waits for the episode's tools.
"""

from __future__ import annotations

import asyncio
import copy
import hashlib
import itertools
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from typing import Any

import httpx
from attrs import define, field, frozen

from quiesce.participants.gym.protocol import ends
from quiesce.participants.gym.servers.runs.outages import describe_failure, is_unsupported
from quiesce.participants.replay.context import current_run
from quiesce.participants.replay.scheduler import Scheduler, ignore
from quiesce.participants.replay.steps import step
from quiesce.participants.rollouts.deltas import Patcher
from quiesce.participants.rollouts.reply import Reply

NEVER_S = 1e8
_STEP_NAME = "episode.event"  # journals store it, so it must not change when this code moves
# The event loop holds tasks weakly, and a cancelled episode still has to clean up.
_TASKS: set[asyncio.Task[None]] = set()
_DIVERGED = (
    "its episode did not repeat the saved model calls when it ran again. Seed the environment from "
    "its task, and keep times and temporary paths out of its observations"
)
UNSEEN_TURN = "the episode stopped waiting for a model reply that had already become a turn"


@frozen
class EpisodeRequest:
    """An episode's request to the model server.

    Attributes:
        caller: Tells apart the agents of an episode, whose requests may arrive in any order.
        is_turn: Whether it is part of the training sample. Otherwise only its reply is recorded.
    """

    caller: int
    method: str
    route: str
    headers: Mapping[str, str]
    body: bytes
    is_turn: bool


@define(eq=False)
class _EpisodeCall:
    caller: int
    digest: str
    number: int = 0  # of its event, once the loop has taken that
    reply: Reply | None = None
    answered: asyncio.Event = field(factory=asyncio.Event)

    def answer(self, reply: Reply) -> None:
        self.reply = reply
        self.answered.set()

    async def wait(self) -> Reply:
        await self.answered.wait()
        assert self.reply is not None
        return self.reply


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
        self._work, self._transport = work, self._run.transport
        self._task: asyncio.Task[None] | None = None
        self._events = deque[tuple[dict[str, Any], _EpisodeCall | None]]()
        self._has_events = asyncio.Event()
        self._live_call: _EpisodeCall | None = None  # of the last event, unless that was replayed
        self._saved: list[_EpisodeCall] = []  # the calls that the episode has yet to repeat
        self._bodies = Patcher()

    # -- in the episode --------------------------------------------------------------------------

    def clocks_s(self) -> tuple[float, float]:
        """Return the real time, and the rollout's own time, which stops during pauses."""
        return self._run.loop.real_time(), self._run.clock.peek_s()

    async def call_model(self, request: EpisodeRequest) -> Reply:
        """Return the saved reply to this request, or else the model's."""
        digest = hashlib.sha256(request.route.encode() + b"\n" + request.body).hexdigest()
        call = _EpisodeCall(request.caller, digest)
        event: dict[str, Any] = {"caller": request.caller, "digest": digest}
        expected = [saved for saved in self._saved if saved.caller == request.caller]
        if same := next((saved for saved in expected if saved.digest == digest), None):
            self._saved.remove(same)
            return await self._wait_for(same)
        if expected:
            self._transport.start_over(_DIVERGED)
            return Reply(httpx.codes.GONE, (), b"")
        if request.is_turn:
            event |= {"route": request.route, "headers": request.headers}
            event["body"] = request.body.decode()
        else:
            arguments = request.method, request.route, request.headers, request.body
            reply = await self._send(*arguments, record=False)
            if (failure := describe_failure(reply, model=True)) and not is_unsupported(reply):
                event = {"outage": [ends.MODEL_SERVER, f"an untrained call failed ({failure})"]}
            else:
                event["reply"] = reply.status, reply.headers, reply.body.decode(errors="replace")
        self._emit(event, call)
        return await self._wait_for(call)

    async def _wait_for(self, call: _EpisodeCall) -> Reply:
        try:
            return await call.wait()
        except asyncio.CancelledError:
            self._emit({"abandoned": None}, call)
            raise

    async def _play(self) -> None:
        try:
            event = {"result": await self._work(self)}
        except ends.Outage as outage:
            event = {"outage": [outage.cause, outage.detail]}
        except (Exception, SystemExit, asyncio.CancelledError) as error:  # noqa: BLE001  user code
            event = {"error": f"{type(error).__name__}: {error}"}
        if self._saved and "outage" not in event and not self._run.over:
            self._transport.start_over(_DIVERGED)
        else:
            self._emit(event, None)

    def _emit(self, event: dict[str, Any], call: _EpisodeCall | None) -> None:
        self._events.append((event, call))
        self._has_events.set()

    def _take_event(self, number: int) -> dict[str, Any]:
        """Return the episode's next event. A replay never calls this."""
        event, self._live_call = self._events.popleft()
        if not self._events:
            self._has_events.clear()
        if "abandoned" in event and self._live_call is not None:
            event["abandoned"] = self._live_call.number
        if "body" in event:
            event["body"] = copy.deepcopy(self._bodies).patch(number, event["body"])
        return event

    def _spawn(self, work: Any) -> asyncio.Task[None]:
        task: asyncio.Task[None] = self._run.loop.create_task(work, context=Context())
        _TASKS.add(task)
        task.add_done_callback(_TASKS.discard, context=Context())
        return task

    # -- in the loop -----------------------------------------------------------------------------

    async def result(self) -> Any:
        """Make the episode's model calls until it ends, and return its result."""
        turns: dict[int, asyncio.Task[bool]] = {}
        # Journals identify timers by their numbers, and saved ones have counted this timer.
        timer = self._run.loop.call_later(NEVER_S, ignore)
        try:
            for number in itertools.count(1):
                event = await self._next_event(number)
                if "abandoned" in event:
                    if turn := turns.pop(event["abandoned"], None):
                        await self._abandon(turn)
                    continue
                if "digest" not in event:
                    break
                if (call := self._live_call) is None:
                    self._saved.append(call := _EpisodeCall(event["caller"], event["digest"]))
                call.number = number
                if "reply" in event:
                    status, headers, text = event["reply"]
                    call.answer(Reply(status, tuple(map(tuple, headers)), text.encode()))
                else:
                    body = self._bodies.text(number, tuple(event["body"])).encode()
                    turns[number] = asyncio.create_task(self._take_turn(call, event, body))
            for turn in [turn for turn in turns.values() if not turn.done()]:
                await self._abandon(turn)
        finally:
            timer.cancel()
            for task in filter(None, (*turns.values(), self._task)):
                task.cancel()
        if "outage" in event:
            raise ends.Outage(*event["outage"])
        if "error" in event:
            raise RuntimeError(f"The episode failed with {event['error']}")
        return event["result"]

    async def _abandon(self, turn: asyncio.Task[bool]) -> None:
        """Cancel a call whose reply the episode will never see. Raise Outage if it is too late."""
        turn.cancel()
        await asyncio.wait([turn])
        if not turn.cancelled() and turn.result():
            raise ends.Outage(ends.SANDBOX, UNSEEN_TURN)

    async def _next_event(self, number: int) -> dict[str, Any]:
        def take(number: int) -> dict[str, Any]:
            return self._take_event(number)

        take.__module__, take.__qualname__ = _STEP_NAME.split(".")
        woken = self._run.loop.create_future()
        waking = self._spawn(self._wake(woken))
        try:
            await woken
        finally:
            waking.cancel()
        return step(take)(number)

    async def _wake(self, woken: asyncio.Future[None]) -> None:
        """Wake the loop when the journal or else the episode has another event."""
        journal = self._run.journal
        saved = (journal.entry(journal.issued + 1 + at) for at in range(journal.unreplayed))
        if not any(entry.route == _STEP_NAME for entry in saved):
            await self._run.replayed.wait()
            self._task = self._task or self._spawn(self._play())
            await self._has_events.wait()
        if not woken.done():
            woken.set_result(None)

    async def _take_turn(self, call: _EpisodeCall, event: dict[str, Any], body: bytes) -> bool:
        """Answer the call with the model's reply, and return whether that is a success."""
        reply = await self._send("POST", event["route"], event["headers"], body, record=True)
        call.answer(reply)
        return reply.good

    async def _send(
        self, method: str, route: str, headers: Mapping[str, str], body: bytes, *, record: bool
    ) -> Reply:
        transport = self._transport
        request = httpx.Request(method, transport.model_url(route), headers=headers, content=body)
        send = transport.handle_async_request if record else transport.call_model_unrecorded
        try:
            response = await send(request)
            content = await response.aread()
        except httpx.TransportError as error:
            return Reply(httpx.codes.BAD_GATEWAY, (), str(error).encode())
        content_type = response.headers.get("content-type", "application/json")
        return Reply(response.status_code, (("content-type", content_type),), content)
