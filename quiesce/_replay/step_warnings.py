"""Warns if JSON changes or refuses the result of a recorded step."""

from __future__ import annotations

from contextvars import Context

from quiesce._replay.step_values import CHANGED_TYPE
from quiesce.fsm.ports.logs import logger
from quiesce.fsm.ports.outcome import BadValue
from quiesce.storage.journal.journal import Failure
from quiesce.storage.journal.reply import Reply

log = logger("quiesce.gym.agent")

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
