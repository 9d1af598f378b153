"""Computes the controller's restored state from its saved records and Gym's part, without I/O.

The saved ledger is the source of truth, and Gym's part says how far each rollout got:

    ledger      Gym's part              outcome
    not started anything                starts as run n+1
    finished    anything                retained here, and dropped in Gym
    unfinished  finished result *       gets its result at once, as run n+1
    unfinished  continuation *          continues as run n+1
    unfinished  anything else, nothing  starts over as run n+1
    unknown     anything                discarded on every server

    * It must be from the same run, and from the same server or one of its replicas, and all of
    its capture rows must be in the data plane (R10).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from attrs import evolve, field, fields, frozen

from quiesce.fsm.ports.outcome import InvariantError, Refused
from quiesce.fsm.tables import ledger as table
from quiesce.participants.controller.bookkeeping import SplitRecord
from quiesce.participants.controller.costs import CostRecord
from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.ledger import (
    BEGAN_AFTER,
    LedgerEntry,
    RolloutLedger,
    Totals,
    state_after,
)
from quiesce.participants.controller.state import Found, Loaded, Records
from quiesce.participants.controller.training_queue import TrainingQueue
from quiesce.participants.data_plane.participant import ROW_MISSING
from quiesce.participants.gym.protocol.merge import join_names
from quiesce.participants.gym.protocol.placement import home, service_of
from quiesce.participants.gym.protocol.wire import NEEDS_REPAIR, capture_key
from quiesce.util import strict

# Human-readable reasons for starting over. Gym supplies further reasons as codes.
NOT_IN_GYM = "Gym has no part of it"
RUN_NOT_SAVED = "no snapshot has its earlier run"
NOT_LOGGED = "the log has no state to continue it from"
OTHER_RUN = "Gym's part is of another run"
OTHER_SERVER = "Gym's part is on another server"
CAPTURE_MISSING = "its token-capture rows are missing"
TRAIN_MISSING = "its training row is missing"
ROWS_DAMAGED = "its stored tokens are damaged"
NO_SAMPLE = "it had no sample that could be scored"
NO_TOKENS = "its replies lacked the tokens that the model server now gives"
DOUBTFUL = "an earlier release has marked it as doubtful"
UNUSABLE_ROWS = (ROWS_DAMAGED, NO_SAMPLE, NO_TOKENS)
OTHER_PROMPTS = "other_prompts"  # A group was dropped because its prompt will not be used again.
ROWS_MISSING = (CAPTURE_MISSING, TRAIN_MISSING)

REQUIRED_RECORDS = ("ledger", "totals", "loader", "replay")
# A group was dropped because a rollout started over too often or cannot succeed.
GAVE_UP = "gave_up"
RESTORED = "restored"  # A restore has replaced the state since the operation began.


@frozen
class GymPart:
    """The rollouts that the Gym servers have loaded from a snapshot, or report as missing.

    Attributes:
        continuations: The agent server, run number and last model call of each unfinished rollout.
        finished: The same for each finished rollout.
        restarts: The reason for each rollout that Gym left out.
        rows: The keys of the capture rows that each history refers to.
        recover: The continuations whose sessions have to be rebuilt.
        carried: The servers whose parts are older than the ledger, in a snapshot of 0.4.0.
        undone: The finished rollouts that continue, because they used shared state that is lost.
    """

    continuations: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    finished: Mapping[str, Mapping[str, Any]] = field(factory=dict)
    restarts: Mapping[str, str] = field(factory=dict)
    rows: Mapping[str, Sequence[str]] = field(factory=dict)
    recover: frozenset[str] = field(factory=frozenset, converter=frozenset)
    carried: frozenset[str] = field(factory=frozenset, converter=frozenset)
    undone: frozenset[str] = field(factory=frozenset, converter=frozenset)

    @classmethod
    def read(cls, facts: Mapping[str, Any]) -> GymPart:
        """Build it from the dict that the Gym participant's `restore` returned."""
        return cls(*(facts.get(f"_{each.name}", {}) for each in fields(cls)))

    def saved_run(self, rollout_id: str) -> Mapping[str, Any] | None:
        """Describe the rollout's restored result or unfinished run, or return None."""
        return self.finished.get(rollout_id) or self.continuations.get(rollout_id)

    def rollouts(self) -> set[str]:
        """Return the id of every rollout that the servers' part of the snapshot mentions."""
        return {*self.continuations, *self.finished, *self.restarts, *self.rows}


