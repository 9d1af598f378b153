"""A restore of our own bookkeeping: read the records, join them with Gym's part, apply. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from attrs import evolve, field, frozen

from quiesce.fsm.ports import strict
from quiesce.fsm.ports.outcome import InvariantError, Refused
from quiesce.participants.controller.costs import Note
from quiesce.participants.controller.forks import ForkedGroups
from quiesce.participants.controller.join import (
    OTHER_PROMPTS,
    ROWS_MISSING,
    GymPart,
    join,
    sentence,
)
from quiesce.participants.controller.recovery_ledger import Ledger, Totals
from quiesce.participants.controller.replay_index import ReplayIndex
from quiesce.participants.controller.rollout import Rollout, State
from quiesce.participants.controller.state import Found, Loaded, Records
from quiesce.participants.gym.protocol.merge import some
from quiesce.participants.gym.protocol.placement import home, service_of

NAMES = ("ledger", "totals", "loader", "replay")
GAVE_UP = "gave_up"  # a group of which a rollout started over too often, or cannot end well
RESTORED = "restored"  # the books were replaced since


@frozen
class Books:
    """All of the bookkeeping, as it is saved. loader: its place; None: where it is."""

    ledger: Ledger = field(factory=Ledger)
    replay: ReplayIndex = field(factory=ReplayIndex)
    loader: Mapping[str, Any] | None = None
    costs: Note = field(factory=Note)
    forks: ForkedGroups = field(factory=ForkedGroups)

    @classmethod
    def read(cls, records: Records) -> Books:
        """Raises ValueError naming what is missing or wrong."""
        for name in NAMES:
            if name not in records or (name != "ledger" and len(records[name]) != 1):
                raise ValueError(f"the controller's records must hold {name!r}")
        if not isinstance(loader := records["loader"][0], Mapping):
            raise ValueError(f"the loader's place is {loader!r}")
        ledger = Ledger.read(records["ledger"], records["totals"][0])
        replay = strict.read(ReplayIndex, records["replay"][0], "the replay index")
        costs = (records.get("costs") or [{}])[0]  # an older snapshot has none
        forks = ForkedGroups.read(records.get("forks", ()))
        return cls(ledger, replay, loader, strict.read(Note, costs, "the run's costs"), forks)

    def records(self) -> Records:
        return {
            "ledger": self.ledger.records(),
            "totals": [strict.write(self.ledger.totals)],
            "loader": [self.loader],
            "replay": [strict.write(self.replay)],
            "costs": [strict.write(self.costs)],
            **({"forks": self.forks.records()} if self.forks.made else {}),
        }


def resolve(
    books: Books,
    found: Found,
    capture: Collection[str],
    train: Collection[str],
    *,
    servers: Sequence[str],
    max_start_overs: int,
    rows_saved: bool = False,
    other_prompts: bool = False,
) -> tuple[Books, Loaded]:
    """The bookkeeping after the join, every unfinished rollout as run n+1, and what to tell the
    others. servers: the agent servers that there are now. rows_saved: the snapshot has the rows
    too, so none that it names may be missing. Raises ValueError for that, and when the ledger and
    the trainer's checkpoint do not fit (R6). other_prompts: the job goes on with another data set,
    so every untrained group is dropped (R11)."""
    totals, entries = _at_anchor(books, found.anchor_step)
    gym = GymPart.read(found.gym)
    joined = [_moved(join(entry, gym, capture, train), gym, servers) for entry in entries]
    lacking = [entry for entry in joined if entry.begins_anew and entry.reason in ROWS_MISSING]
    if rows_saved and lacking:
        raise ValueError(some(f"{entry.rollout_id}: {entry.reason}" for entry in lacking))
    given_up = {
        entry.group for entry in joined if entry.unfinished and entry.start_overs > max_start_overs
    }
    reason = GAVE_UP
    if other_prompts:
        given_up, reason = {entry.group for entry in joined if not entry.over}, OTHER_PROMPTS
        joined = [entry if entry.over else entry.anew(reason) for entry in joined]  # none is kept
    after = [_dropped(entry, reason) if entry.group in given_up else entry for entry in joined]
    if given_up:
        totals = totals.after_drop(reason, len(given_up))
    for group in {entry.group for entry in after if entry.state != "sealed"}:
        books.replay.remove(group)
    restored = evolve(books, ledger=Ledger(after, totals))
    for group in list(books.forks.points):
        books.forks.release(group, restored.ledger)
    kept = tuple(entry.rollout_id for entry in joined if not entry.unfinished)
    loaded = _loaded(entries, after, gym, kept)
    rows = dict.fromkeys((*loaded.keep_capture, *books.forks.shared_rows(after, capture)))
    return restored, evolve(loaded, keep_capture=tuple(rows))


def too_late(step: int) -> Refused:
    """For what a trainer asks of a step that it began before a restore."""
    return Refused(
        RESTORED, f"step {step} is of before the restore: go on from the checkpoint that it named"
    )


def balance(ledger: Ledger, replay: ReplayIndex, drawn: int, forked: int = 0) -> dict[str, int]:
    """The conservation equation: drawn + forked = trained + claimed + buffered + in flight +
    reserved + dropped, and ledger and replay index agree. Raises InvariantError."""
    places = ledger.places()
    if (counted := sum(places.values()) - forked) != drawn:
        raise InvariantError(f"{drawn} prompts were drawn, the ledger has {counted}: {places}")
    index = len(replay.buffered), sum(map(len, replay.claims.values()))
    if index != (places["buffered"], places["claimed"]):
        raise InvariantError(f"replay index (buffered, claimed) {index}, ledger {places}")
    return {"drawn": drawn, **({"forked": forked} if forked else {}), **places}


def _at_anchor(books: Books, anchor_step: int | None) -> tuple[Totals, list[Rollout]]:
    """Steps that the anchor contains are trained; claims of later ones are undone (R6)."""
    totals = books.ledger.totals
    anchor = totals.trained_step if anchor_step is None else anchor_step
    trained, undone = books.replay.roll_back(anchor)
    if totals.trained_step > anchor:
        raise ValueError(
            f"the ledger has trained step {totals.trained_step}, whose rows are gone, but the "
            f"trainer's checkpoint is of step {anchor}"
        )
    states: dict[str, State] = dict.fromkeys(trained, "trained")
    states |= dict.fromkeys(undone, "sealed")
    entries = [
        evolve(entry, state=states.get(entry.group, entry.state))
        for entry in books.ledger.entries()
    ]
    totals = evolve(totals, trained=totals.trained + len(trained), trained_step=anchor)
    return totals, entries


def _moved(entry: Rollout, gym: GymPart, servers: Sequence[str]) -> Rollout:
    """On the agent server that staged it; without one where it was, or at home among the replicas
    that there are now (R10)."""
    alike = [name for name in servers if service_of(name) == service_of(entry.server)]
    part = gym.of(entry.rollout_id)
    if part is not None and part["server"] in alike:
        return evolve(entry, server=part["server"])
    if entry.server in servers:
        return entry
    return evolve(entry, server=home(entry.rollout_id, alike or servers))


def _dropped(entry: Rollout, reason: str) -> Rollout:
    return evolve(entry, state="dropped", reason=reason, row_key="", rows=())


def _loaded(
    before: Sequence[Rollout], after: Sequence[Rollout], gym: GymPart, kept: tuple[str, ...]
) -> Loaded:
    begun = {entry.rollout_id: entry.reason for entry in after if entry.begins_anew}
    going_on = [entry for entry in after if entry.unfinished and not entry.begins_anew]
    continued = [entry.rollout_id for entry in going_on if entry.expect != "finished"]
    answered = [entry.rollout_id for entry in going_on if entry.expect == "finished"]
    dropped = {entry.rollout_id for entry in after if entry.state == "dropped"}
    surviving = [*continued, *answered]
    return Loaded(
        discard=tuple(sorted({*gym.rollouts(), *begun, *dropped} - {*surviving})),
        keep_capture=tuple(key for name in surviving for key in gym.rows.get(name, ())),
        keep_train=tuple(entry.row_key for entry in after if entry.held),
        continued=tuple(continued),
        answered=tuple(answered),
        started_over=begun,
        kept=kept,
        decisions=tuple(map(sentence, before, after)),
    )
