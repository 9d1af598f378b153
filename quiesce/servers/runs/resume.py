"""Decides what a request to /run continues from. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol import ends, wire
from quiesce.participants.gym.saved.agents import RetainedResult, SavedRun
from quiesce.servers.runs.rollout_states import RolloutState, ServerRun
from quiesce.storage.journal.journal import STEP, Journal, rewound
from quiesce.storage.journal.records import decode_journal
from quiesce.storage.journal.resume import MAX_GO_BACKS, ResumePlan
from quiesce.storage.journal.values import task_digest
from quiesce.util.json_values import mapping

Saved = SavedRun | RetainedResult


def plan_for(request: wire.RunRequest, saved: SavedRun | None) -> ResumePlan:
    """Decide whether a run replays its `saved` journal, its fork parent's, or none.

    Raises:
        Refused: The parent's journal in the request is invalid.
    """
    go_backs = MAX_GO_BACKS if request.go_back else 0
    if saved is None and request.past is not None:
        try:
            journal = decode_journal(mapping(request.past.get("journal")))
        except ValueError as problem:
            raise Refused(
                wire.BAD_REQUEST, f"The fork's recorded history (`past`) is invalid: {problem}"
            ) from None
        if journal.forks:
            return ResumePlan.of_fork(journal, go_backs)
        # It is the rollout's own journal, and the servers have none of its sessions.
        return ResumePlan(
            cause="rescored", journal=journal, sessions="rebuild_on_demand", go_backs_left=go_backs
        )
    recovers = request.expect == "recovery"
    is_restored = request.expect == "continuation" or request.after_restore
    return ResumePlan(
        cause="restored" if is_restored else "recovered" if recovers else "",
        journal=None if saved is None else saved.record(),
        sessions="rebuild_on_demand" if recovers else "trust",
        go_backs_left=go_backs if saved else 0,
    )


def expected_state(request: wire.RunRequest, state: RolloutState | None) -> SavedRun | None:
    """Return the saved run that the request expects, or None for a fresh run.

    Raises `Refused` if it is not here, instead of silently starting over (R7).
    """
    if request.expect == "fresh":
        if request.lineage != request.attempt_index:
            raise Refused(
                wire.BAD_REQUEST,
                "A fresh run's lineage must equal its attempt_index. The lineage is the run in "
                "which the rollout last started from its prompt. "
                f"Got {request.lineage} and {request.attempt_index}.",
            )
        return None
    if request.expect == "continuation" and isinstance(state, SavedRun):
        last = state.journal.last_call()
        call = None if last is None else last.call
        if (request.expect_call, request.lineage) == (call, state.lineage):
            if task_digest(request.task) != state.task_digest:
                raise Refused(
                    wire.REPLAY_MISMATCH,
                    f"Cannot continue {request.rollout_id}, because it was saved with another "
                    "task.",
                )
            return state
    expected = f"{request.expect} {request.expect_call or ''}".rstrip()
    raise Refused(
        wire.NO_CONTINUATION,
        f"Cannot continue {request.rollout_id}. This server does not have the saved state that "
        f"the request expects ({expected}).",
    )


def recovered_state(
    request: wire.RunRequest,
    state: RolloutState | None,
    logged: SavedRun | None,
    in_snapshot: Saved | None,
) -> Saved | None:
    """Return the newest state from which a recovery can continue, or None if there is none.

    It prefers this server's own state, unless a later run has logged another, then the write-ahead
    journal, and then the snapshot (L6).
    """
    own = state.suspended_state if isinstance(state, ServerRun) else state
    if own and logged and logged.run.attempt_index > own.run.attempt_index:
        own = None
    best_first: Iterable[Saved | None] = (
        (own, in_snapshot)
        if isinstance(in_snapshot, RetainedResult)
        else (own, logged, in_snapshot)
    )
    state = next(
        (found for found in best_first if found and _matches_request(found, request)), None
    )
    if request.after_repair and isinstance(state, RetainedResult):
        # Even a run without an error has failed if the trainer could not store its result.
        is_final = state.reply.error_kind in ends.LIMITS
        return state if is_final else _before_failure(state.reply, request)
    return state


def _before_failure(reply: wire.RunReply, request: wire.RunRequest) -> SavedRun:
    """Return a failed run as one that the repaired agent can continue, or raise Refused."""
    refusal = Refused(wire.RESTART_ONLY, f"{request.rollout_id} starts over after the repair.")
    if reply.journal is None or (record := decode_journal(reply.journal)).kind != "loop":
        raise refusal
    # The repair may change the outcome of any call that has failed.
    if failed := next((e for e in record.entries if e.outcome and not e.outcome.good), None):
        later = record.entries[failed.number - 1 :]
        if any(entry.server != STEP for entry in later):
            raise refusal
        record = rewound(record, failed.number)
    digest = task_digest(request.task)
    return SavedRun(request.rollout_id, request.run, request.lineage, digest, Journal(record))


def _matches_request(found: SavedRun | RetainedResult, request: wire.RunRequest) -> bool:
    """Return whether the saved run or result `found` is still valid for the request.

    It is outdated if the rollout has since started over. A saved run must also have the same task.
    """
    if isinstance(found, RetainedResult):
        return found.run.attempt_index >= request.lineage
    return (found.lineage, found.task_digest) == (request.lineage, task_digest(request.task))