def _entry_after_restore(
    entry: LedgerEntry, gym: GymPart, capture: Collection[str], train: Collection[str]
) -> LedgerEntry:
    """Return the entry after the restore, either finished or set up for its next run.

    The returned entry's field `expect` says what that run starts from. `capture` and `train` are
    the keys of the existing per-call token rows and training rows. The caller must already have
    requeued the groups taken by training steps later than the trainer's checkpoint (R6).
    """
    name, part = entry.rollout_id, gym.saved_run(entry.rollout_id)
    if entry.needs_row and entry.row_key not in train:
        return entry.restarted(TRAIN_MISSING)
    if not entry.unfinished:
        # The data plane's own `reconcile` clears the rows that are not retained.
        return evolve(entry, rows=(), row_key=entry.row_key if entry.needs_row else "")
    if entry.starts_fresh:
        # Anything that Gym has belongs to a history that was already discarded and counted.
        return entry.restarted(BEGAN_AFTER, counted=False)
    if name in gym.restarts:
        is_excused = gym.restarts[name] in (BEGAN_AFTER, NOT_LOGGED, ROW_MISSING)
        return entry.restarted(gym.restarts[name], counted=not is_excused)
    is_carried = entry.server in gym.carried
    if is_carried and (part is None or part["attempt_index"] < entry.lineage):
        return entry.restarted(BEGAN_AFTER, counted=False)
    if part is None:
        return entry.restarted(NOT_IN_GYM)
    # Any run of the same history will do, because a carried journal is restored for a recovery.
    run = max(part["attempt_index"], entry.attempt_index) if is_carried else part["attempt_index"]
    if reason := mismatch_reason(entry, part["server"], run):
        return entry.restarted(reason)
    if any(key not in capture for key in gym.rows.get(name, ())):
        return entry.restarted(CAPTURE_MISSING)
    if name in gym.finished:
        return entry.next_run("recovery" if entry.reason == NEEDS_REPAIR else "finished")
    recovers = name in gym.recover or entry.expect == "recovery"
    return entry.next_run("recovery" if recovers else "continuation", part["last_call"])


def _restarted_if_damaged(
    entry: LedgerEntry, gym: GymPart, damaged: frozenset[str]
) -> LedgerEntry | None:
    """Return the entry for a new start, if the rollout needs one of these rows (F12.5)."""
    continues = entry.unfinished and not entry.starts_fresh
    lacks_call = continues and not damaged.isdisjoint(gym.rows.get(entry.rollout_id, ()))
    if lacks_call or (entry.needs_row and entry.row_key in damaged):
        return entry.restarted(ROWS_DAMAGED, counted=False)
    return None


def reopened(entry: LedgerEntry) -> LedgerEntry:
    """Return a rollout's entry as it was before it finished, unless it has been trained on."""
    if not entry.needs_row:
        return entry
    return evolve(entry, state="dispatched", reason="", row_key="", rows=())


def mismatch_reason(entry: LedgerEntry, server: str, attempt_index: int) -> str:
    """Return why a run that this server saved cannot continue the rollout, or "" if it can."""
    if server != entry.server and service_of(server) != service_of(entry.server):
        return OTHER_SERVER
    # Until a recovery run has started, its history is saved under the previous run.
    earliest = entry.attempt_index - (entry.expect == "recovery")
    return "" if earliest <= attempt_index <= entry.attempt_index else OTHER_RUN


def _describe_decision(before: LedgerEntry, after: LedgerEntry) -> str:
    """Return a human-readable description of what the restore did with a ledger entry."""
    return f"{before.rollout_id}: {_describe_outcome(before, after)}"


