"""Keeps the model calls of tools and recorded steps out of weight updates (U6).

Such calls go straight to the model's own address, so they are held in the process that makes them.
Only there is it known for which rollout they are made, and whether that is an evaluation (U12).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial

import httpx
from attrs import evolve

from quiesce.fsm.running.timing import now_s
from quiesce.participants.gym.protocol import wire
from quiesce.replay.context import CURRENT, TOOL_WORK
from quiesce.replay.patches import model_clients
from quiesce.replay.work_time import Stopwatch, real_time_s
from quiesce.servers.hold.gate import ServerGate

POLL_S = 0.02
THREAD_POLL_S = 0.1
BLOCKED_S = 5.0  # An event loop that is silent for this long may be waiting for a held thread.
STUCK_S = 30.0  # An evaluation's tool that is idle for this long may be waiting for a held one.
HAND_OVER_S = 0.1  # A model call that begins this soon after another has ended was waiting for it.
RECHECK_S = 1.0  # An evaluation may become stuck without any change of the gate.


class ModelUsers:
    """The tools or steps of one server. An update's drain waits for their model calls in flight.

    Args:
        drain_server: The server's own drain, if it is not the gate's.
    """

    def __init__(
        self,
        gate: ServerGate,
        models: Iterable[httpx.URL],
        drain_server: Callable[[wire.Drain], Awaitable[wire.Report]] | None = None,
    ) -> None:
        self.gate = gate
        self.addresses = {_address(url.scheme, url.host, url.port) for url in models}
        self.working = set[ToolWork]()  # those that have called the model
        self.evaluating = set[ToolWork]()  # those that the current update does not hold
        self.admitting = threading.Lock()
        # When a tool that was held last ended a model call, and from when until when it was held.
        self.handed_over = (-math.inf, (0.0, 0.0))
        self._drain_server = drain_server or gate.drain

    def is_updating(self, during_pause: str = "") -> bool:
        gate = self.gate.seen_by(during_pause)
        return gate.drained and gate.weights is not None and gate.weights.paused

    def holds_calls(self, during_pause: str, at_s: float) -> bool:
        """Return whether an update holds a new model call.

        A held tool may have a lock or a thread that an evaluation needs, which would never end.
        The model serves during an evaluation, unless it is frozen, so the call may then pass.
        """
        if not self.is_updating(during_pause):
            return False
        is_frozen = self.gate.weights is not None and self.gate.weights.frozen
        idle = (tool for tool in list(self.evaluating) if not tool.model_calls)
        return is_frozen or not any(at_s - tool.idle_since_s >= STUCK_S for tool in idle)

    def has_calls(self, but: ToolWork | None = None) -> bool:
        with self.admitting:
            return any(tool.model_calls for tool in self.working - {but})

    async def drain(self, message: wire.Drain) -> wire.Report:
        """Drain the server. In a weight update, also wait for these model calls."""
        end_s = now_s() + message.timeout_s
        report = await self._drain_server(message)
        while self.is_updating() and self.has_calls():
            if now_s() >= end_s:
                blocker = "the model has not answered a call of a tool or step"
                return evolve(report, quiet=False, blockers=(blocker,), blocker_count=1)
            await asyncio.sleep(POLL_S)
        return report


class ToolWork:
    """One tool call or step, with its calls to the model that are in flight.

    Attributes:
        idle_since_s: When it began, or when its last model call ended.
        has_waited_for_run: Whether a rollout has woken it, or a step that a rollout has woken.
    """

    def __init__(self, users: ModelUsers | None, during_pause: str) -> None:
        self.users = users
        self.model_calls = set[object]()
        self._during_pause = during_pause
        self._loop = asyncio.get_running_loop()
        self._now_s = partial(real_time_s, self._loop)
        self._watch = Stopwatch(self._now_s)
        self._watch.run_if(True)
        self.idle_since_s = self._now_s()
        self.has_waited_for_run = False
        self._held_s = (0.0, 0.0)  # from when until when an update last delayed it

    def worked_s(self) -> float:
        """Return its time so far, without that for which an update has held it."""
        return self._watch.read_s()

    def note_wake_up(self) -> None:
        """Note that the calling code wakes one of this step's tasks."""
        waker = TOOL_WORK.get()
        if CURRENT.get() is not None or (waker is not None and waker.has_waited_for_run):
            self.has_waited_for_run = True

    def is_model(self, scheme: str, host: str, port: int | None) -> bool:
        return self.users is not None and _address(scheme, host, port) in self.users.addresses

    async def admit(self) -> Callable[[], None]:
        """Wait until no update holds a model call, and return the function that ends the call."""
        if (end := self._try_admit()) is not None:
            return end
        if asyncio.get_running_loop() is not self._loop:
            return await asyncio.to_thread(self.admit_blocking)
        with self._held():
            while (end := self._try_admit()) is None:
                assert self.users is not None
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(RECHECK_S):
                        await self.users.gate.until(lambda: not self._is_held())
        return end

    def admit_blocking(self) -> Callable[[], None]:
        """Like `admit`. A call that blocks the event loop passes, or no release could arrive."""
        if asyncio._get_running_loop() is self._loop:
            return lambda: None
        if (end := self._try_admit()) is not None:
            return end
        with self._held():
            while (end := self._try_admit()) is None:
                responded = threading.Event()
                self._loop.call_soon_threadsafe(responded.set)
                if not responded.wait(BLOCKED_S):  # The loop may be waiting for this thread.
                    return lambda: None
                time.sleep(THREAD_POLL_S)
        return end

    def _is_held(self) -> bool:
        users = self.users
        return users is not None and users.holds_calls(self._during_pause, self._now_s())

    def _try_admit(self) -> Callable[[], None] | None:
        """Begin a model call unless it is held. This needs no event loop, which may be blocked."""
        if (users := self.users) is None:
            return lambda: None
        # The update waits for this tool's other model calls, which may need this one. An example is
        # httpx on top of aiohttp, where one request is admitted twice.
        call = object()
        with users.admitting:
            if not self.model_calls:
                self._inherit_delay(users)
                if self._is_held():
                    return None
            users.working.add(self)
            self.model_calls.add(call)
        return partial(self._end_call, call)

    def _end_call(self, call: object) -> None:
        self.model_calls.discard(call)
        self.idle_since_s = self._now_s()
        self.hand_over()

    @contextlib.contextmanager
    def _held(self) -> Iterator[None]:
        since_s = self._now_s()
        self._watch.run_if(False)
        try:
            yield
        finally:
            self._watch.run_if(True)
            self._held_s = (since_s, self._now_s())

    def hand_over(self) -> None:
        """Note that this tool, if it was held, may now release a lock that others waited for."""
        if (users := self.users) is not None and any(self._held_s):
            users.handed_over = (self._now_s(), self._held_s)

    def _inherit_delay(self, users: ModelUsers) -> None:
        """Leave out the hold of a tool whose model call has just ended, as this one was next."""
        at_s, (since_s, until_s) = users.handed_over
        delay_s = until_s - max(since_s, self.idle_since_s, self._held_s[1])
        if delay_s > 0 and self._watch.is_running and self._now_s() - at_s < HAND_OVER_S:
            self._watch.set(self._watch.read_s() - delay_s)
            self._held_s = (since_s, until_s)

    async def finish(self) -> None:
        """In an evaluation, wait for the calls that were let through, as the update may go on."""
        self._watch.run_if(False)
        if (users := self.users) is not None and self in users.evaluating:
            users.evaluating.discard(self)
            while not users.evaluating and users.is_updating() and users.has_calls(but=self):  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)


@contextlib.contextmanager
def tool_work(users: ModelUsers | None, during_pause: str) -> Iterator[ToolWork]:
    """Attribute the block's model calls to one tool call or step."""
    model_clients.install()
    tool = ToolWork(users, during_pause)
    before = TOOL_WORK.get()
    TOOL_WORK.set(tool)
    if users is not None and users.gate.is_held_by(during_pause):
        users.evaluating.add(tool)
    try:
        yield tool
    finally:
        TOOL_WORK.set(before)
        tool.hand_over()
        if users is not None:
            users.working.discard(tool)
            users.evaluating.discard(tool)
        tool.users = None  # A task that outlives the call may go on to serve an evaluation.


def _address(scheme: str, host: str, port: int | None) -> tuple[str, int]:
    return "127.0.0.1" if host == "localhost" else host, port or (443 if scheme == "https" else 80)
