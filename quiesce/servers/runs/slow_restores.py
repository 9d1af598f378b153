"""Predicts from a journal whether its rollout would catch up slowly after a crash. No I/O."""

from __future__ import annotations

from quiesce.participants.gym.protocol.log_keys import SlowReason
from quiesce.replay.catch_up import SLACK_S, logged_s
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.resume import ResumePlan
from quiesce.storage.journal.saved_calls import has_live_calls, has_tool_results, is_model_call
from quiesce.storage.journal.unrecorded import CONNECTION, PROCESS


def slow_reason(record: Record) -> SlowReason | None:
    """Return why the rollout would catch up in real time, or None if it would be back at once."""
    if record.kind != "loop" or record.forks:
        return None
    kinds = {action.kind for action in record.unrecorded}
    if CONNECTION in kinds:
        return SlowReason.CONNECTION
    way = ResumePlan(cause="restored", journal=record).with_way().way
    if way == "rerun_with_steps" or (way == "rerun" and _sends_calls_again(record)):
        return SlowReason.REPEATED_CALLS
    worked_s = record.worked_ms / 1e3
    if worked_s <= SLACK_S or worked_s <= (total_s := logged_s(record)) / 2:
        return None
    worked_beside_model_s = worked_s + _model_time_s(record) - total_s
    if worked_beside_model_s <= worked_s / 2:
        return SlowReason.OWN_WORK
    return SlowReason.PROCESS if PROCESS in kinds else SlowReason.THREAD


def _sends_calls_again(record: Record) -> bool:
    """Return whether a rerun has calls that the journal cannot answer, as after a start-over."""
    has_discarded = any(entry.unused and not is_model_call(entry) for entry in record.entries)
    return has_live_calls(record) or (has_discarded and not has_tool_results(record))


def _model_time_s(record: Record) -> float:
    """Return for how long at least one model call was open."""
    spans = (entry.times_ms for entry in record.entries if is_model_call(entry) and entry.times_ms)
    total_ms = reached_ms = 0
    for span_ms in sorted(spans):
        total_ms += max(0, span_ms[-1] - max(span_ms[0], reached_ms))
        reached_ms = max(reached_ms, span_ms[-1])
    return total_ms / 1e3
