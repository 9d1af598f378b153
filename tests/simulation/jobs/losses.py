"""Decides whether an injected fault explains why a reply did not reach the trainer."""

from __future__ import annotations

import math

from tests.simulation.jobs import allowances, faults
from tests.simulation.jobs.cases import FORKED, MODEL_FLAWS
from tests.simulation.jobs.execution import Execution
from tests.simulation.jobs.outages import PROBE_LAG_S, Outage
from tests.simulation.jobs.programs import PUSH_S
from tests.simulation.jobs.provider import Completion
from tests.simulation.jobs.user_code import TOOL_LIMIT_S

AT_RISK_S = 3.0  # A kill may lose the replies of this long before it.
NOTICE_S = 1.0  # A fault may take this long to reach a call.


def is_explained(reply: Completion, job: Execution) -> bool:
    causes = (
        _was_killed,
        _was_aborted,
        _met_restart,
        failed_in_outage,
        followed_refusal,
        may_start_over,
    )
    return _followed_lost_command(reply, job) or any(cause(reply, job) for cause in causes)


def may_start_over(reply: Completion, job: Execution) -> bool:
    """Return whether this attempt of its rollout may be discarded, with all of its turns."""
    setup = job.machine.case.setup
    if setup.on_error == "retry" and reply.caller.startswith("task"):
        raising = {"malformed", *(() if "catches" in setup.habits else MODEL_FLAWS)}
        if any(it.flaw in raising for it in _from(reply, job)):
            return True
    if missed_tool_limit(reply, job):
        return True
    # A call can safely be repeated if its tool has no state, or if it has never arrived.
    return any(
        _refusals_s(outage, reply, job)
        for outage in job.machine.outages
        if outage.server == "tool"
        if outage.error == "reported" or (setup.proxies_sessions and outage.error != "unreachable")
    )


def missed_tool_limit(reply: Completion, job: Execution) -> bool:
    """Return whether a repeated key has spared the rollout a timeout, and it then ran again."""
    sessions = [it for it in job.machine.service.sessions.values() if it.caller == reply.caller]
    return job.machine.case.setup.may_repeat_slow_command and any(
        call.began_s <= kill.ended_s and kill.began_s <= min(call.ended_s, reply.began_s)
        for session in sessions[:-1]
        for call in session.calls
        if call.command["takes_s"] > min(call.command["timeout_s"], TOOL_LIMIT_S)
        for kill in job.faults
        if kill.kind in faults.KILLS
    )


def _refusals_s(outage: Outage, reply: Completion, job: Execution) -> list[float]:
    """Return when the outage refused calls of the attempt that this reply belongs to."""
    first = next(filter(reply.follows, job.machine.provider.samples()), reply)
    return [
        at_s
        for caller, at_s in outage.refused
        if caller == reply.caller and first.ended_s <= at_s <= _replaced_s(reply, job)
    ]


def _from(reply: Completion, job: Execution) -> list[Completion]:
    """Return the reply and the later ones of its conversation."""
    return [reply, *(it for it in job.machine.provider.completions.values() if it.follows(reply))]


def _replaced_s(reply: Completion, job: Execution) -> float:
    """Return when the rollout asked again for this reply, or for an earlier one."""
    times_s = (
        it.began_s
        for it in job.machine.provider.completions.values()
        if it.began_s > reply.began_s and reply.prompt.startswith(it.prompt)
        # Two forks have one caller, and the prompt of one may begin that of the other.
        if reply.caller != FORKED or it.prompt == reply.prompt or it.began_s >= reply.ended_s
    )
    return min(times_s, default=math.inf)


def _kill_windows_s(reply: Completion, job: Execution) -> list[tuple[float, float]]:
    """Return when each fault began and ended that has ended a process which held the reply."""
    # A rollout whose session is lost runs again, and no longer waits for its judge.
    ends_run = reply.model != "policy" and job.machine.case.setup.proxies_sessions
    return [
        (it.began_s, it.ended_s)
        for it in job.faults
        if it.kind in faults.KILLS
        if ends_run or it.victim is None or it.victim in job.machine.carriers[reply.caller]
    ]