def _describe_outcome(before: LedgerEntry, after: LedgerEntry) -> str:
    """Describe a rollout's fate, given its records before and after the restore."""
    if after.state == "dropped":
        as_named = before.state == "dropped" or after.reason == OTHER_PROMPTS
        return f"dropped, {after.reason if as_named else 'its group started over too often'}"
    if not after.unfinished:
        return "finished, kept"
    if after.starts_fresh and after.reason == BEGAN_AFTER:
        return "had not started at the snapshot"
    if after.starts_fresh:
        return f"starts over, {after.reason}"
    runs = f"run {before.attempt_index} → run {after.attempt_index}"
    if after.expect == "finished":
        return f"{runs}, finished in Gym, answered at once"
    first = "first own call" if ForkedGroups.is_fork(after) else "first call"
    where = f"after {after.expect_call}" if after.expect_call else f"before its {first}"
    return f"{runs}, continues {where}"


@frozen
class ControllerState:
    """The controller's complete state, as it is saved.

    Attributes:
        loader: The loader's position, or None to leave it unchanged.
        late_steps: The steps that claimed their groups after the anchor's checkpoint was written,
            although the anchor's step number covers them (R12).
    """

    ledger: RolloutLedger = field(factory=RolloutLedger)
    queue: TrainingQueue = field(factory=TrainingQueue)
    loader: Mapping[str, Any] | None = None
    costs: CostRecord = field(factory=CostRecord)
    forks: ForkedGroups = field(factory=ForkedGroups)
    late_steps: tuple[int, ...] = ()

    @classmethod
    def read(cls, records: Records) -> ControllerState:
        """Parse saved records. Raise ValueError, naming what is missing or invalid."""
        for name in REQUIRED_RECORDS:
            if name not in records or (name != "ledger" and len(records[name]) != 1):
                raise ValueError(f"the controller's saved record {name!r} is missing or repeated")
        if not isinstance(loader := records["loader"][0], Mapping):
            raise ValueError(f"the loader's saved position must be a JSON object, not {loader!r}")
        ledger = RolloutLedger.read(records["ledger"], records["totals"][0])
        queue = strict.read(TrainingQueue, records["replay"][0], "the training queue")
        costs = (records.get("costs") or [{}])[0]  # Older snapshots have no costs.
        forks = ForkedGroups.read(records.get("forks", ()))
        late = tuple(records.get("late_steps", ()))
        if any(type(step) is not int or queue.claimed_by(step) is None for step in late):
            raise ValueError(
                "the controller's saved record 'late_steps' lists a step that has claimed no "
                f"groups: {late!r}"
            )
        return cls(
            ledger, queue, loader, strict.read(CostRecord, costs, "the run's costs"), forks, late
        )

    def records(self) -> Records:
        """Return the state as lists of JSON records by name, for a snapshot."""
        return {
            "ledger": self.ledger.records(),
            "totals": [strict.write(self.ledger.totals)],
            "loader": [self.loader],
            "replay": SplitRecord(
                {"buffered": [*self.queue.buffered]}, "claims", self.queue.claims
            ),
            "costs": [strict.write(self.costs)],
            **({"forks": self.forks.records()} if self.forks.count else {}),
            **({"late_steps": self.late_steps} if self.late_steps else {}),
        }


