"""Pure functions that describe how a job that crashed differs from one that did not."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Any

from quiesce.checks.differences import difference
from tests.assembled import audit
from tests.crashes.parity.done import Done, Restart
from tests.crashes.parity.played import Call
from tests.harness.processes import LATENCY_S

# The longest time that a reply is in flight, from the model through the policy server to the agent.
UNDER_WAY_S = 3 * LATENCY_S[1]


def differences(whole: Done, again: Done) -> list[str]:
    return [
        *_audited(again.found),
        *_prompts(whole.rows, again.rows),
        *_rows(whole.rows, again.rows),
        *_steps(whole, again),
        *_calls(whole.calls, again.calls),
        *_asked_again(again),
    ]


def _audited(found: Mapping[str, Any]) -> list[str]:
    """Run the audit of tests.assembled."""
    ends = [audit.Finish(**finish) for finish in found["finished"]]
    return [
        *audit.rollouts(found["drawn"], ends, found["dropped"]),
        *audit.training_rows(ends, found["rows"], found["trained"]),
        *audit.capture_rows(found["capture"], found["capture_named"]),
        *audit.leftovers(found["folders"]),
    ]


def _prompts(whole: Mapping[str, Any], again: Mapping[str, Any]) -> Iterator[str]:
    """Compare the loader's order, that is, which prompt each group received."""
    for name, row in whole.items():
        if name in again and again[name].get("prompt") != row["prompt"]:
            yield f"{name} is of prompt {again[name].get('prompt')}, not {row['prompt']}"


def _rows(whole: Mapping[str, Any], again: Mapping[str, Any]) -> Iterator[str]:
    """Compare token ids, logprobs, rewards and histories."""
    yield from (f"{name} is not trained" for name in whole.keys() - again.keys())
    yield from (f"{name} is trained, too" for name in again.keys() - whole.keys())
    for name in whole.keys() & again.keys():
        if told := difference(again[name], whole[name], f"row {name}"):
            yield told


def _steps(whole: Done, again: Done) -> Iterator[str]:
    """On policy, a step sees the same rows in every attempt, so it must give the same weights."""
    if not whole.plan.on_policy:
        return
    for step, weights in {*again.steps, *again.undone} ^ set(whole.steps):
        yield f"step {step} has weights {weights[:8]} in one of them"


def _calls(whole: Iterable[Call], again: Iterable[Call]) -> Iterator[str]:
    expected, made = {call.about for call in whole}, {call.about for call in again}
    yield from (f"the model was not asked {about!r}" for about in expected - made)
    yield from (f"the model was asked {about!r}" for about in made - expected)


def _asked_again(done: Done) -> Iterator[str]:
    """Report repeated model calls, except for turns that the restored snapshot did not contain."""
    by_turn: dict[str, list[Call]] = {}
    for call in done.calls:
        by_turn.setdefault(call.about, []).append(call)
    for about, asked in by_turn.items():
        for before, after in pairwise(asked):
            between = [restart for restart in done.restarts if _is_between(before, restart, after)]
            if not any(_was_lost(before, restart, done.drain) for restart in between):
                yield f"the model was asked {about!r} again: that turn was finished"


def _is_between(before: Call, restart: Restart, after: Call) -> bool:
    return before.asked_s < restart.restored_s and after.asked_s >= restart.crashed_s


def _was_lost(call: Call, restart: Restart, drain: str) -> bool:
    if restart.cut is None:
        return True
    if drain == "calls":  # The save waits for calls that were sent before it began.
        return call.asked_s >= restart.cut.began_s
    return call.answered_s >= restart.cut.began_s - UNDER_WAY_S
