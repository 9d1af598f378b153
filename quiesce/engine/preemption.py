"""Preemption notices, and the final save that they trigger.

A notice is a function without arguments. It returns the seconds left before the machine is taken
away, or None if no preemption is announced. `Signal` and `ray_drain` create the usual notices, and
`Engine.until_preempted` polls them.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import signal
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

from attrs import define, field

from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.outcome import SaveOutcome
from quiesce.fsm.ports.participant import Participant
from quiesce.fsm.running.engine import Then
from quiesce.fsm.running.timing import now_s
from quiesce.util import portable
from quiesce.util.daemons import to_daemon
from quiesce.util.logs import logger

if TYPE_CHECKING:
    from quiesce.participants.gym.shutdowns import ServerShutdowns

log = logger("quiesce")

Notice = Callable[[], float | Awaitable[float | None] | None]

POLL_EVERY_S = 1.0
MIN_NOTICE_S = 1.0  # a save is worth trying even if the notice comes too late
MAX_NOTICE_S = 3600.0
ACTOR_START_S = 10.0


_replaced: list[tuple[int, Any]] = []  # the handlers that `Signal.caught` has replaced, in order


def _restore_handlers() -> None:
    """Reinstall the original signal handlers in a forked child.

    The child, such as a pool worker, must still exit when it is terminated.
    """
    while _replaced:
        signal.signal(*_replaced.pop())


portable.reset_signals_in_forks(_restore_handlers)


class Signal:
    """A preemption notice that arrives as a signal, for `Engine.until_preempted`.

    Args:
        number: The signal to catch.
        grace_s: How long the process has left after the signal arrives.

    Raises:
        ValueError: `number` is not a signal that can be caught.
    """

    def __init__(self, number: int = signal.SIGTERM, *, grace_s: Duration = 30.0) -> None:
        if number not in set(signal.Signals) - {signal.SIGKILL, signal.SIGSTOP}:
            raise ValueError(f"{number!r} is not a signal that can be caught. Try signal.SIGTERM")
        self.number, self.grace_s = signal.Signals(number), seconds("grace_s", grace_s)
        self._end_s: float | None = None
        self._wake_ups: set[asyncio.Future[None]] = set()

    def __call__(self) -> float | None:
        """Return the seconds left of the grace period, or None if the signal has not arrived."""
        return None if self._end_s is None else self._end_s - time.monotonic()

    def __repr__(self) -> str:
        return self.number.name

    @contextlib.contextmanager
    def caught(self) -> Iterator[None]:
        """Handle the signal while the block runs.

        The grace period starts when the signal arrives, even if the event loop is busy then.

        Raises:
            ValueError: The caller is not in the main thread.
        """
        if threading.current_thread() is not threading.main_thread():
            raise ValueError(
                f"only the main thread can catch {self}: enter until_preempted() there, or pass a "
                "function that returns the seconds left"
            )
        self._end_s = None
        before = signal.signal(self.number, self._arrived)
        _replaced.append((self.number, signal.SIG_DFL if before is None else before))
        try:
            yield
        finally:
            if _replaced:
                signal.signal(*_replaced.pop())

    def _arrived(self, *_: object) -> None:
        """Handle the signal by starting the grace period, unless it has already started."""
        if self._end_s is None:
            self._end_s = time.monotonic() + self.grace_s
        for waiter in self._wake_ups.copy():
            with contextlib.suppress(RuntimeError):  # Another thread has just closed that loop.
                # The signal may interrupt a local rollout, whose context has its own scheduler.
                Context().run(partial(waiter.get_loop().call_soon_threadsafe, waiter.cancel))

    async def _wait(self, timeout_s: float) -> None:
        """Wait until the signal has arrived, or for this long."""
        waiter = asyncio.Future[None]()
        self._wake_ups.add(waiter)
        try:
            if self() is None:
                await asyncio.wait([waiter], timeout=timeout_s)
        finally:
            self._wake_ups.discard(waiter)


def ray_drain(nodes: Collection[str] | None = None, *, grace_s: Duration = 30.0) -> Notice:
    """Return a preemption notice that fires when Ray drains a node. Call it after `ray.init()`.

    Ray ends a draining node at once if it has no task or actor, even if a driver runs there. So
    while the notice exists, it keeps an idle actor on a watched driver's node.

    Args:
        nodes: The hex ids of the nodes to watch. The default is this process's node.
        grace_s: The time to assume for a drain that has no deadline.

    Raises:
        ValueError: Ray is not initialized, or `nodes` is a single string.
    """
    usual_s = seconds("grace_s", grace_s)
    if isinstance(nodes, str):
        raise ValueError(f"nodes must be a collection of node ids: write [{nodes!r}]")
    import ray
    from ray._private.state import state  # Ray has no public call for this

    if not ray.is_initialized():
        raise ValueError("ray_drain() needs a cluster: call ray.init() first")
    context = ray.get_runtime_context()
    watched = [context.get_node_id()] if nodes is None else nodes
    draining = state.get_draining_nodes

    def ray_drain() -> float | None:
        """Return the seconds until a watched node is shut down, or None if none is draining."""
        ends_ms = [end_ms for node, end_ms in draining().items() if node in watched]
        return min((ms / 1000 - time.time() if ms else usual_s for ms in ends_ms), default=None)

    if context.worker.mode == ray.SCRIPT_MODE and context.get_node_id() in watched:
        vars(ray_drain)["actor"] = _occupy(context.get_node_id())  # it ends with its last handle
    return ray_drain


def _occupy(node: str) -> object:
    """Start an actor that reserves no resources on this Ray node, and return its handle."""
    import ray
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    placeholder: Any = ray.remote(type("QuiesceDrainPlaceholder", (), {}))
    actor = placeholder.options(
        num_cpus=0,
        max_restarts=-1,
        scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False),
    ).remote()
    # This raises no error if the node is already draining, which the notice then reports.
    ray.wait([actor.__ray_ready__.remote()], timeout=ACTOR_START_S)
    return actor


@define
class Preemption:
    """The state of a preemption, which `Engine.until_preempted` yields.

    Attributes:
        outcome: The outcome of the last save for a notice, or None until one has ended.
    """

    _noticed: Callable[[], bool] = field(repr=False)
    outcome: SaveOutcome | None = None

    @property
    def noticed(self) -> bool:
        """Whether a notice has come."""
        return self._noticed()


class NoticePoller:
    """Polls notices, and starts a save for each that fires, as a later one may leave less time."""

    def __init__(
        self,
        notices: Sequence[Notice],
        save: Callable[[float, Then], Awaitable[SaveOutcome]],
        participants: Sequence[Participant] = (),
    ) -> None:
        for notice in notices:
            if isinstance(notice, type) or not callable(notice):
                raise ValueError(
                    f"{notice!r} is not a preemption notice. Pass Signal(signal.SIGTERM, "
                    "grace_s=30), ray_drain(), or a function that returns the seconds left or "
                    "None"
                )
        self.preemption = Preemption(self._noticed)
        self._notices, self._save = notices or [Signal()], save
        self._signals = [notice for notice in self._notices if isinstance(notice, Signal)]
        if len({each.number for each in self._signals}) < len(self._signals):
            raise ValueError(f"each signal may be passed only once, got {self._signals}")
        self._servers: list[ServerShutdowns] = [
            each.server_shutdowns() for each in participants if hasattr(each, "server_shutdowns")
        ]
        self._end_s = math.inf  # the earliest deadline of the notices that have fired

    def _noticed(self) -> bool:
        """Return whether any preemption notice has arrived."""
        return self._end_s < math.inf or any(each() is not None for each in self._signals)

    @contextlib.contextmanager
    def catching(self) -> Iterator[None]:
        """Install the signal handlers. Enter this in the main thread, around `watching`."""
        with contextlib.ExitStack() as stack:
            for each in self._signals:
                stack.enter_context(each.caught())
            yield

    @contextlib.asynccontextmanager
    async def watching(self, over: Callable[[], object] = lambda: None) -> AsyncIterator[None]:
        """Poll the notices while the block runs.

        A block that ends after a notice waits for the final save, because the process would
        otherwise exit without it.

        Args:
            over: Called if the final save ends while the block is still running.
        """
        first = asyncio.Future[SaveOutcome]()
        inside = True

        async def save_on_notice(wait: Callable[[], Awaitable[float]]) -> None:
            """Wait for the notice, save, and report the result if it is the first."""
            try:
                outcome = await self._save(await wait(), "stay_paused")
            except Exception as error:  # noqa: BLE001  raised where the block ends
                if not first.done():
                    first.set_exception(error)
            else:
                if not first.done():
                    self.preemption.outcome = outcome
                    first.set_result(outcome)

        first.add_done_callback(lambda _: inside and over())
        waits = [partial(self._wait_for, notice) for notice in self._notices]
        waits += [partial(self._wait_for_servers, servers) for servers in self._servers]
        tasks = [asyncio.create_task(save_on_notice(wait)) for wait in waits]
        tasks += [asyncio.create_task(servers.watch()) for servers in self._servers]
        try:
            yield
        finally:
            inside = False
            try:
                if self._noticed() or first.done():
                    await first
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

    async def _wait_for(self, notice: Notice) -> float:
        """Wait until the preemption notice fires, and return the seconds left for a last save.

        The result is clamped to between `MIN_NOTICE_S` and `MAX_NOTICE_S`.
        """
        name, failing = getattr(notice, "__name__", notice), False
        while True:
            try:
                left_s, failing = await _poll(notice), False
            except Exception as error:  # noqa: BLE001  an unreachable service must not end the job
                if not failing:
                    log.warning(
                        "Could not poll %s for a preemption notice (%r). Retrying", name, error
                    )
                left_s, failing = None, True
            if left_s is not None:
                break
            if isinstance(notice, Signal):
                # Python runs a handler only once the main thread wakes, so this still has a limit.
                await notice._wait(POLL_EVERY_S)
            else:
                await asyncio.sleep(POLL_EVERY_S)
        if isinstance(left_s, bool) or not isinstance(left_s, int | float):
            raise ValueError(f"{name} must return the seconds left or None, not {left_s!r:.80}")
        return self._fire(name, left_s)

    async def _wait_for_servers(self, servers: ServerShutdowns) -> float:
        """Wait until servers that got SIGTERM set the last save's deadline, and return its time."""
        left_s = await servers.until_preempted(
            lambda left_s: self._save(_clamped(left_s), "resume"), self._noticed
        )
        if self.preemption.outcome is not None or now_s() + left_s > self._end_s - MIN_NOTICE_S:
            await asyncio.Future()  # The save for the trainer's own notice ends in time.
        return self._fire("servers that got SIGTERM", left_s)

    def _fire(self, name: object, left_s: float) -> float:
        """Record that a notice has fired, and return the seconds for its save."""
        self._end_s = min(self._end_s, now_s() + _clamped(left_s))
        log.warning("preemption notice from %s: %.0f s are left for a last snapshot", name, left_s)
        return _clamped(left_s)


def _clamped(left_s: float) -> float:
    return min(max(left_s, MIN_NOTICE_S), MAX_NOTICE_S)


async def _poll(notice: Notice) -> Any:
    """Poll a notice once. All but a `Signal` run in a thread, because most use the network."""
    result = notice() if isinstance(notice, Signal) else await to_daemon(notice)
    return await result if inspect.isawaitable(result) else result