def resolve(
    saved: ControllerState,
    found: Found,
    capture: Collection[str],
    train: Collection[str],
    *,
    servers: Sequence[str],
    max_start_overs: int,
    rows_saved: bool = False,
    other_prompts: bool = False,
) -> tuple[ControllerState, Loaded]:
    """Return the restored state, and the decisions that the other participants must apply.

    Every unfinished rollout gets its next run number.

    Args:
        saved: The saved state. Its training queue and forks are changed in place.
        found: What the other participants restored.
        capture: The keys of the per-call token rows that exist.
        train: The keys of the training rows that exist.
        servers: The current agent servers.
        max_start_overs: How often a rollout may restart from its prompt before its group is
            dropped.
        rows_saved: Whether the snapshot includes the rows. If so, a missing row is an error.
        other_prompts: Whether the data set has changed, which drops all untrained groups.

    Raises:
        ValueError: A saved row is missing, or the ledger does not match the trainer's checkpoint
            (R6).
    """
    claims = dict(saved.queue.claims)
    totals, entries = _align_with_checkpoint(saved, found.anchor_step)
    gym, capture, train = GymPart.read(found.gym), frozenset(capture), frozenset(train)
    entries = [reopened(entry) if entry.rollout_id in gym.undone else entry for entry in entries]
    if rows_saved:
        entries = _with_unreceived_as_unsent(entries, gym, capture)
    damaged = frozenset(found.data_plane.get("_damaged", ()))
    joined = [
        _restarted_if_damaged(entry, gym, damaged)
        or _entry_after_restore(entry, gym, capture, train)
        for entry in entries
    ]
    joined = [_with_current_server(entry, gym, servers) for entry in joined]
    lacking = [entry for entry in joined if entry.starts_fresh and entry.reason in ROWS_MISSING]
    if rows_saved and lacking:
        raise ValueError(join_names(f"{entry.rollout_id}: {entry.reason}" for entry in lacking))
    dropped_groups = {
        entry.group for entry in joined if entry.unfinished and entry.start_overs > max_start_overs
    }
    reason = GAVE_UP
    if other_prompts:
        dropped_groups, reason = (
            {entry.group for entry in joined if not entry.is_closed},
            OTHER_PROMPTS,
        )
        # No result is retained.
        joined = [entry if entry.is_closed else entry.restarted(reason) for entry in joined]
    after = [
        _dropped(entry, reason) if entry.group in dropped_groups else entry for entry in joined
    ]
    if drawn := dropped_groups - {entry.group for entry in joined if entry.is_side}:
        totals = totals.after_drop(reason, len(drawn))
    for group in {entry.group for entry in after if entry.state != "sealed"}:
        saved.queue.remove(group)
    restored = evolve(saved, ledger=RolloutLedger(after, totals))
    for group in list(saved.forks.points):
        saved.forks.release(group, restored.ledger)
    finished = tuple(entry.rollout_id for entry in joined if not entry.unfinished)
    loaded = _summarize(entries, after, gym, finished)
    rows = dict.fromkeys((*loaded.keep_capture, *saved.forks.shared_rows(after, capture)))
    steps = _discarded_steps(claims, entries)
    return restored, evolve(loaded, keep_capture=tuple(rows), discarded_steps=steps)


def stale_step_error(step: int) -> Refused:
    """Return the error for an operation on a step that began before a restore."""
    return Refused(
        RESTORED, f"The job was restored during step {step}. Continue from the restored checkpoint."
    )


def check_group_counts(
    ledger: RolloutLedger, queue: TrainingQueue, drawn: int, forked: int = 0
) -> dict[str, int]:
    """Check that every group is accounted for, and return the number in each state.

    The sum drawn + forked must equal trained + claimed + buffered + in flight + reserved + dropped,
    and the ledger must agree with the training queue. Otherwise it raises `InvariantError`.
    """
    counts = ledger.count_by_state()
    if (counted := sum(counts.values()) - forked) != drawn:
        raise InvariantError(f"{drawn} prompts were drawn, but the ledger has {counted} ({counts})")
    queued = len(queue.buffered), sum(map(len, queue.claims.values()))
    if queued != (counts["buffered"], counts["claimed"]):
        raise InvariantError(
            f"the training queue has {queued[0]} buffered and {queued[1]} claimed groups, but the "
            f"ledger has {counts}"
        )
    return {"drawn": drawn, **({"forked": forked} if forked else {}), **counts}


def _align_with_checkpoint(
    saved: ControllerState, anchor_step: int | None
) -> tuple[Totals, list[LedgerEntry]]:
    """Mark steps up to the trainer's checkpoint as trained, and requeue later ones (R6)."""
    totals = saved.ledger.totals
    anchor = totals.trained_step if anchor_step is None else anchor_step
    late = tuple(
        group for step in saved.late_steps for group in saved.queue.claims.pop(str(step), ())
    )
    trained, undone = saved.queue.roll_back(anchor)
    undone, saved.queue.buffered = late + undone, late + saved.queue.buffered
    if totals.trained_step > anchor:
        raise ValueError(
            f"step {totals.trained_step} was committed and its rows were deleted, but the "
            f"trainer's checkpoint is from step {anchor}, which is too old for this snapshot"
        )
    events = dict.fromkeys(trained, table.TRAIN) | dict.fromkeys(undone, table.UNCLAIM)
    entries = [
        evolve(entry, state=state_after(entry, events[entry.group]))
        if entry.group in events
        else entry
        for entry in saved.ledger.entries()
    ]
    totals = evolve(totals, trained=totals.trained + len(trained), trained_step=anchor)
    return totals, entries


