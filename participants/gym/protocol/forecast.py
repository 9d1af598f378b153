"""Counts the rollouts that a restore would run again or rewind, or whose effects recur (W80)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from quiesce.storage.journal.unrecorded import Unrecorded, possible_rerun_reason, side_effect

RUN_AGAIN = "would_run_again"
REPEAT_TOOL_TIME = "would_repeat_tool_s"
REPEAT_EFFECTS = "would_repeat_effects"
GO_BACK = "would_go_back"
MAY_DIFFER = "may_differ"  # They continue, but only a drill can show that their results stay.
TERMINAL = "terminal"  # the kind that a terminal server counts
FACT = "unrecorded"  # the key in the facts of a save
_HAS_STEPS = "has steps, and a replay lacks whatever else they change"
_REASONS = {RUN_AGAIN: possible_rerun_reason, REPEAT_EFFECTS: side_effect}


class UnrecordedCounts:
    """The counts of one agent server. They are by kind, as each rollout may name another path."""

    def __init__(self) -> None:
        self._rollouts: dict[tuple[str, str], dict[str, str]] = {}

    def update(
        self, rollout_id: str, actions: Sequence[Unrecorded], *, is_saved: bool, has_steps: bool
    ) -> None:
        """Replace what is counted for this rollout."""
        for rollouts in self._rollouts.values():
            rollouts.pop(rollout_id, None)
        if has_steps and is_saved and not possible_rerun_reason(actions):
            self._rollouts.setdefault((MAY_DIFFER, "step"), {})[rollout_id] = _HAS_STEPS
        if not actions:
            return
        kinds = {action.what: action.kind for action in reversed(actions)}
        for outcome, reason_of in _REASONS.items():
            if (what := reason_of(actions)) and (is_saved or outcome != RUN_AGAIN):
                self._rollouts.setdefault((outcome, kinds[what]), {})[rollout_id] = what

    def counts(self) -> dict[str, int]:
        """Return the entries for `Report.counts`, keyed by `outcome/kind/example`."""
        return {
            f"{outcome}/{kind}/{next(reversed(rollouts.values()))}": len(rollouts)
            for (outcome, kind), rollouts in self._rollouts.items()
            if rollouts
        }


def key_of_replayed_tool(service: str, *, outlives_job: bool) -> str:
    """Return the key in `Report.counts` for the sessions of a tool that may be replaced."""
    if outlives_job:
        return f"{RUN_AGAIN}/tool/calls the tool {service}, which gets a new session"
    return (
        f"{MAY_DIFFER}/tool/calls the tool {service}, which gets a new session if it has state "
        "outside its process"
    )


def facts(counts_of_servers: Iterable[Mapping[str, int]]) -> dict[str, Any]:
    """Add up the servers' counts, by outcome and then by kind, for the facts of a save."""
    merged: dict[str, dict[str, Any]] = {}
    repeated_s = 0
    for counts in counts_of_servers:
        repeated_s += counts.get(REPEAT_TOOL_TIME, 0)
        for key, count in counts.items():
            outcome, _, reason = key.partition("/")
            if outcome in (*_REASONS, GO_BACK, MAY_DIFFER):
                kind, _, example = reason.partition("/")
                kinds = merged.setdefault(outcome, {})
                kinds.setdefault(kind, {"rollouts": 0, "example": example})["rollouts"] += count
    return {name: fact for name, fact in ((FACT, merged), (REPEAT_TOOL_TIME, repeated_s)) if fact}
