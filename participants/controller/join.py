"""Decides what happens to each rollout in a restore, by joining the ledger with Gym's part.

The saved ledger is the source of truth, and Gym's part says how far each rollout got:

    ledger      Gym's part              outcome
    not started anything                starts as run n+1
    finished    anything                retained here, and dropped in Gym
    unfinished  finished result *       gets its result at once, as run n+1
    unfinished  continuation *          continues as run n+1
    unfinished  anything else, nothing  starts over as run n+1
    unknown     anything                discarded on every server

    * It must be from the same run, and from the same server or one of its replicas, and all of its
    capture rows must be in the data plane (R10).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from attrs import evolve, field, frozen

from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.rollout import LedgerEntry
from quiesce.participants.gym.protocol.placement import service_of

# The reason of a rollout that had not started at the cut. Saved ledgers hold this text.
BEGAN_AFTER = "began after the snapshot"
# Human-readable reasons for starting over. Gym supplies further reasons as codes.
NOT_IN_GYM = "Gym has no part of it"
OTHER_RUN = "Gym's part is of another run"
OTHER_SERVER = "Gym's part is on another server"
CAPTURE_MISSING = "its token-capture rows are missing"
TRAIN_MISSING = "its training row is missing"
OTHER_PROMPTS = "other_prompts"  # A group was dropped because its prompt will not be used again.
ROWS_MISSING = (CAPTURE_MISSING, TRAIN_MISSING)


@frozen
class GymPart:
    """What the Gym servers staged, by rollout, as reported by the Gym participant's `restore`.

    Attributes:
        continuations: The agent server, run number and last model call of each unfinished rollout.
        finished: The same for each finished rollout.
        restarts: The reason for each rollout that Gym left out.
        rows: The keys of the capture rows that each history refers to.
        recover: The continuations whose sessions have to be rebuilt (L13).
    """

    continuations: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    finished: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    restarts: Mapping[str, str] = field(factory=dict)
    rows: Mapping[str, Sequence[str]] = field(factory=dict)
    recover: frozenset[str] = field(factory=frozenset, converter=frozenset)

    @classmethod
    def read(cls, facts: Mapping[str, Any]) -> GymPart:
        """Build it from the dict that the Gym participant's `restore` returned."""
        names = ("_continuations", "_finished", "_restarts", "_rows", "_recover")
        return cls(*(facts.get(name, {}) for name in names))

    def of(self, rollout_id: str) -> Mapping[str, Any] | None:
        """Return the rollout's staged result if it has one, or else its continuation, or None."""
        return self.finished.get(rollout_id) or self.continuations.get(rollout_id)

    def rollouts(self) -> set[str]:
        """Return every rollout for which some server has staged anything."""
        return {*self.continuations, *self.finished, *self.restarts, *self.rows}


def join(
    entry: LedgerEntry, gym: GymPart, capture: Collection[str], train: Collection[str]
) -> LedgerEntry:
    """Return the entry after the restore, either finished or set up for its next run.

    `expect` says what that run starts from. `capture` and `train` are the keys of the rows that
    exist. The caller must already have undone the claims of steps after the anchor (R6).
    """
    name, part = entry.rollout_id, gym.of(entry.rollout_id)
    if entry.held and entry.row_key not in train:
        return entry.anew(TRAIN_MISSING)
    if not entry.unfinished:
        # The data plane's own `reconcile` clears the rows that are not retained.
        return evolve(entry, rows=(), row_key=entry.row_key if entry.held else "")
    if entry.begins_anew:
        # Anything that Gym has belongs to a history that was already discarded and counted.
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


def mismatch(entry: LedgerEntry, server: str, attempt_index: int) -> str:
    """Return why this saved run is not the entry's history, or "" if it is."""
    if server != entry.server and service_of(server) != service_of(entry.server):
        return OTHER_SERVER
    # Until a recovery run has started, its history is saved under the previous run.
    earliest = entry.attempt_index - (entry.expect == "recovery")
    return "" if earliest <= attempt_index <= entry.attempt_index else OTHER_RUN


def sentence(before: LedgerEntry, after: LedgerEntry) -> str:
    """Return a human-readable description of what the restore did with a ledger entry."""
    return f"{before.rollout_id}: {_describe_outcome(before, after)}"


def _describe_outcome(before: LedgerEntry, after: LedgerEntry) -> str:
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
