"""Replays one history and returns a verdict."""

from __future__ import annotations

import inspect
from typing import Any, cast

from attrs import evolve

from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.gym.servers.agent.server import AgentServer, Loop
from quiesce.participants.gym.servers.hold.routes import ControlPlane
from quiesce.participants.histories.history import NO_JOURNAL, History, requests_of, turns_of
from quiesce.participants.testing.replay_check import causes, frames
from quiesce.participants.testing.replay_check.server import ReplayServer, Stop
from quiesce.participants.testing.replay_check.verdict import (
    DIVERGES,
    GOES_ON,
    OTHER_RESULT,
    RAISES,
    SAME_RESULT,
    SKIPPED,
    TIMED_OUT,
    UNREPEATABLE,
    Act,
    Verdict,
)

LIMIT_S = 30.0
KEEP_THEM = "A restore needs none. To check such rollouts, give the controller keep_rollouts."
INTO_A_STEP = (
    "No journal can repeat that, so it was stopped there. Move it into a step. If it calls a "
    "server of the job at a new address, replay the AgentServer in place of its loop."
)


async def replay(
    history: History, loop: Loop | AgentServer, *, limit_s: float = LIMIT_S
) -> Verdict:
    """Check whether a saved rollout would continue with the current code.

    The loop gets the recorded responses as it would after a restore, and is stopped when they run
    out. No call is sent and no `step` runs. A finished rollout must end as it did before.

    Args:
        history: The saved rollout, as `quiesce.rollouts.read` returns it.
        loop: The agent loop, or an `AgentServer` whose loop and options to use.
        limit_s: The time limit for a loop that hangs or spins.

    Returns:
        A verdict that is true on success, so you can write `assert await replay(history, loop)`.

    Raises:
        TypeError: `loop` is neither a loop nor an `AgentServer`.
    """
    loop = loop_or_server(loop)
    if why := _why_not(history):
        return skipped(history, *why)
    verdict = Verdict(rollout_id=history.rollout_id, outcome=GOES_ON, turns=history.turns)
    server = ReplayServer(history, loop)
    end = await server.replay(limit_s)
    if isinstance(end, Stop):
        verdict = _of_stop(verdict, history, end, limit_s)
    else:
        verdict = _of_reply(verdict, history, end)
    if server.raised is not None and not (history.finished and verdict):
        return _of_error(verdict, history, server.raised, end)
    return verdict


def skipped(history: History, reason: str, hint: str) -> Verdict:
    """Return the verdict for a history that cannot be replayed."""
    name, turns = history.rollout_id, history.turns
    return Verdict(rollout_id=name, outcome=SKIPPED, turns=turns, cause=reason, hint=hint)


def loop_or_server(loop: Any) -> Loop | AgentServer:
    """Return the loop or `AgentServer` to replay, or raise TypeError.

    A server's `app`, which is what uvicorn is given, is resolved to its server.
    """
    if isinstance(loop, ControlPlane):
        loop = getattr(loop._app, "__self__", None) or loop
    if isinstance(loop, AgentServer):
        return loop
    expected = "expected `async def loop(task, http)` or an AgentServer"
    if not callable(loop) or inspect.isclass(loop):
        raise TypeError(f"{expected}, not a {type(loop).__name__}")
    try:
        inspect.signature(loop).bind("task", "http")
    except (TypeError, ValueError) as error:
        raise TypeError(f"{expected}; called with these two: {error}") from None
    return cast("Loop", loop)


def _why_not(history: History) -> tuple[str, str] | None:
    """Return the reason and a hint if the history cannot be replayed, or else None."""
    if history.journal == NO_JOURNAL:
        if history.finished:
            return "finished, and no journal was kept", KEEP_THEM
        return "no journal", "A restore starts such rollouts from the top, with any code."
    if any(entry.asked for entry in history.journal.entries):
        return causes.PROGRAM
    try:
        for _ in requests_of(history.journal):
            pass
        if history.task is None:
            return "no task was recorded", (
                "Replay a newer snapshot, of an AgentServer without record_requests=False."
            )  # fmt: skip
    except ValueError:
        return "the journal is damaged", "Run quiesce verify on the root."
    return None


def _of_stop(verdict: Verdict, history: History, stop: Stop, limit_s: float) -> Verdict:
    """Fill in the verdict for a replay that was stopped before the loop's end."""
    if stop.outcome == GOES_ON:
        return verdict
    verdict = evolve(_at(verdict, history, stop.agreed), outcome=stop.outcome, where=stop.where)
    if stop.outcome == TIMED_OUT:
        cause = f"hangs or spins for more than {limit_s:g} s"
        return evolve(verdict, cause=cause, hint="If the loop is only slow, give it more time.")
    if stop.outcome == UNREPEATABLE:
        return evolve(
            verdict, cause=f"the loop {stop.detail.partition(': <')[0]}", hint=INTO_A_STEP
        )
    assert stop.outcome == DIVERGES
    kept = None if history.finished else _turns_in(history, stop.agreed)
    return evolve(verdict, kept_turns=kept, **causes.of_stop(history, stop))


def _of_reply(verdict: Verdict, history: History, reply: RunReply) -> Verdict:
    """Fill in the verdict for a loop that ended, comparing its result with any saved one."""
    if not history.finished:
        return verdict
    if (reply.result, reply.error) == (history.result, history.error):
        return evolve(verdict, outcome=SAME_RESULT)
    return evolve(verdict, outcome=OTHER_RESULT, **causes.of_end(history, reply))


def _of_error(
    verdict: Verdict, history: History, error: BaseException, end: Stop | RunReply
) -> Verdict:
    """Return the verdict for a loop that raised.

    `kept_turns` is None, because after going back the loop would get the same responses and raise
    again.
    """
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    agreed = end.agreed if isinstance(end, Stop) else len(history.journal.entries)
    kind, where = type(error).__name__, frames.raised_at(error)
    said = f"{kind}: {error}".removesuffix(": ")
    return evolve(
        _at(verdict, history, agreed),
        outcome=RAISES, cause=f"raises {kind} {where and 'at '}{where}".rstrip(), detail=said,
        hint="", where=where, kept_turns=None,
        then=causes.saved_act(history, agreed), now=Act(causes.RAISES.what, said),
    )  # fmt: skip


def _at(verdict: Verdict, history: History, agreed: int) -> Verdict:
    """Set the call and turn that follow the `agreed` calls. A turn begins with its model call."""
    begins = any(entry.call for entry in history.journal.entries[agreed : agreed + 1])
    return evolve(verdict, call=agreed + 1, turn=_turns_in(history, agreed) + begins)


def _turns_in(history: History, calls: int) -> int:
    """Return how many model turns are among the history's first `calls` calls."""
    return sum(turn.number <= calls for turn in turns_of(history.journal))
