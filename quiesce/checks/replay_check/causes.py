"""Describes why a replay differs, in the same words for all rollouts that one change affects."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from itertools import islice
from typing import Any, TypedDict

from quiesce.checks.differences import Place, difference, first_place
from quiesce.checks.replay_check.server import IssuedCall, Stop
from quiesce.checks.replay_check.verdict import (
    Act,
)
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import GIVEN_UP, STEP, Entry
from quiesce.storage.journal.request_bodies import requests_of
from quiesce.storage.journal.url_keys import masked_error, masked_result

ACT_RETURNS, ACT_RAISES, ACT_WAITS = Act("returns"), Act("raises"), Act("waits")
HASH_SEED = (
    "Only the order differs. If it comes from a set, sort it, or set the same PYTHONHASHSEED here "
    "and on the agent server."
)
BLANKED = "Journals blank credentials such as api_key and omit binary data. Send keys in headers."
TIMERS = "A sleep, a timeout or a task that was added or removed changes what a loop waits for."
RENAMED = "A journal identifies a step by its module and name, so neither may change."
_EVENT_NAMES = {GIVEN_UP: "a time limit"}
_ID = re.compile(r"(?<=/)(?!v\d+(/|$))[^/]*\d[^/]*")


class Explanation(TypedDict, total=False):
    """The fields of a `Verdict` that explain a difference."""

    cause: str
    detail: str
    hint: str
    then: Act
    now: Act


def explain_stop(history: History, stop: Stop) -> Explanation:
    """Explain why a loop diverged from its journal."""
    left = history.journal.entries[stop.matched_calls :]
    then = saved_act(history, stop.matched_calls)
    if stop.unmatched_call is not None:
        now = Act(describe(*stop.unmatched_call.kind), stop.unmatched_call.body)
        return _explain_call(stop, stop.unmatched_call, left, then, now) | Explanation(
            then=then, now=now
        )
    if stop.ended:
        cause = f"ends early, before {_mask_ids(then.what)}"
        return Explanation(cause=cause, detail=stop.detail, then=then, now=ACT_RETURNS)
    if stop.awaited is not None and stop.awaited.issued == stop.matched_calls:
        event = _EVENT_NAMES.get(stop.awaited.kind, "a reply")
        then, cause = Act(f"waits for {event}"), f"does not wait for {event} as it did"
    else:
        cause = f"waits where the saved run continued with {_mask_ids(then.what)}"
    return Explanation(cause=cause, detail=stop.detail, hint=TIMERS, then=then, now=ACT_WAITS)


def is_same_ending(history: History, result: Any, error: str | None) -> bool:
    """Compare without keys, because earlier releases kept them."""
    is_same_error = error == (history.error and masked_error(history.error))
    return is_same_error and masked_result(result) == masked_result(history.result)


def explain_ending(history: History, result: Any, error: str | None) -> Explanation:
    """Explain why a finished rollout ends differently after the same calls."""
    then, now = end_act(history.result, history.error), end_act(result, error)
    if error is not None:
        return Explanation(cause="fails in another way", detail=error, then=then, now=now)
    if history.error is not None:
        return Explanation(cause="no longer fails", then=then, now=now)
    return explain_bodies("another result", "result", then, now) | Explanation(then=then, now=now)


def saved_act(history: History, matched_calls: int) -> Act:
    """Return what the saved run did after its first `matched_calls` calls."""
    for entry, body in islice(requests_of(history.journal), matched_calls, None):
        return Act(describe(entry.server, entry.method, entry.route), body)
    return end_act(history.result, history.error) if history.finished else Act("(its history ends)")


def _explain_call(
    stop: Stop, call: IssuedCall, left: Sequence[Entry], then: Act, now: Act
) -> Explanation:
    """Explain why `call`, at which the replay stopped, does not match the saved run.

    `left` has the saved calls not yet replayed. `then` is what the saved run did at this point, and
    `now` is what the replay did.
    """
    was, new = _mask_ids(then.what), _mask_ids(now.what)
    if stop.awaited is not None and stop.matched_calls >= stop.awaited.issued:
        event = _EVENT_NAMES.get(stop.awaited.kind, "a reply")
        if left and left[0].is_kind(*call.kind):
            return Explanation(cause=f"{new} without waiting for {event}", hint=TIMERS)
        return Explanation(cause=f"an extra call: {new}, while the saved run waited for {event}")
    if not left:
        return Explanation(cause=f"an extra call at the end: {new}")
    later = next((entry for entry in left if entry.is_kind(*call.kind)), None)
    together = later is not None and (stop.awaited is None or later.number <= stop.awaited.issued)
    if together:
        return Explanation(cause=f"calls in another order: {new} before {was}", hint=HASH_SEED)
    if then.what != now.what:
        if later is not None and later.number == left[0].number + 1:
            return Explanation(cause=f"a missing call: {was}")
        if new == was:
            return Explanation(cause=f"another path or query for {new}")
        hint = RENAMED if call.kind[0] == left[0].server == STEP else ""
        return Explanation(cause=f"another call: {new} in place of {was}", hint=hint)
    if call.body is None:
        return Explanation(
            cause=f"other arguments for {new}", detail="journals have only their digest"
        )
    if then.body is None:
        return Explanation(
            cause=f"another body for {new}", detail="the saved body was not recorded"
        )
    if then.body == now.body:
        return Explanation(cause=f"another credential or binary body for {new}", hint=BLANKED)
    return explain_bodies(f"another body for {new}", "body", then, now)


def explain_bodies(cause: str, name: str, then: Act, now: Act) -> Explanation:
    """Explain how a replayed request or result (`now`) differs from the saved one (`then`).

    `cause` begins the explanation, and `name` labels the value. A hint is added if only the order
    of the words differs.
    """
    old, new = then.body or "", now.body or ""
    reordered = _words(old) != _words(new) and sorted(_words(old)) == sorted(_words(new))
    hint = HASH_SEED if reordered else ""
    try:
        before, after = json.loads(old), json.loads(new)
    except ValueError:
        return Explanation(cause=cause, hint=hint)
    if (found := first_place(after, before)) is None:
        detail = "the values are equal, but a replay compares bytes"
        return Explanation(
            cause=f"{cause}, in key order, spacing or nulls", detail=detail, hint=hint
        )
    at = f", at {_masked_json_path(found[0])}" if found[0] else ""
    return Explanation(cause=f"{cause}{at}", detail=difference(after, before, name), hint=hint)


def _words(text: str) -> list[str]:
    """Split the text into words, treating escaped newlines and tabs as spaces."""
    return re.findall(r"\w+", re.sub(r"\\[nrt]", " ", text))


def end_act(result: Any, error: str | None) -> Act:
    """Describe how a run ended, as an `Act` that raises the error or returns the result."""
    if error is not None:
        return Act(ACT_RAISES.what, error)
    return Act(ACT_RETURNS.what, json.dumps(result, sort_keys=True))


def describe(server: str, method: str, route: str, _digest: str = "") -> str:
    """Format a call for a message, such as "POST tools/step" or "step grade"."""
    return f"{STEP} {route}" if server == STEP else f"{method} {server}{route}"


def _mask_ids(what: str) -> str:
    """Strip the URL query from a call's description, and replace rollout-specific ids with `*`."""
    return _ID.sub("*", what.partition("?")[0])


def _masked_json_path(place: Place) -> str:
    """Format a JSON path with list indexes as `[*]`, such as `messages[*].content`.

    Index 0 is kept, because the first message is special: it is the system prompt or the task.
    """
    steps = (f".{at}" if isinstance(at, str) else "[*]" if at else "[0]" for at in place)
    return "".join(steps).removeprefix(".")
