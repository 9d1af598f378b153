"""Builds the journal from which a finished rollout is scored again. No I/O."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any

from attrs import evolve

from quiesce.models.trained_models import TrainedModels, model_of
from quiesce.participants.histories.forking import ForkPoint
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import REPLY, Entry, Record, as_unused, truncated
from quiesce.storage.journal.records import encode_journal
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.saved_calls import has_tool_results, is_model_call
from quiesce.storage.journal.unrecorded import EVENT, Unrecorded
from quiesce.util.json_values import json_of, mapping


def until_last_reply(
    history: History,
    task: Mapping[str, Any],
    trained: TrainedModels,
    *,
    reruns_tools: bool,
    is_outdated: Callable[[Entry], bool],
) -> tuple[dict[str, Any], bool]:
    """Return a `RunRequest.past` that ends with the policy's last reply.

    The answers of judges that follow it remain, so that equal requests are not paid for twice.
    A call that `is_outdated` is made again wherever it is, unless it is the policy's.

    Returns:
        The value of `past`, and whether it has results of tools or steps.

    Raises:
        Refused: The rollout is a program's, and has no retained save point.
    """
    history = evolve(history, journal=evolve(history.journal, task=json.dumps(task)))
    journal = history.journal
    if journal.kind == "program":
        return ForkPoint.of(history, None, [None]).inherited_history(history.rollout_id, 0), False
    turns = {entry.number for entry in _policy_calls(journal, trained)}
    outdated = {entry.number for entry in journal.entries if is_outdated(entry)} - turns
    issued = max(turns, default=0)
    for entry in journal.entries[issued:]:
        is_answer = is_model_call(entry) and entry.outcome and entry.outcome.good
        if not is_answer or entry.number in outdated:
            break
        issued += 1
    journal = truncated(journal, issued, _events_needed(journal, issued))
    if reruns_tools:
        outdated |= {entry.number for entry in journal.entries if not is_model_call(entry)}
    if reruns_tools or any(number <= issued for number in outdated):
        entries = (as_unused(one) if one.number in outdated else one for one in journal.entries)
        reason = Unrecorded(EVENT, "executes its tools again for a new score")
        journal = evolve(journal, entries=tuple(entries), unrecorded=(*journal.unrecorded, reason))
    return {"journal": encode_journal(journal)}, has_tool_results(journal)


def repeats_every_turn(replayed: Record, recorded: Record, trained: TrainedModels) -> bool:
    """Return whether a replay has made all the calls to the policy that the recording has."""
    turns = {entry.number for entry in _policy_calls(recorded, trained) if entry.committed}
    return turns <= {entry.number for entry in replayed.entries if entry.committed}


def models_called(history: History) -> set[str]:
    """Return the names by which the agent has asked for the model in its turns."""
    return {
        _model_in(body) or model_of(history.rows.get(entry.row or ""))
        for entry, body in requests_of(history.journal)
        if entry.committed
    }


def _model_in(body: str | None) -> str:
    return model_of(mapping(json_of((body or "").encode())))


def _policy_calls(journal: Record, trained: TrainedModels) -> list[Entry]:
    """Return the calls to the model under test, which the run itself may not have named."""
    calls = [e for e in journal.entries if e.call and e.method == "POST" and not e.other_model]
    if not trained.names or journal.kind == "program":
        return calls
    models = {entry.number: _model_in(body) for entry, body in requests_of(journal) if entry.call}
    return [entry for entry in calls if trained.includes(models[entry.number])]


def _events_needed(journal: Record, issued: int) -> int:
    """Return how many events lead to the outcomes of the first `issued` calls.

    Later ones are the grader's, such as the timer that ended a slow one. They are needed only if
    the agent gave up on a call, because a timer has then decided that call's outcome.
    """
    events = [event for event in journal.events if event.issued <= issued]
    if not any(entry.abandoned and not entry.unused for entry in journal.entries[:issued]):
        while events and events[-1].kind != REPLY:
            events.pop()
    return len(events)
