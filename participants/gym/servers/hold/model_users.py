"""Keeps the model calls of tools and recorded steps out of weight updates (U6).

Such calls go straight to the model's own address, so they are held in the process that makes them.
Only there is it known for which rollout they are made, and whether that is an evaluation (U12).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import httpx
from attrs import evolve
from starlette.datastructures import Headers

from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire, work
from quiesce.participants.gym.servers.hold.routes import ControlPlane
from quiesce.participants.gym.servers.http.asgi import App
from quiesce.participants.replay.context import TOOL_WORK, submit_to_loop
from quiesce.participants.replay.patches import model_clients
from quiesce.participants.replay.work_time import Stopwatch, real_time_s

_DRAIN = f"{wire.CHECKPOINT}/drain"
POLL_S = 0.02
LONG_S = 1.0  # A shorter tool call cannot have lost much time in a hold.
TOGETHER_S = 0.005  # Calls that end within this time of each other were answered together.


class ModelUsers:
    """The tools or steps of one server. An update's drain waits for their model calls in flight."""

    def __init__(self, app: ControlPlane, models: Iterable[httpx.URL]) -> None:
        self.gate = app.gate
        self.addresses = {_address(url.scheme, url.host, url.port) for url in models}
        self.working = set[ToolWork]()  # those that have called the model
        # When the last call ended and how long it took, by group and rollout.
        self._answered = OrderedDict[str, dict[str, tuple[float, float]]]()
        self._drain_server = app.routes[_DRAIN].work
        app.routes[_DRAIN] = evolve(app.routes[_DRAIN], work=self._drain)

    def is_updating(self, during_pause: str = "") -> bool:
        gate = self.gate.seen_by(during_pause)
        return gate.drained and gate.weights is not None and gate.weights.paused

    async def _drain(self, message: wire.Drain) -> wire.Report:
        end_s = now_s() + message.timeout_s
        report: wire.Report = await self._drain_server(message)
        while self.is_updating() and any(tool.model_calls for tool in self.working):
            if now_s() >= end_s:
                blocker = "the model has not answered a call of a tool or step"
                return evolve(report, quiet=False, blockers=(blocker,), blocker_count=1)
            await asyncio.sleep(POLL_S)
        return report

    def serve_tool(self, app: ControlPlane, *, reports_work: bool) -> None:
        """Treat each request to this server's app as the work of a tool."""
        app._app = partial(self._serve, app._app, reports_work=reports_work)

    async def _serve(
        self, app: App, scope: Any, receive: Any, send: Any, *, reports_work: bool
    ) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        given = Headers(scope=scope)

        async def send_with_report(message: Any) -> None:
            headers = message.get("headers", ())
            if any(name == b"content-length" for name, _ in headers):  # A stream has only begun.
                report = work.encode(tool.worked_s(), tool.worked_s()).encode()
                if not await self._is_group_answer(given.get(wire.ROLLOUT, ""), tool):
                    message = {**message, "headers": [*headers, (work.HEADER.encode(), report)]}
            await send(message)

        with tool_work(self, given.get(wire.DURING_PAUSE, "")) as tool:
            await app(scope, receive, send_with_report if reports_work else send)

    async def _is_group_answer(self, rollout_id: str, tool: ToolWork) -> bool:
        """Return whether a long call ends together with a much shorter one of its group.

        That is how a judge of whole groups answers. It may have waited for a rollout that was held,
        so its time in holds is not reported as work (H21).
        """
        ended_s = now_s()
        took_s = tool.worked_s()
        group = rollout_id.rpartition("_g")[0] or rollout_id
        answers = self._answered.setdefault(group, {})
        answers[rollout_id] = (ended_s, took_s)
        self._answered.move_to_end(group)
        while max(next(iter(self._answered.values())).values())[0] < ended_s - LONG_S:
            self._answered.popitem(last=False)
        if took_s < LONG_S:
            return False
        await asyncio.sleep(TOGETHER_S)
        return any(
            at_s > ended_s - TOGETHER_S and other_s < took_s - LONG_S
            for at_s, other_s in answers.values()
        )


class ToolWork:
    """One tool call or step, with its calls to the model that are in flight."""

    def __init__(self, users: ModelUsers | None, during_pause: str) -> None:
        self.users = users
        self.model_calls = set[object]()
        self._during_pause = during_pause
        self._loop = asyncio.get_running_loop()
        self._watch = Stopwatch(partial(real_time_s, self._loop))
        self._watch.run_if(True)

    def worked_s(self) -> float:
        """Return its time so far, without that for which an update has held it (H6)."""
        return self._watch.read_s()

    def is_model(self, scheme: str, host: str, port: int | None) -> bool:
        return self.users is not None and _address(scheme, host, port) in self.users.addresses

    async def admit(self) -> Callable[[], None]:
        """Wait until no update holds a model call, and return the function that ends the call."""
        if asyncio.get_running_loop() is not self._loop:
            return await asyncio.wrap_future(submit_to_loop(self.admit(), self._loop))
        call = object()
        if (users := self.users) is not None:
            users.working.add(self)
            self._watch.run_if(False)
            try:
                # The update waits for this tool's other model calls, which may need this one. An
                # example is httpx on top of aiohttp, where one request is admitted twice.
                if not self.model_calls:
                    await users.gate.until(lambda: not users.is_updating(self._during_pause))
            finally:
                self._watch.run_if(True)
            self.model_calls.add(call)
        return partial(self.model_calls.discard, call)

    def admit_blocking(self) -> Callable[[], None]:
        """Like `admit`. A call that blocks the event loop passes, or no release could arrive."""
        if asyncio._get_running_loop() is self._loop:
            return lambda: None
        return submit_to_loop(self.admit(), self._loop).result()


@contextlib.contextmanager
def tool_work(users: ModelUsers | None, during_pause: str) -> Iterator[ToolWork]:
    """Attribute the block's model calls to one tool call or step."""
    model_clients.install()
    tool = ToolWork(users, during_pause)
    before = TOOL_WORK.get()
    TOOL_WORK.set(tool)
    try:
        yield tool
    finally:
        TOOL_WORK.set(before)
        if users is not None:
            users.working.discard(tool)
        tool.users = None  # A task that outlives the call may go on to serve an evaluation.


def _address(scheme: str, host: str, port: int | None) -> tuple[str, int]:
    return "127.0.0.1" if host == "localhost" else host, port or (443 if scheme == "https" else 80)
