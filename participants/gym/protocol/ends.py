"""The ways in which a rollout can end (W50).

An outage is encoded as a prefix of `RunReply.error`, not as a key of its own. So a trainer that
does not know about outages can still parse the reply, and sees that it has no result.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

from quiesce.fsm.ports.outcome import QuiesceError
from quiesce.fsm.ports.parsing import check_choice

Cause = Literal["sandbox", "tool_server", "model_server"]
End = Literal["result", "agent_error", Cause]
SANDBOX: Final = "sandbox"
TOOL_SERVER: Final = "tool_server"
MODEL_SERVER: Final = "model_server"
OUTAGES: Mapping[Cause, str] = {
    SANDBOX: "the sandbox failed",
    TOOL_SERVER: "a tool server failed",
    MODEL_SERVER: "the model server failed",
}
HEADER = "x-quiesce-outage"  # in a tool's reply; its value is a `Cause`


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


def end_of(error: str | None) -> End:
    """Classify a run's end by its `RunReply.error`."""
    if error is None:
        return "result"
    for cause, words in OUTAGES.items():
        if error.startswith(f"{words}: "):
            return cause
    return "agent_error"
