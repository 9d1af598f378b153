"""Builds the journals that forks start with from a parent's history. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any

from attrs import evolve, field, frozen

from quiesce.fsm.ports.outcome import Refused
from quiesce.models.apis.api import Action, ToolCall
from quiesce.participants.data_plane.plane import Row
from quiesce.participants.gym.protocol.branching import NOT_FORKABLE
from quiesce.participants.histories.history import NO_JOURNAL, History, turns_of
from quiesce.storage.journal.journal import (
    GIVEN_UP,
    PIECE,
    REPLY,
    SHARED,
    SUPPLIED,
    Entry,
    Fork,
    Kind,
    Record,
    truncated,
)
from quiesce.storage.journal.program_journal import fork_details
from quiesce.storage.journal.recorder import RECORDERS
from quiesce.storage.journal.records import decode_journal, encode_journal
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.seeds import derived_seed, new_seed
from quiesce.util.json_values import json_of, mapping
from quiesce.util.reply import Reply, call_number


@frozen(kw_only=True)
class ForkPoint:
    """The starting state for the forks of one rollout at one turn.

    It is JSON data, so that a snapshot can hold it.

    Attributes:
        journal: The parent's journal, up to the next model call.
        asked: Whether that call is the journal's last entry.
        replies: For each fork, the content type and body that it receives for that call, or None.
        rows: The keys of the parent's token-capture rows.
        sessions: The parent's sessions by service, with None for those that are not available.
    """

    parent: str
    turns: int
    task: dict[str, Any] = field(repr=False)
    journal: dict[str, Any] = field(repr=False)
    asked: bool
    replies: tuple[tuple[str, str] | None, ...] = field(repr=False)
    rows: tuple[str, ...]
    sessions: dict[str, Any] = field(repr=False)
    seed: str

    @classmethod
    def of(cls, parent: History, turn: int | None, actions: Sequence[Action | None]) -> ForkPoint:
        """Build the fork point from the parent's history.

        Args:
            turn: How many of the parent's turns the forks share, or None for all finished turns.
            actions: One action for each fork.

        Raises:
            ValueError: The turn or an action is invalid.
            Refused: The parent cannot be forked. The code is `not_forkable`.
        """
        check_forkable(parent, "loop")
        name, turns, turn = parent.rollout_id, turns_of(parent.journal), shared_turns(parent, turn)
        next_call = turns[turn] if turn < len(turns) else _next_model_call(parent.journal, turns)
        journal = _up_to(parent.journal, next_call)
        if journal.kind == "program" and next_call is None and turns:
            # Its last save point is at that call, so each fork runs the turn's tools itself.
            journal = truncated(journal, turns[-1].number, 0)
        services = {e.server: None for e in parent.journal.entries if e.revision is not None}
        return cls(
            parent=name,
            turns=turn,
            task=parent.task or {},
            journal=encode_journal(journal),
            asked=next_call is not None,
            replies=tuple(_replies(name, turn, journal if next_call else None, actions)),
            rows=tuple(entry.row for entry in turns[:turn] if entry.row),
            sessions={service: parent.sessions.get(service) for service in services},
            seed=new_seed(),
        )

    def inherited_history(self, rollout_id: str, index: int) -> dict[str, Any]:
        """Return the recorded calls and tool sessions with which fork number `index` starts.

        They are sent to its agent server as `RunRequest.past`.
        """
        record, supplied = decode_journal(self.journal), self.replies[index]
        if supplied is None and record.kind != "program":  # which resumes at its open call
            record = _before_next_seed(record, len(record.entries) - self.asked)
        entries = [_inherited(entry, rollout_id) for entry in record.entries]
        if supplied is not None:
            reply = Reply(200, (("content-type", supplied[0]), SUPPLIED), supplied[1].encode())
            entries[-1] = evolve(entries[-1], outcome=reply, no_turn=True)
        # Switch to the fork's own seed at the first event where that changes no shared call.
        delivered, issued = len(record.events), record.events[-1].issued if record.events else 0
        seed = derived_seed(self.seed, index)
        fork = Fork(self.parent, self.turns, delivered + (issued < len(entries)), seed)
        record = evolve(
            record,
            entries=tuple(entries),
            suspects="",
            addresses=tuple(address._replace(attempt_index=0) for address in record.addresses),
            forks=(*(earlier for earlier in record.forks if earlier.event <= delivered), fork),
        )
        return {"journal": encode_journal(record), "sessions": self.sessions}

    def keys(self, rollout_id: str) -> tuple[str, ...]:
        """Return the keys under which this fork stores its copies of the parent's token rows."""
        return tuple(_shared_key(key, rollout_id) for key in self.rows)

    def copies(self, rollout_id: str, rows: Mapping[str, Row]) -> dict[str, Row]:
        """Return the parent's shared rows that are present in `rows`, under this fork's keys.

        Each rollout owns the rows that bear its name, and they are deleted with it.
        """
        return {_shared_key(key, rollout_id): rows[key] for key in self.rows if key in rows}


def actions_for(n: int | None, actions: Sequence[Action | None] | None) -> list[Action | None]:
    """Return one action for each fork from the caller's arguments, or raise ValueError."""
    if isinstance(actions, str | Mapping | ToolCall):
        raise ValueError("actions must be a list with one action for each fork. Write [action].")
    listed = list[Action | None]([None] * (1 if n is None else n) if actions is None else actions)
    if not listed or n not in (None, len(listed)):
        raise ValueError(
            f"Cannot fork with n={n!r} and {len(listed)} actions. Pass n >= 1, or one action for "
            "each fork. If you pass both, n must equal the number of actions."
        )
    return listed


