"""`play` and `recorded`, which run a trainer's own agent loop and save its calls."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec

from quiesce.participants.histories.history import History
from quiesce.participants.local.exchange import fork_diverged_error, forked, readable_result
from quiesce.participants.local.history import RECORDED, Counted, LocalHistory
from quiesce.participants.local.run import (
    LiveSession,
    LocalRun,
    Outcome,
    RunOptions,
    StartOver,
    log,
    warn_once,
)
from quiesce.storage.journal.journal import new_record
from quiesce.storage.journal.url_keys import masked_error, masked_result
from quiesce.util.json_values import as_json

MAX_REPEATS, REPEAT_DELAY_S = 60, 1.0  # for a call whose reply `repeat_if` rejects


class ActiveRun:
    """One run of a rollout, together with its connection to the `HistoryStore`.

    Args:
        not_reset: Session holders that the previous run used, and that may still have its state.

    Attributes:
        over: The run has ended, so tasks that the loop left running are no longer part of it.
        enclosing_calls: The recorded calls in flight.
    """

    def __init__(self, store: Any, run: LocalRun, not_reset: Collection[object] = ()) -> None:
        self._not_reset = not_reset
        self._store, self.name, self.run = store, run.history.name, run
        # Ray may reorder calls to an async actor. A local store applies changes immediately.
        self._in_order = asyncio.Lock() if hasattr(store.add, "remote") else nullcontext()
        self._loop = asyncio.get_running_loop()
        self._owned: list[int] = []
        self.over, self.enclosing_calls = False, set[EnclosingCall]()

    async def send(self, method: str, *arguments: Any) -> Any:
        """Call a method of the `HistoryStore`, passing it the run's unsent history changes."""
        async with self._in_order:
            waiting = self.run.changes
            changes = [waiting.popleft() for _ in range(len(waiting))]
            return await self.call(method, [] if self.over else changes, *arguments)

    def send_soon(self) -> None:
        """Schedule the unsent changes to be sent to the `HistoryStore`. Safe from any thread.

        Usually the loop's next call has already sent them by then.
        """

        async def send() -> None:
            """Send the unsent history changes to the `HistoryStore`, if there are any."""
            if self.run.changes:
                await self.send("add")

        asyncio.run_coroutine_threadsafe(send(), self._loop)

    def call(self, method: str, *arguments: Any) -> Awaitable[Any]:
        """Call a method of the `HistoryStore`, with this rollout's name as first argument."""
        return _call(self._store, method, self.name, *arguments)

    def claim(self, holder: object) -> None:
        """Make this rollout the owner of an environment object. Raise ValueError if another is."""
        if id(holder) not in OWNERS:
            OWNERS[id(holder)] = holder, self
            self._owned.append(id(holder))
        elif (owner := OWNERS[id(holder)][1]) is not self:
            raise ValueError(
                f"{owner.name} and {self.name} use the same {type(holder).__qualname__}. Create "
                "one per rollout, or pass `checkpointed(session=...)` a function that returns "
                "each rollout's own state."
            )

    def check_first_call(self, session: LiveSession, method: str) -> None:
        """Raise `StartOver` if a restarted rollout reuses an environment that was not reset.

        `method` is the first one called on the environment. "reset" is accepted, because by
        gymnasium's convention it discards the state of an earlier episode.
        """
        if method != "reset" and any(session.holder.target is used for used in self._not_reset):
            self.run.diverge(
                f"its {session.holder.kind} may still have state from the first run. Create the "
                "environment inside the loop, or begin the loop with its checkpointed `reset`"
            )

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Send the calls made inside the block, and by the tasks that it starts, to this run."""
        token = BRANCH.set("")
        try:
            with recording_to(self):
                yield
        finally:
            BRANCH.reset(token)

    def close(self) -> None:
        """End the run, and release its sessions."""
        self.over = True
        for number in self._owned:
            del OWNERS[number]

    async def play[T](self, loop: Callable[[], Awaitable[T]]) -> T:
        """Run the agent loop with recording on, and report its end to the `HistoryStore`."""
        with closing(self):
            try:
                with self.recording():
                    result = await _run_checking_divergence(self.run, loop)
            except Exception as error:
                self.over = True  # the unsent changes may hold that error, which is not saved
                if self.run.options.archives:
                    with suppress(Exception):
                        message = masked_error(f"{type(error).__name__}: {error}")
                        await self.call("archive_run", [], None, message)
                raise
            self.run.drop_unused()
            if self.run.options.archives:
                await self.send("archive_run", masked_result(readable_result(result)), None)
            await self.send("end", [call for call, got in self.run.returned.items() if got])
            return result


class EnclosingCall:
    """Detects sessions that a recorded call uses, since a replay would skip their calls.

    Attributes:
        created: The ids of the sessions that exist only inside the call.
        used: The class name of a used session that existed before the call, or "".
    """

    def __init__(self) -> None:
        self.created: set[int] = set()
        self.used = ""

    def note_use(self, instance: object) -> None:
        """Note that the call used an environment instance, unless it also created it."""
        if id(instance) not in self.created:
            self.used = type(instance).__qualname__


ENCLOSING_CALL: ContextVar[EnclosingCall | None] = ContextVar("quiesce_enclosing", default=None)
# Unset outside `play`. None inside a recorded call, whose nested calls are covered by its reply.
CURRENT: ContextVar[ActiveRun | None] = ContextVar("quiesce_playing")
# The key of this task's last call. It distinguishes parallel tasks, which may send the same request
# in any order.
BRANCH: ContextVar[str] = ContextVar("quiesce_branch", default="")
# Each session holder and its run, by id. Executors do not pass the context on, so this is how their
# threads find the run.
OWNERS: dict[int, tuple[object, ActiveRun]] = {}


@contextmanager
def recording_to(active: ActiveRun | None) -> Iterator[None]:
    """Make `active` the run that records calls inside the block. None turns recording off."""
    token = CURRENT.set(active)
    try:
        yield
    finally:
        CURRENT.reset(token)


def current_run(holder: object = None) -> ActiveRun | None:
    """Return the rollout run that records the caller's calls, or None if there is none.

    If the context has no run, as in another thread, the run that owns the environment object
    `holder` is used.

    Raises:
        StartOver: The run no longer matches its saved history.
    """
    active = CURRENT.get(OWNERS.get(id(holder), (None, None))[1])
    if active is not None and active.run.diverged:
        raise StartOver
    return None if active is None or active.over else active


def _call(store: Any, method: str, *arguments: Any) -> Awaitable[Any]:
    """Call a method of a `HistoryStore`, which may be local or a Ray actor."""
    function = getattr(store, method)
    result: Awaitable[Any] = getattr(function, "remote", function)(*arguments)
    return result


async def play[T](
    rollouts: Any,
    group: str,
    member: int,
    loop: Callable[[], Awaitable[T]],
    *,
    task: Any = None,
    parent: History | None = None,
    turn: int | None = None,
) -> T:
    """Run `loop()` as one rollout, which continues from its last saved call after a restore.

    If the loop does not match its saved history, it is called a second time to start over.

    Args:
        rollouts: A `LocalRollouts` of this event loop, or the handle of one run as a Ray actor.
        group: The name of the prompt. It must be unique in the job and the same after a restart.
        member: The number of this rollout in its group.
        loop: The agent loop. Its `recorded` calls and `checkpointed` environments are saved.
        task: JSON that identifies the task. A history that was saved for another task is dropped.
        parent: The history to fork: this rollout first replays its turns. Get the history from
            `LocalRollouts.history`, or from `quiesce.rollouts.read` with `forkable=True`. Pass only
            a history that you trust, because it is unpickled. `parent` is ignored if this rollout
            has saved calls of its own.
        turn: How many of the parent's turns the fork shares. The default is all of them.

    Returns:
        What `loop()` returns.

    Raises:
        ValueError: This member of the group was already played, the parent has no such turn, or
            starting over would reuse an environment that has state from the first run.
        Refused: The parent cannot be forked, or the loop does not repeat the shared turns. The code
            is `not_forkable`.
    """
    if not isinstance(group, str) or type(member) is not int:
        raise ValueError(f"group must be a str and member an int, not {group!r} and {member!r}")
    if not hasattr(rollouts, "until_open"):
        raise ValueError(f"{rollouts!r} is neither a LocalRollouts nor a Ray actor handle of one")
    if not callable(loop):
        raise ValueError("loop must be a function: write `lambda: agent_loop(...)`")
    if parent is None and turn is not None:
        raise ValueError(
            "`turn` was given without `parent`. Pass the rollout to fork as `parent`, or leave "
            "out `turn`."
        )
    options: RunOptions = await _call(rollouts, "run_options")
    task_json = _as_json(task, "task")
    journal = new_record("local", task_json.decode() if options.records_requests else "")
    empty = LocalHistory(group, member, _hash(task_json), journal)
    first = empty if parent is None else forked(parent, turn, empty)
    active = ActiveRun(rollouts, LocalRun(await _call(rollouts, "begin", first), options))
    try:
        await active.call("until_open")  # outside the loop, so its time limits do not run
        with suppress(StartOver):
            return await active.play(loop)
        return await _start_over(rollouts, active, empty, loop)
    except BaseException:
        with suppress(Exception):  # the loop's error is more useful than a dead actor's
            await active.call("leave")
        raise


async def _start_over[T](
    rollouts: Any, first: ActiveRun, empty: LocalHistory, loop: Callable[[], Awaitable[T]]
) -> T:
    """Drop a diverged run's history and run the loop again. Raise ValueError if it diverges too."""
    is_fork = bool(first.run.history.journal.forks)
    if not is_fork:
        log.warning("%s starts over: %s", first.name, first.run.diverged)
    not_reset = [
        session.holder.target for session in first.run.sessions.values() if not session.reset()
    ]
    events = [change for change in first.run.changes if isinstance(change, Counted)]
    await first.call("start_over", events, first.run.diverged)
    if is_fork:  # a rollout that starts over would silently share nothing with its parent
        raise fork_diverged_error(first.run.history, first.run.diverged)
    second = ActiveRun(rollouts, LocalRun(empty, first.run.options), not_reset)
    with suppress(StartOver):
        return await second.play(loop)
    raise ValueError(f"{first.name} cannot start over: {second.run.diverged}")


