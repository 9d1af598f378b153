"""Checks what a job has done to the sessions of a service that survives it."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

from tests.simulation.jobs import faults
from tests.simulation.jobs.execution import RESTART_S, Execution, Fault
from tests.simulation.jobs.losses import may_start_over
from tests.simulation.jobs.provider import Completion
from tests.simulation.jobs.service import Session
from tests.simulation.jobs.user_code import TOOL_LIMIT_S


def check(job: Execution, lost: list[Completion]) -> Iterator[tuple[str, object]]:
    """Check that no call applies twice, and that a rollout needs a cause to leave its session."""
    sessions = list(job.machine.service.sessions.values())
    job.machine.story.counts["sessions of services"] += len(sessions)
    for index, session in enumerate(sessions):
        detail = f"{session.caller}, opened at {session.opened_s:.3f} s"
        places = Counter((it.command["turn"], it.command["terminal"]) for it in session.calls)
        if max(places.values(), default=0) > 1:
            yield "a call applies twice", detail
        successor = next((it for it in sessions[index + 1 :] if it.caller == session.caller), None)
        kills = [
            it
            for it in job.faults
            if it.kind in faults.KILLS and session.opened_s <= it.ended_s + 0.1
            if successor is None or it.began_s <= successor.opened_s
        ]
        if successor and session.calls and not _may_be_left(session, kills, job, lost):
            yield "repeated work: session", detail
        # A session is closed at most once, so a further kill may come just before that.
        may_stay_open = session.has_expired or (successor is not None and len(kills) > 1)
        may_stay_open |= session.caller in _refused_by_tool(job)
        if _must_be_closed(session, kills, job) and not (session.is_closed or may_stay_open):
            yield "a session is left open", detail
        if successor is None and session.calls:
            is_hit = any(it.began_s < session.calls[-1].began_s for it in kills)
            job.machine.story.counts["sessions continued"] += is_hit


def _refused_by_tool(job: Execution) -> set[str | None]:
    outages = (it for it in job.machine.outages if it.server == "tool")
    return {caller for outage in outages for caller, _ in outage.refused}


def _may_be_left(
    session: Session, kills: list[Fault], job: Execution, lost: list[Completion]
) -> bool:
    caller = session.caller
    return (
        session.has_expired
        or bool(_refused_by_tool(job) & {caller, None})
        or (caller.startswith("test") and job.record.outdated_extras > 0)
        or any(it.caller == caller and may_start_over(it, job) for it in lost)
        or any(_may_lose_track(session, kill, job) for kill in kills)
        or _fails_after_repeated_opening(session, job)
    )


def _fails_after_repeated_opening(session: Session, job: Execution) -> bool:
    """Return whether it counts as gone, although only the repeat of its keyed opening was sent."""
    setup = job.machine.case.setup
    kills = (it for it in job.faults if it.kind in faults.KILLS)
    is_repeat = any(0 < session.opened_s - it.ended_s <= RESTART_S + 1 for it in kills)
    has_failed = session.calls[0].command["status"] >= 400
    return setup.has_keys and not setup.has_attach and is_repeat and has_failed


def _may_lose_track(session: Session, kill: Fault, job: Execution) -> bool:
    """Return whether the manual lets this kill cost a rollout its session."""
    setup = job.machine.case.setup
    is_slow = any(it.command["takes_s"] > TOOL_LIMIT_S for it in session.calls)
    if setup.tool == "client" and "limits_tool" in setup.habits and is_slow:
        return True  # The state after a cancelled call is not saved.
    limit_s = TOOL_LIMIT_S if "limits_tool" in setup.habits else math.inf
    if not setup.has_attach and _may_fail_after(session, kill, limit_s):
        return True
    if _has_given_up_call(session, kill, job):
        return True  # Its agent has ended, so a restore cannot rule out a further call.
    return not setup.has_keys and not _is_idle(session, kill, job)


def _has_given_up_call(session: Session, kill: Fault, job: Execution) -> bool:
    """Return whether the kill came after a model call's timeout, and before that call's end."""
    return any(
        it.failed_s is not None and it.failed_s <= kill.began_s < it.ended_s
        for it in job.machine.provider.completions.values()
        if it.caller == session.caller
    )


def _may_fail_after(session: Session, kill: Fault, limit_s: float) -> bool:
    """Return whether a call after the kill has failed, so that the session counts as gone."""
    later = [it.command for it in session.calls if it.ended_s + 0.1 >= kill.began_s]
    return any(it["status"] >= 400 or it["takes_s"] > min(it["timeout_s"], limit_s) for it in later)


def _is_idle(session: Session, kill: Fault, job: Execution) -> bool:
    """Return whether the rollout was waiting for a model, and for no command, during the kill."""
    if any(it.began_s <= kill.ended_s and kill.began_s <= it.ended_s + 0.1 for it in session.calls):
        return False
    return any(
        it.caller == session.caller and it.began_s <= kill.began_s and kill.ended_s < it.ended_s
        for it in job.machine.provider.completions.values()
    )


def _must_be_closed(session: Session, kills: list[Fault], job: Execution) -> bool:
    setup = job.machine.case.setup
    has_close = setup.tool == "client" or setup.entry != "run"
    if not has_close or job.took_s is None:
        return False
    is_continued = not (session.caller.startswith("test") and job.record.outdated_extras)
    return not kills or (bool(session.calls) and is_continued)
