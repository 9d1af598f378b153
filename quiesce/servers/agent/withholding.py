"""Withholds a result that an outage or a broken set-up has shaped, and goes back to its call.

An agent sees such an error first, because it may have a fallback or renew its token.
"""

from __future__ import annotations

import asyncio
import math
from functools import partial

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import ends, wire
from quiesce.participants.gym.protocol.ends import RunError
from quiesce.servers.agent.runs import LoopRun
from quiesce.servers.runs import call_errors, outages, retries, suspects
from quiesce.servers.runs.outages import Obstacle
from quiesce.servers.runs.rollout_states import (
    Ending,
    build_run_reply,
    journal_to_send,
)
from quiesce.servers.runs.service_router import ServiceRouter
from quiesce.storage.journal.journal import (
    STEP,
    Entry,
    Record,
    as_unused,
    rewound,
    until_issued,
)
from quiesce.storage.journal.saved_calls import is_user_step
from quiesce.storage.journal.unrecorded import EVENT, NEW_SESSIONS, Unrecorded, rerun_reason
from quiesce.util.reply import Reply

FIRST_PATIENCE_S = 120.0  # It doubles each time that the rollout goes back.
FIRST_PAUSE_S = 5.0
MAX_PAUSE_S = 60.0
# A tool may pass on the 429 or 503 of whatever the agent has asked it to fetch, for ever.
MAX_BUSY_TOOL_S = 90.0
# A rerun waits this long for a tool, before it risks its turns to let its agent reach a fallback.
FALLBACK_AFTER_S = 90.0


def can_withhold(run: LoopRun, router: ServiceRouter, obstacle: Obstacle) -> bool:
    """Return whether the rollout can continue from the failed call, instead of starting over."""
    entry = obstacle.entry
    if not router.retries.repeats or obstacle.error.kind == ends.TASK_ERROR:
        return False
    if entry is not None and not call_errors.verdict_on(entry.outcome):
        return False
    if run.journal.forks and _has_effects(run, router, entry):
        return False  # New sessions would not have its parent's state.
    later = run.journal.record().entries[entry.number :] if entry else ()
    if any(call.server in router.irreversible and call.outcome for call in later):
        return False
    if entry is None or entry.number in run.messages:
        return True
    is_busy = isinstance(entry.outcome, Reply) and call_errors.asks_to_wait(entry.outcome)
    if is_busy and router.retries.setback_of(run.rollout_id).tool_waited_s >= MAX_BUSY_TOOL_S:
        return False
    has_turns = bool(run.journal.committed())
    return has_turns and router.retries.waits_for_tools and entry.server not in router.irreversible


def must_repeat(run: LoopRun, router: ServiceRouter, failed: Entry) -> bool:
    """Return whether a rollout goes back to a tool's outage even if the tool has recovered."""
    status = failed.outcome.status if isinstance(failed.outcome, Reply) else 0
    obstacle = Obstacle(failed, RunError(ends.TOOL_SERVER, ""))
    is_passed_on = (failed.server, status) in router.retries.passed_on
    return not is_passed_on and can_withhold(run, router, obstacle)


def obstacle_before(
    run: LoopRun, router: ServiceRouter, server: str, request: tuple[str, str, str]
) -> Obstacle | None:
    """Return a tool's outage to go back to, if a rerun's next call could cost it a saved turn.

    `request` is that call's method, recorded route and digest.
    """
    turn = run.saved_calls.turn_at_risk(server, *request) if run.saved_calls else None
    if turn is None or run.over:
        return None
    record = run.journal.record()
    obstacle = outages.tool_obstacle(record, run.messages)
    if obstacle is None or (failed := obstacle.entry) is None:
        return None
    if failed.abandoned or not _has_met_outage(failed):  # The former may still be judged.
        return None
    if request == _request_of(failed):  # It may overcome the outage.
        return None
    waited_s = router.retries.setback_of(run.rollout_id).tool_waited_s
    if server != router.policy and waited_s >= FALLBACK_AFTER_S:
        return None
    calls = record.entries
    answered = {_request_of(call) for call in calls if call.outcome and call.outcome.good}
    # A turn that was sampled for an outage is not worth a wait, which would also delay
    # finding out that the tool's error belongs to the task.
    follows_outage = any(
        _has_met_outage(call) and _request_of(call) not in answered
        for call in calls
        if call.server == failed.server and call.number < turn.number
    )
    return obstacle if not follows_outage and can_withhold(run, router, obstacle) else None


