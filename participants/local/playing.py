"""`play` and `recorded`: a trainer's own agent loop, with its calls kept by a keeper."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

import msgspec

from quiesce.participants.gym.protocol.values import as_json
from quiesce.participants.local.history import History
from quiesce.participants.local.run import Outcome, Run, StartOver, log, warn_once

T = TypeVar("T")


class Playing:
    """One run of a rollout, and the line to its keeper. over: tasks that the loop has left behind
    are not part of the rollout any more."""

    def __init__(self, keeper: Any, history: History) -> None:
        self._keeper, self.name, self.run = keeper, history.name, Run(history)
        self._in_order = asyncio.Lock()  # Ray may reorder calls to an asynchronous actor
        self._loop = asyncio.get_running_loop()
        self._owned: list[int] = []
        self.over = False

    async def tell(self, method: str) -> Any:
        async with self._in_order:
            waiting = self.run.changes
            changes = [waiting.popleft() for _ in range(len(waiting))]
            return await self.call(method, [] if self.over else changes)

    def tell_soon(self) -> None:
        """From any thread. As a rule the loop's next call has taken the changes along by then."""

        async def tell() -> None:
            if self.run.changes:
                await self.tell("add")

        asyncio.run_coroutine_threadsafe(tell(), self._loop)

    def call(self, method: str, *arguments: Any) -> Awaitable[Any]:
        return _call(self._keeper, method, self.name, *arguments)

    def claim(self, holder: object) -> None:
        if id(holder) not in OWNERS:
            OWNERS[id(holder)] = holder, self
            self._owned.append(id(holder))
        elif (owner := OWNERS[id(holder)][1]) is not self:
            raise ValueError(
                f"{owner.name} and {self.name} use the same {type(holder).__qualname__}: make one "
                "for each rollout, or name a rollout's state with `checkpointed(session=...)`"
            )

    async def play(self, loop: Callable[[], Awaitable[T]]) -> T:
        token = BRANCH.set("")
        try:
            with current(self):
                result = await _follow(self.run, loop)
            await self.tell("end")
            return result
        finally:
            self.over = True
            BRANCH.reset(token)
            for number in self._owned:
                del OWNERS[number]


# Unset outside of `play`; None inside a recorded call, whose own calls are part of its reply.
CURRENT: ContextVar[Playing | None] = ContextVar("quiesce_playing")
# The last call of this task. Parallel tasks may ask the same thing, and arrive in any order (E1).
BRANCH: ContextVar[str] = ContextVar("quiesce_branch", default="")
# Executors do not pass the context on, so in their threads an environment is known by its id.
OWNERS: dict[int, tuple[object, Playing]] = {}


@contextmanager
def current(playing: Playing | None) -> Iterator[None]:
    token = CURRENT.set(playing)
    try:
        yield
    finally:
        CURRENT.reset(token)


def playing_here(holder: object = None) -> Playing | None:
    playing = CURRENT.get(OWNERS.get(id(holder), (None, None))[1])
    if playing is not None and playing.run.diverged:
        raise StartOver
    return None if playing is None or playing.over else playing


def _call(keeper: Any, method: str, *arguments: Any) -> Awaitable[Any]:
    function = getattr(keeper, method)
    answer: Awaitable[Any] = getattr(function, "remote", function)(*arguments)
    return answer


async def play(
    rollouts: Any, group: str, member: int, loop: Callable[[], Awaitable[T]], *, task: Any = None
) -> T:
    """Run `loop()` as one rollout. After a restore it goes on from its last saved call.

    rollouts: a `LocalRollouts` of this event loop, or the handle of a Ray actor that is one.
    group, member: the prompt's name, which is the same after a restart and used once in a job, and
    the number of this sibling. task: JSON; what was saved for another task is dropped.
    `loop` is called a second time if it does not fit its history. Raises ValueError for a name that
    was played already.
    """
    if not isinstance(group, str) or type(member) is not int:
        raise ValueError(f"group must be a str and member an int, not {group!r} and {member!r}")
    if not hasattr(rollouts, "until_open"):
        raise ValueError(f"{rollouts!r} is neither a LocalRollouts nor a Ray actor that is one")
    if not callable(loop):
        raise ValueError("loop must be a function: write `lambda: agent_loop(...)`")
    empty = History(group, member, digest(task, "task"))
    playing = Playing(rollouts, await _call(rollouts, "begin", empty))
    try:
        await playing.call("until_open")  # not inside the loop, whose time limits would run
        with suppress(StartOver):
            return await playing.play(loop)
        log.warning("%s starts over: %s", playing.name, playing.run.diverged)
        for session in playing.run.sessions.values():
            session.reset()
        await playing.tell("start_over")
        return await Playing(rollouts, empty).play(loop)
    except BaseException:
        with suppress(Exception):  # the loop's error says more than that of a dead actor
            await playing.call("leave")
        raise


async def _follow(run: Run, loop: Callable[[], Awaitable[T]]) -> T:
    """Raises StartOver, whatever the loop has made of it."""
    try:
        result = await loop()
    except (Exception, BaseExceptionGroup) as error:
        # A saved failure must not end every later life as well (E4).
        if run.diverged or run.saw_failure:
            run.diverge(f"it ends with {error!r}")
        raise
    if run.diverged:
        raise StartOver
    if any(session.halfway for session in run.sessions.values()):
        run.diverge("it ends earlier than the saved rollout")
    if run.unused:
        warn_once(
            "saved replies are not used, because their requests have changed. If you changed "
            "neither code nor settings, leave out of `request` what differs after a restart",
            f"{len(run.unused)} of one rollout",
        )
    return result


async def recorded(request: Any, call: Callable[[], Awaitable[T]]) -> T:
    """`await call()`, or what that returned or raised before the restore. For model calls, and for
    tools that keep no state. Outside of `play` it only calls.

    request: JSON of all that decides the reply, such as token ids and sampling parameters, without
    ids that change with a restart. The reply must be picklable.
    """
    if (playing := playing_here()) is None:
        return await call()
    run = playing.run
    key = run.numbered(digest([BRANCH.get(), request], "request"))
    BRANCH.set(key)
    if (outcome := run.replayed(key)) is None:
        outcome = await _made(playing, key, call)
    else:
        await asyncio.sleep(0)  # a long replay must not hold up the trainer's loop
    reply: T = outcome.result()
    return reply


async def _made(playing: Playing, key: str, call: Callable[[], Awaitable[Any]]) -> Outcome:
    run = playing.run
    while not await playing.tell("ask"):
        await playing.call("until_open")
    try:
        with current(None):
            outcome = Outcome(await call())
        run.record(key, outcome)
    except Exception as error:  # noqa: BLE001  the loop gets it
        outcome = Outcome(error, raised=True)
    finally:
        await playing.tell("answered")
    if outcome.raised:  # saved with the next call, and so only if the loop survives it
        run.record(key, outcome)
    return outcome


def digest(value: Any, what: str) -> str:
    encode = partial(msgspec.json.encode, value, enc_hook=lambda other: as_json(other, what))
    try:
        data = encode(order="sorted")
    except TypeError:  # only texts are sorted, and a key may be a token id
        data = encode()
    return sha256(data).hexdigest()[:32]
