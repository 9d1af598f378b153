"""Replays one history and returns a verdict."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Sequence
from itertools import islice
from typing import Any, TypedDict, cast

from attrs import evolve

from quiesce.participants.gym.protocol.wire import RunReply
from quiesce.participants.gym.servers.agent.server import AgentServer, Loop
from quiesce.participants.gym.servers.hold.routes import ControlPlane
from quiesce.participants.histories.history import NO_JOURNAL, History, requests_of, turns_of
from quiesce.participants.rollouts.journal import JOB_EVENT, REPLY, STEP, TIMER, Entry
from quiesce.participants.testing.differences import Place, difference, first_place
from quiesce.participants.testing.replay_check import server
from quiesce.participants.testing.replay_check.server import IssuedCall, ReplayServer, Stop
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

# --------------------------------------------------------------------------------------------------
# Describes why a replay differs, in the same words for all rollouts that one change affects.


ACT_RETURNS, ACT_RAISES, ACT_WAITS = Act("returns"), Act("raises"), Act("waits")
HASH_SEED = (
    "Only the order differs. If it comes from a set, sort it, or set the same PYTHONHASHSEED here "
    "and on the agent server."
)
BLANKED = "Journals blank credentials such as api_key and omit binary data. Send keys in headers."
TIMERS = "A sleep, a timeout or a task that was added or removed changes what a loop waits for."
RENAMED = "A journal knows a step by its module and its name, so neither may change."
PROGRAM = "played by a program, not a loop", "Test a changed program with check_program."
_HEARD = {REPLY: "a reply", TIMER: "a timer", JOB_EVENT: "a thread"}
_ID = re.compile(r"(?<=/)(?!v\d+(/|$))[^/]*\d[^/]*")


class Cause(TypedDict, total=False):
    """The fields of a `Verdict` that explain a difference."""

    cause: str
    detail: str
    hint: str
    then: Act
    now: Act


def of_stop(history: History, stop: Stop) -> Cause:
    """Explain why a loop diverged from its journal."""
    left = history.journal.entries[stop.agreed :]
    then = saved_act(history, stop.agreed)
    if stop.asked is not None:
        now = Act(_what(*stop.asked.kind), stop.asked.body)
        return _of_call(stop, stop.asked, left, then, now) | Cause(then=then, now=now)
    if stop.ended:
        cause = f"ends early, before {_general(then.what)}"
        return Cause(cause=cause, detail=stop.detail, then=then, now=ACT_RETURNS)
    if stop.awaited is not None and stop.awaited.issued == stop.agreed:
        heard = _HEARD.get(stop.awaited.kind, "another task")
        then, cause = Act(f"waits for {heard}"), f"does not wait for {heard} as it did"
    else:
        cause = f"waits where it went on with {_general(then.what)}"
    return Cause(cause=cause, detail=stop.detail, hint=TIMERS, then=then, now=ACT_WAITS)


def of_end(history: History, reply: RunReply) -> Cause:
    """Explain why a finished rollout ends differently after the same calls."""
    then, now = _end(history.result, history.error), _end(reply.result, reply.error)
    if reply.error is not None:
        return Cause(cause="fails in another way", detail=reply.error, then=then, now=now)
    if history.error is not None:
        return Cause(cause="no longer fails", then=then, now=now)
    return _of_values("another result", "result", then, now) | Cause(then=then, now=now)


def saved_act(history: History, agreed: int) -> Act:
    """Return what the saved run did after its first `agreed` calls."""
    for entry, body in islice(requests_of(history.journal), agreed, None):
        return Act(_what(entry.server, entry.method, entry.route), body)
    return _end(history.result, history.error) if history.finished else Act("(its history ends)")


def _of_call(stop: Stop, asked: IssuedCall, left: Sequence[Entry], then: Act, now: Act) -> Cause:
    """Explain an unexpected call. `left` has the saved run's remaining calls."""
    was, new = _general(then.what), _general(now.what)
    if stop.awaited is not None and stop.agreed >= stop.awaited.issued:
        heard = _HEARD.get(stop.awaited.kind, "another task")
        if left and left[0].is_kind(*asked.kind):
            return Cause(cause=f"{new} without waiting for {heard}", hint=TIMERS)
        return Cause(cause=f"a call more: {new}, while it waited for {heard}")
    if not left:
        return Cause(cause=f"a call more at the end: {new}")
    later = next((entry for entry in left if entry.is_kind(*asked.kind)), None)
    together = later is not None and (stop.awaited is None or later.number <= stop.awaited.issued)
    if together:
        return Cause(cause=f"calls in another order: {new} before {was}", hint=HASH_SEED)
    if then.what != now.what:
        if later is not None and later.number == left[0].number + 1:
            return Cause(cause=f"a call less: {was}")
        if new == was:
            return Cause(cause=f"another path or query for {new}")
        hint = RENAMED if asked.kind[0] == left[0].server == STEP else ""
        return Cause(cause=f"another call: {new} in place of {was}", hint=hint)
    if asked.body is None:
        return Cause(cause=f"other arguments for {new}", detail="journals have only their digest")
    if then.body is None:
        return Cause(cause=f"another body for {new}", detail="the saved body was not recorded")
    if then.body == now.body:
        return Cause(cause=f"another credential or binary body for {new}", hint=BLANKED)
    return _of_values(f"another body for {new}", "body", then, now)