def _was_killed(reply: Completion, job: Execution) -> bool:
    """Return whether a process that held the reply died before a save was due."""
    if reply in job.machine.received():
        return False
    windows_s = _kill_windows_s(reply, job)
    # Nothing is saved while a process is blocked, or during a weight update.
    gaps_s = [(it.began_s, it.ended_s) for it in job.faults if it.kind.startswith("block")]
    gaps_s += [(start_s, end_s + PUSH_S) for start_s, end_s in job.record.updates_s]
    for gap_start_s, gap_end_s in sorted(gaps_s, reverse=True):
        windows_s += [
            (gap_start_s, end_s)
            for start_s, end_s in windows_s
            if gap_start_s <= start_s <= gap_end_s + NOTICE_S
        ]
    last_s = min(reply.ended_s + AT_RISK_S, _replaced_s(reply, job))
    return any(
        start_s <= last_s and reply.began_s < end_s + NOTICE_S for start_s, end_s in windows_s
    )


def _was_aborted(reply: Completion, job: Execution) -> bool:
    """Return whether an update that aborts generations came before the reply was read."""
    read_s = reply.ended_s + NOTICE_S
    for fault in job.faults:
        if fault.kind == "block_server" and fault.began_s <= read_s:
            read_s = max(read_s, fault.ended_s)
    return job.machine.case.setup.generations == "abort" and any(
        start_s <= min(read_s, _replaced_s(reply, job)) and reply.began_s < end_s + PUSH_S
        for start_s, end_s in job.record.updates_s
    )


def _met_restart(reply: Completion, job: Execution) -> bool:
    """Return whether the model server's process ended while it generated the reply."""
    return reply.model == "policy" and any(
        it.error == "restart" and reply.began_s <= it.began_s <= reply.ended_s + NOTICE_S
        for it in job.machine.outages
    )


def failed_in_outage(reply: Completion, job: Execution) -> bool:
    """Return whether a bad sample failed its call just when that server would fail a probe."""
    if reply.failed_s is None:
        return False
    servers = {reply.model, "policy" if job.machine.case.setup.judge == "on_policy_server" else ""}
    since_s = reply.failed_s - NOTICE_S
    if reply.flaw.endswith("timeout"):  # An outage at any time of the call may have lost it.
        since_s = reply.began_s - allowances.BRIEF_WAIT_S
    return any(
        it.began_s - NOTICE_S <= reply.failed_s and since_s <= it.ended_s + PROBE_LAG_S
        for it in job.machine.outages
        if it.server in servers
    )


def _followed_lost_command(reply: Completion, job: Execution) -> bool:
    """Return whether a reply follows a command that timed out across a tool's outage.

    The outage may have lost that command, so the rollout goes back to it. If it times out again,
    the policy server still has the later turns (L4), unless that server has ended in between.
    """
    stays_cached = reply.model == "policy" and not any(
        start_s <= _replaced_s(reply, job) and reply.began_s < end_s
        for start_s, end_s in _kill_windows_s(reply, job)
    )
    if stays_cached or b"timeout" not in reply.prompt:
        return False
    return any(
        caller is None and turn.ended_s <= at_s <= turn.ended_s + TOOL_LIMIT_S + NOTICE_S
        for turn in filter(reply.follows, job.machine.provider.samples())
        for outage in job.machine.outages
        if outage.server == "tool"
        for caller, at_s in outage.refused
    )


def followed_refusal(reply: Completion, job: Execution) -> bool:
    """Return whether the agent asked for the reply after it had seen the error of an outage.

    Its result is then withheld, and it continues from the refused call.
    """
    quotes_error = b"status 50" in reply.prompt or b"no answer" in reply.prompt
    return any(
        at_s <= reply.began_s
        for outage in job.machine.outages
        if (quotes_error if outage.server == "tool" else reply.model != "policy")
        for at_s in _refusals_s(outage, reply, job)
    )
