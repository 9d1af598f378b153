"""Withholds a result that an outage or a broken set-up has shaped, and goes back to its call (W88).

An agent sees such an error first, because it may have a fallback or renew its token.
"""

from __future__ import annotations

import asyncio
from functools import partial

from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import ends, wire
from quiesce.participants.gym.servers.agent.runs import LoopRun
from quiesce.participants.gym.servers.runs import call_errors, retries
from quiesce.participants.gym.servers.runs.outages import Obstacle
from quiesce.participants.gym.servers.runs.service_router import ServiceRouter
from quiesce.participants.rollouts.journal import STEP, Entry, Record, as_unused, rewound
from quiesce.participants.rollouts.reply import Reply
from quiesce.participants.rollouts.saved_calls import is_user_step
from quiesce.participants.rollouts.unrecorded import EVENT, NEW_SESSIONS, Unrecorded, rerun_reason

FIRST_PATIENCE_S = 120.0  # It doubles each time that the rollout goes back.
FIRST_PAUSE_S = 5.0
MAX_PAUSE_S = 60.0
# A tool may pass on the 429 or 503 of whatever the agent has asked it to fetch, for ever.
MAX_BUSY_TOOL_S = 90.0


def can_withhold(run: LoopRun, router: ServiceRouter, obstacle: Obstacle) -> bool:
    """Return whether the rollout can continue from the failed call, instead of starting over."""
    entry = obstacle.entry
    if not router.retries.repeats or obstacle.error.kind == ends.TASK_ERROR:
        return False
    if entry is not None and not call_errors.verdict_on(entry.outcome):
        return False
    if run.journal.forks and _has_effects(run, router, entry):
        return False  # New sessions would not have its parent's state.
    if entry is None or entry.number in run.messages:
        return True
    is_busy = isinstance(entry.outcome, Reply) and call_errors.asks_to_wait(entry.outcome)
    if is_busy and router.retries.setback_of(run.rollout_id).waited_s >= MAX_BUSY_TOOL_S:
        return False
    has_turns = bool(run.journal.committed())
    return has_turns and router.retries.waits_for_tools and entry.server not in router.irreversible


async def withhold(run: LoopRun, router: ServiceRouter, obstacle: Obstacle) -> Refused:
    """Suspend the run as of before its failed call, to continue now or after a repair."""
    entry, error = obstacle
    suspend = partial(run.suspend, rewind=partial(_before, run, router, entry))
    message = run.journal.keys.mask_error(error.message)
    setback = router.retries.setbacks.pop(run.rollout_id, retries.Setback())
    if error.kind == ends.SETUP_ERROR:
        # An error that an earlier run has recorded may be from before the repair.
        is_new = entry is None or entry.attempt_index == run.run.attempt_index
        return await suspend(wire.NEEDS_REPAIR if is_new else wire.WITHHELD, message)
    if setback.waited_s >= retries.MAX_WAIT_S:
        return await suspend(wire.NEEDS_REPAIR, retries.describe_long_wait(message))

    if entry is not None and entry.number in run.messages and _can_wait(router, entry):
        wait_s = max(FIRST_PATIENCE_S, 2 * setback.patience_s)
        setback = evolve(setback, patience_s=wait_s)
    else:  # Such a call cannot wait long by itself.
        wait_s = min(FIRST_PAUSE_S + 5 * setback.waited_s, MAX_PAUSE_S)
        before = (turn for turn in run.journal.committed() if entry and turn.number < entry.number)
        setback = evolve(setback, turns=setback.turns or len(list(before)))
        if router.retries.may_warn(wire.WITHHELD):
            retries.log.warning(
                "%s waits, and keeps its turns, because %s.", run.rollout_id, message
            )
        await asyncio.wait([run.reply], timeout=wait_s)
    if not run.over:
        router.retries.setbacks[run.rollout_id] = evolve(
            setback, waited_s=setback.waited_s + wait_s
        )
    return await suspend(wire.WITHHELD, message)


def _before(run: LoopRun, router: ServiceRouter, failed: Entry | None, record: Record) -> Record:
    """Return a journal from which the failed call is made again, and no other is applied twice."""
    has_effects = _has_effects(run, router, failed)
    has_effects |= run.has_recorded_key  # A replay would give the agent the refused key again.
    if failed and not (has_effects or rerun_reason(record.unrecorded)):
        return rewound(record, failed.number)

    def is_made_again(entry: Entry) -> bool:
        has_failed = call_errors.verdict_on(entry.outcome) in call_errors.NOT_THE_SAMPLES
        return has_failed or (has_effects and _may_have_effect(run, router, entry))

    # The agent runs again, and gets its saved replies while its requests are equal (H26).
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
    """Return whether a call to a model can be repeated, unlike one in a saved session (W84)."""
    return entry.revision is None or entry.server in router.unsaved
