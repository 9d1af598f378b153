"""Each cause of failure, and what it must lead to. The manual's table is made from these rows."""

from typing import NamedTuple

STOPS = "stops"


class Cause(NamedTuple):
    """`does` is what `troubled_agent` does. `words` must be in the error."""

    blame: str
    example: str
    does: str
    end: str
    words: str = ""

    @property
    def is_resampled(self):
        return self.end in ("agent_error", "crash", "task_error")


CAUSES = [
    Cause("Try later", "The model has a rate limit", "limited", "result"),
    Cause("Try later", "A judge is overloaded", "busy_judge", "result"),
    Cause("The set-up", "The key is revoked", "bad_key", STOPS, "Incorrect API key"),
    Cause("The set-up", "The account is empty", "no_credit", STOPS, "credit balance"),
    Cause("The set-up", "A bug fails every task alike", "bug", STOPS, "KeyError"),
    Cause(
        "This task", "A prompt is too long, and the agent raises", "overflow", "task_error", "400"
    ),
    Cause("The agent", "It raises", "raises", "agent_error", "JSONDecodeError"),
    Cause("The agent", "It waits beyond `timeout_s`", "waits", "timeout", "TimeoutError"),
    Cause("The agent", "It blocks its worker beyond `timeout_s`", "blocks", "timeout", "Timeout"),
    Cause("The agent", "It kills its worker", "dies", "crash"),
]


def table():
    rows = [
        '| Whose fault | Example | By default | In a training step with `on_error="retry"` |',
        "| --- | --- | --- | --- |",
    ]
    for cause in CAUSES:
        outcome = {
            "result": "The call waits, and the rollout keeps its turns",
            STOPS: "The job stops, and keeps the turns for after the repair",
        }.get(cause.end, f"It ends as `{cause.end}`, with its tokens")
        default = "It starts over" if cause.is_resampled else "The same"
        if cause.does == "bug":
            default = "The job stops"
            outcome = "A run stops, and keeps the turns. A `Job` stops only if there were no turns"
        rows.append(f"| {cause.blame} | {cause.example} | {outcome} | {default} |")
    return "\n".join(rows) + "\n"