def _has_met_outage(entry: Entry) -> bool:
    return call_errors.verdict_on(entry.outcome) == call_errors.OUTAGE


def _request_of(entry: Entry) -> tuple[str, str, str]:
    return entry.method, entry.route, entry.digest


async def withhold(
    run: LoopRun,
    router: ServiceRouter,
    obstacle: Obstacle,
    ending: Ending | None = None,
    *,
    may_fall_back: bool = False,
) -> Refused:
    """Suspend the run as of before its failed call, to continue now or after a repair.

    `ending` is the result and the error of its agent, if that has ended. With `may_fall_back`,
    the agent has not yet shown that it needs the failed server.
    """
    entry, error = obstacle
    suspend = partial(_suspend, run, router, entry)
    message = run.journal.keys.mask_error(error.message)
    setback = router.retries.setbacks.setdefault(run.rollout_id, retries.Setback())
    if setback.suspicion is not None and setback.suspicion.is_confirmed:
        return await suspend(wire.WITHHELD, message)
    if error.kind == ends.SETUP_ERROR:
        router.retries.forget(run.rollout_id)
        # An error that an earlier run has recorded may be from before the repair.
        is_new = entry is None or entry.attempt_index == run.run.attempt_index
        return await suspend(wire.NEEDS_REPAIR if is_new else wire.WITHHELD, message)
    if setback.waited_s >= retries.MAX_WAIT_S:
        router.retries.forget(run.rollout_id)
        return await suspend(wire.NEEDS_REPAIR, retries.describe_long_wait(message))

    turns = sum(turn.number < entry.number for turn in run.journal.committed()) if entry else 0
    if entry is not None:
        failed = evolve(entry, attempt_index=run.run.attempt_index)
        setback.failed = call_errors.FailedCall(failed, turns, run.messages.get(entry.number))
    earlier = setback.suspicion
    if earlier is None or earlier.tries.verdict not in (None, call_errors.OUTAGE):
        causes = (tries for tries in setback.suspects.values() if tries.may_have_caused_outage)
        suspect = next(causes, None) if error.kind == ends.TOOL_SERVER else None
        setback.suspicion = _suspicion(run, suspect, ending) if suspect and ending else None
    for tries in setback.suspects.values():
        tries.verdict = None
    suspects.store(setback, run.journal)
    setback.max_wait_s = setback.judge_waited_s + FALLBACK_AFTER_S if may_fall_back else math.inf
    waited_s = setback.waited_s
    if entry is not None and entry.number in run.messages and _can_wait(router, entry):
        wait_s = setback.patience_s = max(FIRST_PATIENCE_S, 2 * setback.patience_s)
        setback.judge_waited_s += wait_s
    else:  # Such a call cannot wait long by itself.
        wait_s = min(FIRST_PAUSE_S + 5 * setback.tool_waited_s, MAX_PAUSE_S)
        if router.retries.is_due(wire.WITHHELD):
            retries.log.warning(
                "%s waits, and keeps its turns, because %s.", run.rollout_id, message
            )
        await asyncio.wait([run.reply], timeout=wait_s)
    setback.waited_s = max(setback.waited_s, waited_s + wait_s)  # Parallel calls wait together.
    return await suspend(wire.WITHHELD, message)


# -- a call that may have caused the outage -------------------------------------------------------


def _suspicion(run: LoopRun, suspect: retries.Tries, ending: Ending) -> retries.Suspicion | None:
    """Return the run's result as the suspect's fault, unless another outage has shaped it."""
    record = run.record()
    _, server, _ = suspect.position
    outage = call_errors.OUTAGE
    failed = {
        entry.number: entry.outcome
        for entry in record.entries
        if entry.outcome and call_errors.verdict_on(entry.outcome) == outage
        if entry.server == server and not entry.unused
    }
    has_moved_on = not outages.tool_obstacle(record, run.messages, must_repeat=lambda _: False)
    entries = list(record.entries)
    for number, outcome in failed.items():
        own = call_errors.with_verdict(outcome, call_errors.SERVER_ERROR)
        entries[number - 1] = evolve(entries[number - 1], outcome=own)
    record = evolve(record, entries=tuple(entries))
    of_model = outages.model_obstacle(record, run.messages)
    if of_model or outages.tool_obstacle(record, run.messages):
        return None
    reply = outages.with_errors_met(build_run_reply(run, *ending), record)
    result = evolve(
        reply,
        journal=journal_to_send(record, is_wanted=run.with_journal),
        resumptions={"recovered": (reply.turns,)} | reply.resumptions,
    )
    status = suspect.status if len(failed) == 1 else None
    return retries.Suspicion(suspect, result, status, has_moved_on)