def check_forkable(parent: History, kind: Kind) -> None:
    """Raise `Refused` unless rollouts of this kind can continue the parent's history."""
    recorder, journal = RECORDERS[parent.journal.kind], parent.journal
    if journal == NO_JOURNAL:
        why = (
            "Its calls were not saved, or the archive's limit has deleted them. "
            "Set keep_rollouts, or raise that limit, to fork finished rollouts."
        )
    elif (journal.kind == "local") != (kind == "local"):
        how = "quiesce.local.play(..., parent=...)" if kind == "loop" else "a Job or a Runner"
        why = f"Fork {recorder.rollouts} with {how}."
    elif journal.kind == "program" and not any(map(fork_details, journal.entries)):
        why = (
            "It has no retained save point. A program gets one at each model call with "
            "forkable=True, or with a ProgramServer's keep_save_points."
        )
    elif not journal.task:
        why = "Its task was not recorded, because of record_requests=False or an older release."
    else:
        return
    raise Refused(NOT_FORKABLE, f"Cannot fork {parent.rollout_id}. {why}")


def shared_turns(parent: History, turn: int | None) -> int:
    """Return how many turns a fork at `turn` shares with its parent, or raise ValueError."""
    turns = parent.turns
    if turn is None:
        return turns
    if isinstance(turn, bool) or turn not in range(turns + 1):
        raise ValueError(
            f"{parent.rollout_id} has {turns} finished turns, so turn cannot be {turn!r}."
        )
    return int(turn)


def _next_model_call(journal: Record, turns: Sequence[Entry]) -> Entry | None:
    """Return the model call after the last turn: one that is in flight, or else one that failed."""
    later = [e for e in journal.entries[turns[-1].number if turns else 0 :] if e.call]
    waited_for = (e for e in later if e.outcome is None and not e.abandoned)
    failed = (e for e in later if e.method == "POST" and not (e.outcome and e.outcome.good))
    return next(chain(waited_for, failed), None)


def _before_next_seed(journal: Record, issued: int) -> Record:
    """Keep the journal's first `issued` calls, so that a fork draws its own next sampling seed.

    The time before the next call is dropped too. The parent may have drawn its seed in that time.
    """
    delivered = len(journal.events)
    while delivered and journal.events[delivered - 1].issued >= issued:
        if journal.events[delivered - 1].kind in (REPLY, PIECE, GIVEN_UP):
            break
        delivered -= 1
    return truncated(journal, issued, delivered)


def _up_to(journal: Record, next_call: Entry | None) -> Record:
    """Return the journal as it was just after the loop made the call `next_call`, or all of it."""
    if next_call is None:
        return truncated(journal, len(journal.entries), len(journal.events))
    delivered = sum(event.issued < next_call.number for event in journal.events)
    before = truncated(journal, next_call.number - 1, delivered)
    open_again = evolve(next_call, outcome=None, row=None, no_turn=False, abandoned=False)
    return evolve(before, entries=(*before.entries, open_again))


def _replies(
    name: str, turn: int, journal: Record | None, actions: Sequence[Action | None]
) -> list[tuple[str, str] | None]:
    """Turn each action, a reply that the user chose for a fork, into (content type, body).

    Each stands in for the model's response to the last call in `journal`. An action of None gives
    None, so that fork calls the model. `name` and `turn` identify the parent in error messages.
    """
    if all(action is None for action in actions):
        return [None] * len(actions)
    if journal is None:
        raise ValueError(
            f"{name} made no model call for turn {turn + 1}, so an action has nothing to answer. "
            "Fork at an earlier turn, or without actions."
        )
    # This is imported here because it needs httpx, which `import quiesce` does not load.
    from quiesce.models.apis.scripted import response_to

    *_, (entry, body) = requests_of(journal)
    request, path = mapping(json_of((body or "").encode())), entry.route.partition("?")[0]
    if details := fork_details(entry):
        request = details.reply_format

    def reply(action: Action) -> tuple[str, str]:
        """Return the content type and body of a model response that carries this action."""
        calls = action if isinstance(action, list | tuple) else [action]
        if not (isinstance(action, str | Mapping) or all(type(call) is ToolCall for call in calls)):
            raise ValueError(
                f"An action must be a text, ToolCalls or a complete reply, not {action!r:.80}"
            )
        response = response_to(path, request, action, call_number(entry.call or ""), tokens=False)
        return response.headers["content-type"], response.text

    return [None if action is None else reply(action) for action in actions]


def _inherited(entry: Entry, rollout_id: str) -> Entry:
    """Return a parent's journal entry as the fork `rollout_id` stores it."""
    row = entry.row and _shared_key(entry.row, rollout_id)
    # A session that was only read (revision 0) does not exist, so a snapshot must not look for it.
    return evolve(entry, attempt_index=0, row=row, revision=entry.revision or None)


def _shared_key(key: str, rollout_id: str) -> str:
    """Return the key under which the fork `rollout_id` stores its copy of a parent's token row.

    For example, `parent-a1/call-3` becomes `child/shared-3`.
    """
    return f"{rollout_id}/{SHARED}{key.rpartition('-')[2]}"
