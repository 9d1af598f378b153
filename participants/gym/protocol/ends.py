"""The ways in which a run can end (W50)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

from attrs import field, frozen

from quiesce.util.errors import QuiesceError
from quiesce.util.parsing import check_choice

Cause = Literal["sandbox", "tool_server", "model_server"]
End = Literal["result", "agent_error", Cause]
# Why a run has no result. `End` calls all but the outages "agent_error".
ErrorKind = Literal[
    "agent_error",
    "timeout",
    "max_turns",
    "crash",
    "task_error",
    "setup_error",
    "bad_result",
    "uncaptured",
    "lost",
    Cause,
]
AGENT_ERROR: Final = "agent_error"  # The agent raised.
TIMEOUT: Final = "timeout"  # It exceeded its time limit.
MAX_TURNS: Final = "max_turns"  # It called the model after its last turn.
LIMITS = (TIMEOUT, MAX_TURNS)  # Such a failure is always the policy's own, and final.
CRASH: Final = "crash"  # It killed its worker or its sandbox, as by exhausting the memory.
TASK_ERROR: Final = "task_error"  # This task cannot be played, although others can.
BAD_RESULT: Final = "bad_result"  # What the agent returned cannot be stored.
UNCAPTURED: Final = "uncaptured"  # Its tokens may lack a model call, or have another rollout's.
LOST: Final = "lost"  # The trainer has given it up, because its servers kept failing.
SETUP_ERROR: Final = "setup_error"  # No task can be played until a person repairs something.
# The key with which a result asks not to be scored or trained on, and the `end` of its row.
LEFT_OUT: Final = "left_out"
SANDBOX: Final = "sandbox"
TOOL_SERVER: Final = "tool_server"
MODEL_SERVER: Final = "model_server"
OUTAGES: Mapping[Cause, str] = {
    SANDBOX: "the sandbox failed",
    TOOL_SERVER: "a tool server failed",
    MODEL_SERVER: "the model server failed",
}
RESULT_ENDS = ("result", LEFT_OUT)  # the ends of the rows whose agent has returned a result
HEADER = "x-quiesce-outage"  # in a tool's reply; its value is a `Cause`
CULPRIT = "x-quiesce-culprit"  # in place of a tool's reply; its value is TIMEOUT or CRASH
SUSPECT = "x-quiesce-suspect"  # in a refusal: only this rollout executed when the tool died

# The delay after each attempt of a call. They add up to about a minute, which is how long a server
# takes to restart.
RETRY_PAUSES_S = (0.05, 0.1, 0.2, 0.5, *[1.0] * 55, None)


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


def is_left_out(result: object) -> bool:
    """Return whether an agent's result has a reason, or True, under the key `left_out`."""
    reason = result.get(LEFT_OUT) if isinstance(result, Mapping) else None
    return reason is True or (isinstance(reason, str) and reason != "")


def end_with(result: object) -> str:
    """Return the `end` in the row of a rollout that has returned this result."""
    return LEFT_OUT if is_left_out(result) else "result"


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