async def _run_checking_divergence[T](run: LocalRun, loop: Callable[[], Awaitable[T]]) -> T:
    """Run the loop, and raise `StartOver` if it diverged, even if the loop caught that."""
    try:
        result = await loop()
    except (Exception, BaseExceptionGroup) as error:
        # A saved exception must not make the rollout fail again after every restore.
        if run.diverged or run.saw_failure:
            run.diverge(f"it ends with {error!r}")
        raise
    if run.diverged:
        raise StartOver
    if any(entry.shared for entry in run.missed()):
        run.diverge("it does not make all calls of the shared turns")
    for session in run.sessions.values():
        if session.halfway:
            session.leave_saved_calls("it ends earlier than the saved rollout")
    if run.unused and not run.options.goes_back:
        warn_once(
            "saved replies are not used, because their requests have changed",
            f"one rollout has {len(run.unused)} such replies. If you changed neither code nor "
            "settings, remove from `request` whatever differs after a restart",
        )
    return result


async def recorded[T](
    request: Any,
    call: Callable[[], Awaitable[T]],
    *,
    repeat_if: Callable[[T], bool] | None = None,
) -> T:
    """Return `await call()`, or replay what it returned or raised before the restore.

    Use it for model calls, and for tools that keep no state. Outside of `play` it records nothing.

    Args:
        request: JSON of everything that determines the reply, such as token ids and sampling
            parameters, without ids that change with a restart.
        call: Makes the call. Its reply must be picklable.
        repeat_if: Returns True for a reply that is unusable, such as an aborted generation. Such a
            reply is neither saved nor returned, and the call is made again.

    Returns:
        The new or saved reply.

    Raises:
        RuntimeError: `repeat_if` has rejected the first reply and 60 repeats, made a second apart.
    """
    if (active := current_run()) is None:
        return await _call_until_accepted(call, repeat_if, None)
    run = active.run
    body = _as_json(request, "request")
    key = run.numbered(_hash(b'["', BRANCH.get().encode(), b'",', body, b"]"))
    BRANCH.set(key)
    run.returned[key] = False
    outcome = run.replayed(key)
    if outcome is None or (repeat_if and not outcome.raised and repeat_if(outcome.value)):
        run.before_real_call(RECORDED, key, body, rerun="")
        reply = await _call_until_accepted(
            partial(_call_and_record, active, key, body, call, repeat_if), repeat_if, run
        )
    else:
        await asyncio.sleep(0)  # a long replay must not block the trainer's event loop
        reply = outcome.result()
    run.returned[key] = True
    return reply


