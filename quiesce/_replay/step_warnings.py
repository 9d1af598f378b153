"""Warns of the mistakes in a recorded step that would otherwise change a sample in silence."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import Context
from functools import partial
from typing import Any

from quiesce._replay import call_inputs
from quiesce._replay.step_values import CHANGED_TYPE
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import BadValue
from quiesce.storage.journal.journal import Failure
from quiesce.storage.journal.reply import Reply

log = logger("quiesce.gym.agent")

CHANGED = (
    "The arguments, object or closure of the step %s changed during its call. A restore skips "
    "the step, and so loses that change. If the agent or its reward reads it later, the sample is "
    "WRONG after a crash. Return the new values from the step and apply them outside it, or do not "
    "make this function a step."
)
NOT_JSON = (
    "The step %s returned a value that is not JSON, so it raises StepFailed. A framework may show "
    "that error to the model as the tool's result. Use `@step(exact=True)`, or return dicts, "
    "lists, texts and numbers."
)
CONVERTED = (
    "The step %s returned %s, which its caller gets as JSON reads it. That can change a reward. "
    "Use `@step(exact=True)` to get the function's own values and exceptions."
)
_warned: set[tuple[str, str]] = set()


@contextlib.contextmanager
def watching(name: str, call: partial[Any]) -> Iterator[None]:
    """Warn if what the step was given changes within the block."""
    if (CHANGED, name) in _warned:
        yield
        return
    before = call_inputs.state_of_step(call)
    yield
    if call_inputs.state_of_step(call) != before:
        _warn_once(CHANGED, name)


def check_outcome(name: str, outcome: Reply | Failure) -> None:
    if isinstance(outcome, Failure) and outcome.kind == BadValue.__name__:
        _warn_once(NOT_JSON, name)
    elif isinstance(outcome, Reply) and (changed := dict(outcome.headers).get(CHANGED_TYPE)):
        _warn_once(CONVERTED, name, changed)


def _warn_once(message: str, name: str, *details: str) -> None:
    if (message, name) not in _warned:
        _warned.add((message, name))
        # Logging reads the clock, which must not be the rollout's.
        Context().run(log.warning, message, name, *details)