def _discarded_steps(
    claims: Mapping[str, Sequence[str]], entries: Sequence[LedgerEntry]
) -> dict[str, tuple[str, ...]]:
    """Return, by training step, the keys of the rows that the restore discards as trained on.

    `claims` has the groups that each uncommitted step had taken when the snapshot was saved.
    """
    rows = defaultdict[str, list[str]](list)
    step_of = {group: step for step, groups in claims.items() for group in groups}
    for entry in entries:
        if entry.state == "trained" and entry.group in step_of:
            rows[step_of[entry.group]].append(entry.row_key)
    return {step: tuple(keys) for step, keys in rows.items()}


def _with_unreceived_as_unsent(
    entries: Sequence[LedgerEntry], gym: GymPart, capture: Collection[str]
) -> list[LedgerEntry]:
    """Return the entries, with runs that were sent but never started marked as unsent.

    Such a run was sent just as the save paused its server. No server has saved it, and `capture`
    (the keys of stored model calls) has none of its calls.
    """
    staged, with_turns = gym.rollouts(), {key.partition("/")[0] for key in capture}
    return [
        evolve(entry, state=state_after(entry, table.REQUEUE))
        if (entry.state, entry.expect) == ("dispatched", "fresh")
        and entry.rollout_id not in staged
        and capture_key(entry.rollout_id, entry.attempt_index) not in with_turns
        else entry
        for entry in entries
    ]


def _with_current_server(entry: LedgerEntry, gym: GymPart, servers: Sequence[str]) -> LedgerEntry:
    """Return the entry with the agent server that its rollout should continue on (R10).

    That is the server that loaded its saved state, or else its previous server, or else a current
    replica that is chosen by the rollout's id.
    """
    replicas = [name for name in servers if service_of(name) == service_of(entry.server)]
    part = gym.saved_run(entry.rollout_id)
    if part is not None and part["server"] in replicas:
        return evolve(entry, server=part["server"])
    if entry.server in servers:
        return entry
    return evolve(entry, server=home(entry.rollout_id, replicas or servers))


def _dropped(entry: LedgerEntry, reason: str) -> LedgerEntry:
    """Return a copy of the entry that is marked as dropped and refers to no rows."""
    return evolve(entry, state=state_after(entry, table.DROP), reason=reason, row_key="", rows=())


def _summarize(
    before: Sequence[LedgerEntry],
    after: Sequence[LedgerEntry],
    gym: GymPart,
    finished: tuple[str, ...],
) -> Loaded:
    """Summarize a restore's decisions, given the ledger entries before and after it."""
    begun = {entry.rollout_id: entry.reason for entry in after if entry.starts_fresh}
    continuing = [entry for entry in after if entry.unfinished and not entry.starts_fresh]
    continued = [entry.rollout_id for entry in continuing if entry.expect != "finished"]
    answered = [entry.rollout_id for entry in continuing if entry.expect == "finished"]
    dropped = {entry.rollout_id for entry in after if entry.state == "dropped"}
    surviving = [*continued, *answered]
    return Loaded(
        discard=tuple(sorted({*gym.rollouts(), *begun, *dropped} - {*surviving})),
        keep_capture=tuple(key for name in surviving for key in gym.rows.get(name, ())),
        keep_train=tuple(entry.row_key for entry in after if entry.needs_row),
        continued=tuple(continued),
        answered=tuple(answered),
        started_over={name: reason for name, reason in begun.items() if reason != BEGAN_AFTER},
        kept=finished,
        not_started=tuple(name for name, reason in begun.items() if reason == BEGAN_AFTER),
        dropped={
            new.rollout_id: new.reason
            for old, new in zip(before, after, strict=True)
            if new.state == "dropped" and not old.is_closed
        },
        decisions=tuple(map(_describe_decision, before, after)),
    )
