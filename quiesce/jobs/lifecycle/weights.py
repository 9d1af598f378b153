"""A job's weight updates, and what it does about model servers that lose their weights (U13)."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar

from attrs import define, field, frozen

from quiesce.engine.engine import Engine
from quiesce.fsm.ports.config import Duration, seconds
from quiesce.fsm.ports.outcome import Cause, PauseFailed, Refused, Unavailable
from quiesce.fsm.ports.participant import Generations
from quiesce.fsm.ports.pause_block import enclosing_pause
from quiesce.fsm.running.engine import SERVER_FAILURES
from quiesce.fsm.running.pause_steps import ActivePause
from quiesce.fsm.running.timing import PREEMPTED, now_s
from quiesce.fsm.tables.hold import INVALID_PHASE
from quiesce.jobs.errors import SetupError
from quiesce.jobs.lifecycle.gym import JobGym
from quiesce.participants.gym.client.actor import GymCoordinator
from quiesce.participants.gym.client.client import cancel_all
from quiesce.participants.gym.protocol import weights
from quiesce.util.logs import logger

log = logger("quiesce.job")

RETRY_DELAY_S = 1.0
CHECK_EVERY_S = 1.0
PATIENCE_S = 5.0  # A wait that ends sooner has found its rollouts finished.
MAX_FUTILE_PUSHES = 3  # of one update, to servers that have not been down

# Runs a blocking function of the trainer. A `BlockingJob` has the thread that called it do that.
RUN_BLOCKING = ContextVar[Callable[[Callable[[], object]], Awaitable[object]]](
    "run_blocking", default=asyncio.to_thread
)


@define(eq=False)
class Update:
    """One call of `Job.new_weights`.

    Attributes:
        push: The trainer's function that loads the weights, or None if a block has loaded them.
        futile_pushes: How often it was repeated for a server that had not refused connections.
    """

    version: int
    push: Callable[[], object] | None
    generations: Generations
    timeout_s: Duration | None
    futile_pushes: int = 0


@frozen(eq=False)
class _Waiter:
    """A call of the trainer that waits for rollouts.

    Attributes:
        is_updater: Whether its task or thread is the one that updates the weights.
        catching_up: Locked while it pushes the weights again.
    """

    is_updater: bool
    is_in_pause: bool
    since_s: float = field(factory=now_s)
    catching_up: asyncio.Lock = field(factory=asyncio.Lock)


class JobWeights:
    """Keeps the weights of the trainer's last update in the model servers.

    Policy servers find the servers that have lost them, and hold their calls. This class pushes the
    weights again, but only while the trainer waits for rollouts, and only until it gets a step. At
    any other time it may be changing them.

    Args:
        is_update_due: Returns whether the trainer has a step whose weights it has yet to send.
    """

    def __init__(
        self,
        engine: Engine,
        coordinator: GymCoordinator,
        gym: JobGym,
        is_update_due: Callable[[], bool],
    ) -> None:
        self._engine = engine
        self._coordinator = coordinator
        self._gym = gym
        self._is_update_due = is_update_due
        self._in_progress = list[Update]()
        self._last: Update | None = None  # None once the trainer may have other weights
        self._report = weights.ModelsReport()
        self._pushing = asyncio.Lock()
        self._waiters = list[_Waiter]()
        self._monitor: asyncio.Task[None] | None = None

    async def stop(self) -> None:
        await cancel_all([self._monitor])

    @contextlib.asynccontextmanager
    async def updating(self, update: Update, *, is_newest: bool) -> AsyncIterator[ActivePause]:
        """Pause the rollouts while the block loads weights, and then label tokens as theirs.

        `is_newest` says whether they include every step that the trainer has received.
        """
        self._monitor = self._monitor or asyncio.create_task(self._check_forever())
        self._last = update if is_newest else None
        self._in_progress.append(update)
        try:
            pause = paused_for_weights(self._engine, update.generations, update.timeout_s)
            async with pause as active:
                try:
                    yield active
                except BaseException:
                    # Rollouts continue after the block, perhaps on weights that are half loaded.
                    with contextlib.suppress(Refused, TimeoutError):
                        await active.forget_policy_version()
                    raise
                await self._set_version(active, update.version)
        except BaseException:
            self._last = None
            raise
        finally:
            self._in_progress.remove(update)

    async def push(self, update: Update) -> None:
        """Call the trainer's function inside a pause. If a server is down, call it again later."""
        push = update.push
        assert push is not None
        end_s = now_s() + _limit_s(self._engine, update.timeout_s)
        try:
            while True:
                try:
                    is_async = inspect.iscoroutinefunction(push)
                    pushed = push() if is_async else await RUN_BLOCKING.get()(push)
                    if inspect.isawaitable(pushed):
                        await pushed
                except Exception as error:
                    if not await self._outwait_restart(error, end_s):
                        raise
                else:
                    return
        except BaseException:  # The weights may be half loaded.
            await self._gym.mark_outdated([weights.EVERY_SERVER])
            raise

    async def note_step(self) -> None:
        """Stop pushing the last update's weights, because the trainer is about to change them."""
        async with self._pushing:
            self._last = None

    @contextlib.asynccontextmanager
    async def waiting(self, *, is_updater: bool) -> AsyncIterator[None]:
        """Bring restarted model servers up to date while the block waits for rollouts.

        The block is cancelled if that fails, or cannot be done although no server is left. The
        error is then that of the trainer's function, or SetupError(no_model_server).
        """
        waiter = _Waiter(is_updater, is_in_pause=enclosing_pause() is not None)
        failures = list[Exception]()

        async def attend(scope: asyncio.Timeout) -> None:
            try:
                await self._attend(waiter)
            except Exception as error:  # noqa: BLE001  raised in the trainer's task
                failures.append(error)
                scope.reschedule(0.0)

        self._waiters.append(waiter)
        try:
            async with asyncio.timeout(None) as scope:
                attending = asyncio.create_task(attend(scope))
                try:
                    yield
                    async with waiter.catching_up:  # The trainer's function is never abandoned.
                        pass
                finally:
                    await cancel_all([attending])
        except TimeoutError:
            if not failures:
                raise
        finally:
            self._waiters.remove(waiter)
        if failures:
            raise failures[0]

    async def _attend(self, waiter: _Waiter) -> None:
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            if self._in_progress or self._pushing.locked() or not self._report.outdated:
                continue
            update = self._last
            if obstacle := _obstacle_to_push(update, waiter):
                # While this call waits, another task or thread may be about to send new weights.
                is_stuck = waiter.is_updater or not self._is_update_due()
                if is_stuck and self._report.is_blocked and now_s() >= waiter.since_s + PATIENCE_S:
                    raise _no_server_error(self._report, obstacle)
            elif _is_ready_for_push(self._report) and waiter is self._pushing_waiter():
                assert update is not None
                async with self._pushing, waiter.catching_up:
                    await self._catch_up(update)

    def _pushing_waiter(self) -> _Waiter:
        """Prefer the trainer's own thread, since devices and process groups may be bound to it."""
        outside = (waiter for waiter in self._waiters if not waiter.is_in_pause)
        return max(outside, key=lambda waiter: waiter.is_updater)

    async def _catch_up(self, update: Update) -> None:
        """Push the last update's weights again. The function loads them into every server."""
        report = self._report
        update.futile_pushes += all(server.cause != "refused" for server in report.outdated)
        # If no server is left, nothing is generating, and one that is down could not be frozen.
        generations = "finish" if report.is_blocked else update.generations
        async with contextlib.AsyncExitStack() as stack:
            try:
                pause = paused_for_weights(self._engine, generations, update.timeout_s)
                active = await stack.enter_async_context(pause)
            except PauseFailed as failed:
                if report.is_blocked:
                    raise
                log.warning("Could not pause the rollouts to push the weights again: %s", failed)
                return
            if update is not self._last:
                return
            names = ", ".join(server.name for server in report.outdated if server.responds)
            log.warning("Pushing the weights of step %d again, for %s.", update.version, names)
            try:
                await self.push(update)
            except Exception as error:
                error.add_note(
                    f"The job called the function of new_weights() again, for {names}. No model "
                    "server gets calls until a push succeeds."
                )
                raise
            await self._set_version(active, update.version)

    async def _outwait_restart(self, error: Exception, end_s: float) -> bool:
        """Return True once the model servers that are down respond, or False if none is down."""
        report = await self._gym.check_models(checks_all=True)
        if not (down := [server.name for server in report.outdated if not server.responds]):
            return False
        log.warning(
            "The push of the weights raised %s. It is repeated once %s is back.",
            type(error).__name__,
            ", ".join(down),
        )
        while now_s() < end_s:
            await asyncio.sleep(CHECK_EVERY_S)
            if all(server.responds for server in (await self._gym.check_models()).outdated):
                return True
        error.add_note(
            f"The job has waited in vain for {', '.join(down)}. Start it, or pass a longer "
            "timeout_s to new_weights()."
        )
        return False

    async def _set_version(self, pause: ActivePause, version: int) -> None:
        """Tell the policy servers the version, retrying while one is down.

        Rollouts stay paused meanwhile, because a restarted one must still reset its model's prefix
        cache.
        """
        end_s = now_s() + self._engine.config.prepare_timeout_s
        while True:
            try:
                await pause.set_policy_version(version)
                break
            except (Unavailable, TimeoutError):
                if now_s() >= end_s:
                    raise
            except Refused as refusal:
                if refusal.code != weights.CACHE_STALE:
                    raise
                await self._gym.mark_outdated([weights.EVERY_SERVER])
                raise SetupError(
                    refusal.code,
                    f"The weights of step {version} are loaded, but {refusal.detail}. Replies "
                    "would depend on the old weights, so no model server gets calls until "
                    "new_weights() succeeds. reset_cache is a key of policy_options.",
                ) from None
            await asyncio.sleep(RETRY_DELAY_S)
            # In time, this declares a replica lost that does not come back.
            await self._coordinator.recover()
        self._report = weights.ModelsReport()

    async def _check_forever(self) -> None:
        """Spread what one policy server has found to the others, also while the trainer trains."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            self._report = await self._gym.check_models()


def _obstacle_to_push(update: Update | None, waiter: _Waiter) -> str:
    """Return why the job cannot push the weights again, with the remedy, or "" if it can."""
    if update is None:
        return (
            "The job does not push the weights by itself after it has returned a step, or after a "
            "failed update. Call job.new_weights(push) before you wait for more rollouts."
        )
    if update.push is None:
        return (
            "Call job.new_weights() again. If you pass it the function that loads the weights, as "
            "in job.new_weights(lambda: push(weights)), the job does that by itself."
        )
    if waiter.is_in_pause:
        return "Call job.new_weights() after the enclosing pause."
    if update.futile_pushes >= MAX_FUTILE_PUSHES:
        return (
            f"{MAX_FUTILE_PUSHES} further pushes have not helped. Make the function of "
            "new_weights() load the weights into every server, and set the version that those "
            f"report to {update.version}."
        )
    return ""


def _is_ready_for_push(report: weights.ModelsReport) -> bool:
    """Wait for all servers that are down while another one works, as a push may need them all."""
    responding = [server.responds for server in report.outdated]
    return any(responding) and (report.is_blocked or all(responding))


def _no_server_error(report: weights.ModelsReport, remedy: str) -> SetupError:
    causes = "; ".join(f"{it.name} {weights.CAUSES[it.cause]}" for it in report.outdated)
    return SetupError(
        weights.NO_MODEL_SERVER,
        f"Rollouts cannot continue, because no model server is known to have the current weights: "
        f"{causes}. {remedy} Then repeat this call, which continues its rollouts.",
    )


def _limit_s(engine: Engine, timeout_s: Duration | None) -> float:
    return engine.config.prepare_timeout_s if timeout_s is None else seconds("timeout_s", timeout_s)


@contextlib.asynccontextmanager
async def paused_for_weights(
    engine: Engine, generations: Generations, timeout_s: Duration | None
) -> AsyncIterator[ActivePause]:
    """Pause rollouts as `Engine.paused` does, but try again while a server restarts or moves."""
    left_s = _limit_s(engine, timeout_s)
    end_s = now_s() + left_s
    async with contextlib.AsyncExitStack() as stack:
        while True:
            try:
                pause = engine.paused("weights", generations=generations, timeout_s=left_s)
                active = await stack.enter_async_context(pause)
                break
            except PauseFailed as failed:
                if failed.outcome.cause.detail == PREEMPTED:
                    # Giving way to an urgent save does not use up the time that rollouts get.
                    end_s = now_s() + left_s + RETRY_DELAY_S
                left_s = end_s - now_s() - RETRY_DELAY_S
                if left_s <= 0 or not _is_temporary(failed.outcome.cause):
                    raise
            await asyncio.sleep(RETRY_DELAY_S)
        yield active


def _is_temporary(cause: Cause) -> bool:
    """Return whether a pause failed because a server is down, has restarted, or is being moved."""
    is_server_failure = cause.reason in SERVER_FAILURES or cause.code == INVALID_PHASE
    return is_server_failure or cause.detail == PREEMPTED