async def _call_until_accepted[T](
    call: Callable[[], Awaitable[T]], repeat_if: Callable[[T], bool] | None, run: LocalRun | None
) -> T:
    """Make the call until `repeat_if` accepts its reply, or raise RuntimeError at the limit."""
    for _ in range(1 + MAX_REPEATS):
        reply = await call()
        if repeat_if is None or not repeat_if(reply):
            return reply
        warn_once("a recorded call is repeated", "`repeat_if` has rejected its reply")
        if run is not None:
            run.changes.append(Counted("calls_repeated"))
        await asyncio.sleep(REPEAT_DELAY_S)
    raise RuntimeError(
        f"`repeat_if` has rejected {1 + MAX_REPEATS} replies to one recorded call, so the call "
        "fails. Check that the model server is not paused or shutting down"
    )


async def _call_and_record[T](
    active: ActiveRun,
    key: str,
    body: bytes,
    call: Callable[[], Awaitable[T]],
    repeat_if: Callable[[T], bool] | None,
) -> T:
    """Make a recorded call once no pause blocks it, and record its result or exception."""
    run, enclosing, ticket = active.run, EnclosingCall(), uuid.uuid4().hex
    while not active.over:
        if await active.send("ask", key, ticket):
            break
        await active.call("until_open")
    else:  # the rollout has ended or started over, and its next run may use this key
        return await call()
    token, failure, began_ms = ENCLOSING_CALL.set(enclosing), None, run.elapsed_ms()
    active.enclosing_calls.add(enclosing)
    try:
        with recording_to(None):
            reply = await call()
        if not enclosing.used and not (repeat_if and repeat_if(reply)):
            run.record(key, Outcome(reply), body, began_ms)
    except Exception as error:  # noqa: BLE001  re-raised to the loop
        failure = Outcome(error, raised=True)
    except asyncio.CancelledError:
        run.record_unanswered(key, body, began_ms)
        raise
    finally:
        ENCLOSING_CALL.reset(token)
        active.enclosing_calls.remove(enclosing)
        await active.send("answered", ticket)
    if enclosing.used:
        run.is_live = True
        run.record_unanswered(key, body, began_ms)
        warn_once(
            f"a recorded call uses a checkpointed {enclosing.used}, so its reply is not saved",
            "call the environment outside of `recorded`",
        )
    elif failure:  # saved with the next call, and so only if the loop survives it
        run.record(key, failure, body, began_ms)
    if failure:
        raise failure.value
    return reply


def digest(value: Any, what: str) -> str:
    """Return a hash of the value as JSON. `what` names the value in error messages."""
    return _hash(_as_json(value, what))


def _as_json(value: Any, what: str) -> bytes:
    """Encode a value with sorted keys. `what` names it in error messages."""
    encode = partial(msgspec.json.encode, value, enc_hook=lambda other: as_json(other, what))
    try:
        return encode(order="sorted")
    except TypeError:  # only string keys can be sorted, and a key may be a token id
        return encode()


def _hash(*pieces: bytes) -> str:
    """Return the first 32 hex digits of the SHA-256 of the joined pieces."""
    return sha256(b"".join(pieces)).hexdigest()[:32]
