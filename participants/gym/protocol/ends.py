"""The ways in which a run can end, and which model errors count as outages (W50)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, Literal

from attrs import field, frozen

from quiesce.fsm.ports.outcome import QuiesceError
from quiesce.fsm.ports.parsing import check_choice

Cause = Literal["sandbox", "tool_server", "model_server"]
End = Literal["result", "agent_error", Cause]
# Why a run has no result. `End` calls all but the outages "agent_error".
ErrorKind = Literal[
    "agent_error", "timeout", "crash", "task_error", "setup_error", "bad_result", "lost", Cause
]
AGENT_ERROR: Final = "agent_error"  # The agent raised.
TIMEOUT: Final = "timeout"  # It exceeded its time limit.
CRASH: Final = "crash"  # It killed its worker or its sandbox, as by exhausting the memory.
TASK_ERROR: Final = "task_error"  # This task cannot be played, although others can.
BAD_RESULT: Final = "bad_result"  # What the agent returned cannot be stored.
LOST: Final = "lost"  # The trainer has given it up, because its servers kept failing.
SETUP_ERROR: Final = "setup_error"  # No task can be played until a person repairs something.
SANDBOX: Final = "sandbox"
TOOL_SERVER: Final = "tool_server"
MODEL_SERVER: Final = "model_server"
OUTAGES: Mapping[Cause, str] = {
    SANDBOX: "the sandbox failed",
    TOOL_SERVER: "a tool server failed",
    MODEL_SERVER: "the model server failed",
}
HEADER = "x-quiesce-outage"  # in a tool's reply; its value is a `Cause`

# The delay after each attempt of a call. They add up to about a minute, which is how long a server
# takes to restart.
RETRY_PAUSES_S = (0.05, 0.1, 0.2, 0.5, *[1.0] * 55, None)

_REQUEST_STATUSES = frozenset({400, 413, 415, 422})
# Servers and gateways report a context overflow with any status, including 500.
_OVERFLOW = re.compile(
    r"context.?(length|window|size)|maximum (model|context) length|max_model_len"
    r"|(prompt|input) is too long|(exceeds?|longer than) the [\w' ]{0,20}context",
    re.IGNORECASE,
)
# Some servers also return 400 for their own failures.
_SERVER_FAULT = re.compile(
    r"engine.?(core.?)?(is.)?dead|out of memory|overloaded|shutting down|loading model"
    r"|(request|generation) (is |was )?aborted|background loop has errored",
    re.IGNORECASE,
)
# An error inside a stream arrives with the stream's status. Its real status is in its body.
_REQUEST_KIND = re.compile(
    r'"(code|status|status_code)": ?"?(400|413|415|422)\b'
    r'|"(type|code|error_type)": ?"(invalid_(request|prompt)|bad.?request|validation)',
    re.IGNORECASE,
)


@frozen
class RunError:
    """Why a run has no result.

    Attributes:
        message: Text for people. No decision depends on it.
        frames: Where the agent's exception was raised, in the form of a traceback.
    """

    kind: ErrorKind
    message: str
    frames: str = field(default="", repr=False)

    @classmethod
    def of_outage(cls, cause: Cause, detail: str) -> RunError:
        return cls(cause, str(Outage(cause, detail)))


class RunFailed(QuiesceError):
    """Raised around an agent by quiesce's own code, to end the run with this kind of error."""

    def __init__(self, kind: ErrorKind, message: str) -> None:
        super().__init__(message)
        self.error = RunError(kind, message)


class Outage(QuiesceError):
    """Raise this in a loop, a step or a reward if the infrastructure failed, and not the agent.

    Args:
        cause: What failed: "sandbox", "tool_server" or "model_server".
        detail: What happened, for the trainer's log.
    """

    def __init__(self, cause: Cause, detail: str = "") -> None:
        check_choice("cause", cause, Cause)
        super().__init__(f"{OUTAGES[cause]}: {detail or 'no reason was given'}")
        self.cause, self.detail = cause, detail


def describe_timeout(timeout_s: float | None) -> str:
    return f"TimeoutError: The rollout took more than {timeout_s:g} s."


def end_of(error: str | None) -> End:
    """Classify an error that was stored without its kind, by the prefix that `Outage` gives it."""
    if error is None:
        return "result"
    for cause, words in OUTAGES.items():
        if error.startswith(f"{words}: "):
            return cause
    return "agent_error"


def caused_by_request(status: int, error: str) -> bool:
    """Return whether a healthy model server would give the same error for the same request.

    Args:
        status: The HTTP status of the reply that has the error.
        error: The reply's body, or the error in it.
    """
    if _OVERFLOW.search(error):
        return True
    if _SERVER_FAULT.search(error):
        return False
    return status in _REQUEST_STATUSES or (status < 400 and bool(_REQUEST_KIND.search(error)))
