"""Converts local histories to and from `quiesce.rollouts.History`, and starts forks from those."""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
from attrs import evolve

from quiesce.fsm.ports.outcome import Refused
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.histories.forking import check_forkable, shared_turns
from quiesce.participants.histories.history import History, turns_of
from quiesce.participants.local import pickles
from quiesce.participants.local.history import Label, LocalHistory
from quiesce.storage.journal.inert_pickle import json_of_pickle
from quiesce.storage.journal.journal import SHARED, Fork, Resumption
from quiesce.storage.journal.session_state import SessionStates


def exported(history: LocalHistory, **fields: Any) -> History:
    """Convert a local rollout's history to a public `History`, with `fields` as extra arguments."""
    labels = {key: history.labels.get(key, Label()) for key in history.calls}
    return History(
        rollout_id=history.name, run=history.restores, journal=history.journal,
        rows=msgspec.to_builtins(labels), sessions=msgspec.to_builtins(history.states), **fields,
    )  # fmt: skip


def imported(history: History, empty: LocalHistory) -> LocalHistory:
    """Convert a public `History` to a local one, with the rollout name and task of `empty`."""
    states = msgspec.convert(history.sessions, dict[str, SessionStates])
    labels = msgspec.convert(history.rows, dict[str, Label])
    return evolve(empty, journal=history.journal, states=states, labels=labels)


def readable_result(result: Any) -> Any:
    """Return a loop's result, which may be any object, as JSON data."""
    try:
        return json_of_pickle(pickles.dumps(result, {}))
    except Exception:  # noqa: BLE001  user classes may raise anything
        return f"[a {type(result).__qualname__} that cannot be pickled]"


def forked(parent: History, turn: int | None, empty: LocalHistory) -> LocalHistory:
    """Return a fork's initial history: the parent's calls before its turn `turn + 1`.

    If `turn` is None, all calls are copied. `empty` supplies the fork's name and task.

    Raises:
        ValueError: The parent has no such turn, or was read without its policy versions.
        Refused: The parent cannot be forked.
    """
    check_forkable(parent, "local")
    turn, turns = shared_turns(parent, turn), turns_of(parent.journal)
    if turns and not parent.rows:
        raise ValueError(
            f"The history of {parent.rollout_id} lacks its policy versions. Read it with "
            "quiesce.rollouts.read(..., forkable=True)."
        )
    count = turns[turn].number - 1 if turn < len(turns) else len(parent.journal.entries)
    entries = tuple(
        evolve(entry, row=f"{empty.name}/{SHARED}{entry.number}")
        for entry in parent.journal.entries[:count]
    )
    earlier = (fork._replace(turns=min(fork.turns, turn)) for fork in parent.journal.forks)
    journal = evolve(
        empty.journal, entries=entries, forks=(*earlier, Fork(parent.rollout_id, turn, 0, "")),
        resumptions=(Resumption("forked", turn),),
    )  # fmt: skip
    complete = imported(parent, empty)
    calls = Counter(entry.server for entry in entries if not entry.abandoned)
    states = {
        name: saved.up_to(calls[name]) for name, saved in complete.states.items() if calls[name]
    }
    keys = complete.labels.keys() & {entry.digest for entry in entries}
    labels = {key: evolve(complete.labels[key], restores=0) for key in keys}
    return evolve(empty, journal=journal, states=states, labels=labels)


def fork_diverged_error(history: LocalHistory, why: str) -> Refused:
    """Return the error for a fork whose loop does not follow its saved history."""
    fork = history.journal.forks[-1]
    return Refused(
        NOT_FORKABLE,
        f"Cannot fork {fork.parent} at turn {fork.turns} as {history.name}: {why}. Give the fork "
        "its parent's task and loop, and make each random environment `checkpointed`.",
    )
