"""The join: what becomes of every rollout at a restore. One pure function.

The ledger in the cut is the authority; Gym's part says how far each rollout came:

    ledger      Gym's part              then
    not started anything                starts as run n+1
    finished    anything                kept; dropped in Gym
    unfinished  finished result *       answered at once, as run n+1
    unfinished  continuation *          continues as run n+1
    unfinished  anything else, nothing  starts over as run n+1
    unknown     anything                discarded on every server

    * of the same run and of the same server or a replica of it (R10), with all its capture rows in
      the data plane
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from attrs import evolve, field, frozen

from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.rollout import Rollout
from quiesce.participants.gym.protocol.placement import service_of

# The reason of a rollout that had not started at the cut. Saved ledgers hold this text.
BEGAN_AFTER = "began after the snapshot"
# Why a rollout starts over, in words for people. Others come from Gym, as codes of its restarts.
NOT_IN_GYM = "Gym has no part of it"
OTHER_RUN = "Gym's part is of another run"
OTHER_SERVER = "Gym's part is on another server"
CAPTURE_MISSING = "its token-capture rows are missing"
TRAIN_MISSING = "its training row is missing"
OTHER_PROMPTS = "other_prompts"  # why a group was dropped: its prompt does not come again
ROWS_MISSING = (CAPTURE_MISSING, TRAIN_MISSING)


@frozen
class GymPart:
    """What all Gym servers staged, by rollout: facts of the Gym participant's `restore`
    (gym/merge.py).

    continuations, finished: the agent server, the run, and the last model call. restarts: the
    reasons of those that Gym left out. rows: the token-capture rows that a history names. recover:
    continuations whose sessions have to be rebuilt (L13).
    """

    continuations: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    finished: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    restarts: Mapping[str, str] = field(factory=dict)
    rows: Mapping[str, Sequence[str]] = field(factory=dict)
    recover: frozenset[str] = field(factory=frozenset, converter=frozenset)

    @classmethod
    def read(cls, facts: Mapping[str, Any]) -> GymPart:
        names = ("_continuations", "_finished", "_restarts", "_rows", "_recover")
        return cls(*(facts.get(name, {}) for name in names))

    def of(self, rollout_id: str) -> Mapping[str, Any] | None:
        """Where it stands. One that has finished does not stand anywhere any more."""
        return self.finished.get(rollout_id) or self.continuations.get(rollout_id)

    def rollouts(self) -> set[str]:
        """Everything that some server has staged."""
        return {*self.continuations, *self.finished, *self.restarts, *self.rows}


def join(entry: Rollout, gym: GymPart, capture: Collection[str], train: Collection[str]) -> Rollout:
    """The entry as it goes on: finished, or as run n+1, whose `expect` says from what. capture,
    train: keys of the rows that exist.

    Claims of steps that the anchor does not contain must have been rolled back before (R6).
    """
    name, part = entry.rollout_id, gym.of(entry.rollout_id)
    if entry.held and entry.row_key not in train:
        return entry.anew(TRAIN_MISSING)
    if not entry.unfinished:
        # Rows that are not kept are cleared by the data plane's own reconcile.
        return evolve(entry, rows=(), row_key=entry.row_key if entry.held else "")
    if entry.begins_anew:
        # Whatever Gym has of it belongs to a history that was discarded, and counted, before.
        return entry.anew(BEGAN_AFTER, counted=False)
    if name in gym.restarts:
        return entry.anew(gym.restarts[name])
    if part is None:
        return entry.anew(NOT_IN_GYM)
    if reason := mismatch(entry, part["server"], part["attempt_index"]):
        return entry.anew(reason)
    if any(key not in capture for key in gym.rows.get(name, ())):
        return entry.anew(CAPTURE_MISSING)
    if name in gym.finished:
        return entry.next_run("finished")
    recovers = name in gym.recover or entry.expect == "recovery"
    return entry.next_run("recovery" if recovers else "continuation", part["last_call"])


def mismatch(entry: Rollout, server: str, attempt_index: int) -> str:
    """Return why this saved run is not the entry's history, or "" if it is."""
    if server != entry.server and service_of(server) != service_of(entry.server):
        return OTHER_SERVER
    # A run that is to be recovered, and has not begun yet, has its history in the one before.
    earliest = entry.attempt_index - (entry.expect == "recovery")
    return "" if earliest <= attempt_index <= entry.attempt_index else OTHER_RUN


def sentence(before: Rollout, after: Rollout) -> str:
    """What became of a ledger entry, for people."""
    return f"{before.rollout_id}: {_what_became(before, after)}"


def _what_became(before: Rollout, after: Rollout) -> str:
    if after.state == "dropped":
        as_named = before.state == "dropped" or after.reason == OTHER_PROMPTS
        return f"dropped, {after.reason if as_named else 'its group started over too often'}"
    if not after.unfinished:
        return "finished, kept"
    if after.begins_anew and after.reason == BEGAN_AFTER:
        return "had not started at the snapshot"
    if after.begins_anew:
        return f"starts over, {after.reason}"
    runs = f"run {before.attempt_index} → run {after.attempt_index}"
    if after.expect == "finished":
        return f"{runs}, finished in Gym, answered at once"
    first = "first own call" if ForkedGroups.has(after) else "first call"
    where = f"after {after.expect_call}" if after.expect_call else f"before its {first}"
    return f"{runs}, continues {where}"