async def reproduce_crash(
    run: LoopRun, router: ServiceRouter, suspect: retries.Tries, error: RunError
) -> Refused:
    """Have the agent run again with new sessions, to see whether it kills its tool again."""
    setback = router.retries.setbacks.setdefault(run.rollout_id, retries.Setback())
    suspect.verdict = None
    setback.suspicion = _suspicion(run, suspect, (None, error))
    return await _suspend(run, router, None, wire.WITHHELD, error.message)


async def end_reproduction(run: LoopRun, router: ServiceRouter) -> Refused:
    """Suspend a run that has repeated its sample's actions. Clear the suspect if nothing failed."""
    await run.until_judged()
    record = run.journal.record()
    excuse = partial(router.retries.is_part_of_task, run.rollout_id)
    obstacle = outages.tool_obstacle(record, run.messages, excuse)
    obstacle = obstacle or outages.model_obstacle(record, run.messages)
    if obstacle is not None and can_withhold(run, router, obstacle):
        return await withhold(run, router, obstacle)
    setback = router.retries.setback_of(run.rollout_id)
    if (suspicion := setback.suspicion) is not None:
        # Only this call still fails, and the rollout can wait no longer for it.
        if suspicion.has_moved_on and suspicion.tries.verdict == call_errors.OUTAGE:
            suspicion.tries.is_culprit = True
        setback.suspicion = suspicion if suspicion.is_confirmed else None
    detail = "It has only repeated its actions, to see whether they bring a server down."
    return await _suspend(run, router, None, wire.WITHHELD, detail)


# -- the journal to go back to ---------------------------------------------------------------------


async def _suspend(
    run: LoopRun, router: ServiceRouter, failed: Entry | None, code: str, detail: str
) -> Refused:
    suspects.store(router.retries.setback_of(run.rollout_id), run.journal)
    return await run.suspend(code, detail, partial(_before, run, router, failed))


def _before(run: LoopRun, router: ServiceRouter, failed: Entry | None, record: Record) -> Record:
    """Return a journal from which the failed call is made again, and no other is applied twice."""
    has_effects = _has_effects(run, router, failed)
    has_effects |= run.has_recorded_key  # A replay would give the agent the refused key again.
    if failed and not (has_effects or rerun_reason(record.unrecorded)):
        if failed.abandoned:  # Its time limit has to begin again.
            record = until_issued(record, failed.number)
        return rewound(record, failed.number)

    def is_made_again(entry: Entry) -> bool:
        has_failed = call_errors.verdict_on(entry.outcome) in call_errors.NOT_THE_SAMPLES
        return has_failed or (has_effects and _may_have_effect(run, router, entry))

    # The agent runs again, and gets its saved replies while its requests are equal.
    entries = tuple(as_unused(entry) if is_made_again(entry) else entry for entry in record.entries)
    reason = NEW_SESSIONS if has_effects else Unrecorded(EVENT, "has met an outage")
    return evolve(
        record, entries=entries, unrecorded=(*dict.fromkeys((*record.unrecorded, reason)),)
    )


def _has_effects(run: LoopRun, router: ServiceRouter, failed: Entry | None) -> bool:
    """Return whether a step or a session may have changed anything, from the failed call on."""
    since = run.journal.record().entries[failed.number - 1 if failed else 0 :]
    return any(_may_have_effect(run, router, entry) for entry in since if not entry.unused)


def _may_have_effect(run: LoopRun, router: ServiceRouter, entry: Entry) -> bool:
    if entry.server == STEP:
        return is_user_step(entry)
    is_tool = entry.call is None and not entry.is_other_host
    return is_tool and entry.server not in router.irreversible | run.stateless_tools


def _can_wait(router: ServiceRouter, entry: Entry) -> bool:
    """Return whether a call to a model can be repeated, unlike one in a saved session."""
    return entry.revision is None or entry.server in router.unsaved