def _of_values(cause: str, name: str, then: Act, now: Act) -> Cause:
    """Explain how two bodies differ, with a hint if only the order of their words does."""
    old, new = then.body or "", now.body or ""
    reordered = _words(old) != _words(new) and sorted(_words(old)) == sorted(_words(new))
    hint = HASH_SEED if reordered else ""
    try:
        before, after = json.loads(old), json.loads(new)
    except ValueError:
        return Cause(cause=cause, hint=hint)
    if (found := first_place(after, before)) is None:
        detail = "the values are equal, but a replay compares bytes"
        return Cause(cause=f"{cause}, in key order, spacing or nulls", detail=detail, hint=hint)
    at = f", at {_general_place(found[0])}" if found[0] else ""
    return Cause(cause=f"{cause}{at}", detail=difference(after, before, name), hint=hint)


def _words(text: str) -> list[str]:
    """Split the text into words, treating escaped newlines and tabs as spaces."""
    return re.findall(r"\w+", re.sub(r"\\[nrt]", " ", text))


def _end(result: Any, error: str | None) -> Act:
    """Describe how a run ended, as an `Act` that raises the error or returns the result."""
    if error is not None:
        return Act(ACT_RAISES.what, error)
    return Act(ACT_RETURNS.what, json.dumps(result, sort_keys=True))


def _what(server: str, method: str, route: str, _digest: str = "") -> str:
    """Format a call for a message, such as "POST tools/step" or "step grade"."""
    return f"{STEP} {route}" if server == STEP else f"{method} {server}{route}"


def _general(what: str) -> str:
    """Remove the query and mask the ids that are specific to one rollout."""
    return _ID.sub("*", what.partition("?")[0])


def _general_place(place: Place) -> str:
    """Format a JSON path with indexes masked, except 0, which is the system prompt or the task."""
    steps = (f".{at}" if isinstance(at, str) else "[*]" if at else "[0]" for at in place)
    return "".join(steps).removeprefix(".")


# --------------------------------------------------------------------------------------------------
# Replays one history and returns a verdict.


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
        return PROGRAM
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
    return evolve(verdict, kept_turns=kept, **of_stop(history, stop))


def _of_reply(verdict: Verdict, history: History, reply: RunReply) -> Verdict:
    """Fill in the verdict for a loop that ended, comparing its result with any saved one."""
    if not history.finished:
        return verdict
    if (reply.result, reply.error) == (history.result, history.error):
        return evolve(verdict, outcome=SAME_RESULT)
    return evolve(verdict, outcome=OTHER_RESULT, **of_end(history, reply))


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
    kind, where = type(error).__name__, server.raised_at(error)
    said = f"{kind}: {error}".removesuffix(": ")
    return evolve(
        _at(verdict, history, agreed),
        outcome=RAISES, cause=f"raises {kind} {where and 'at '}{where}".rstrip(), detail=said,
        hint="", where=where, kept_turns=None,
        then=saved_act(history, agreed), now=Act(ACT_RAISES.what, said),
    )  # fmt: skip


def _at(verdict: Verdict, history: History, agreed: int) -> Verdict:
    """Set the call and turn that follow the `agreed` calls. A turn begins with its model call."""
    begins = any(entry.call for entry in history.journal.entries[agreed : agreed + 1])
    return evolve(verdict, call=agreed + 1, turn=_turns_in(history, agreed) + begins)


def _turns_in(history: History, calls: int) -> int:
    """Return how many model turns are among the history's first `calls` calls."""
    return sum(turn.number <= calls for turn in turns_of(history.journal))
