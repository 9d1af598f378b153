"""What the crashes of a drill did to its rollouts and their results."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

from attrs import field, frozen

from quiesce.checks.reruns import (
    RerunDifference,
    first_rerun_difference,
    kept_turns,
    why_run_again,
)
from quiesce.monitoring.forecast import START_OVER, Forecast, ForecastReason
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.forecast import REPEAT_EFFECTS, RUN_AGAIN
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.unrecorded import side_effect
from quiesce.util.logs import plain

EFFECTS_REMEDY = (
    "A repeated effect can change a reward, so such results are marked in repeated_effects. It is "
    "harmless if each run works in a new temporary folder. A sandbox (--image) restores files."
)


class Interruption(enum.Enum):
    """How and where a drill interrupts rollouts, in the order in which it does."""

    END = "SIGKILL as the agent returns"
    MODEL_CALL = "SIGKILL at a model call"
    TOOL_CALL = "SIGKILL inside a tool call or step"
    SIGTERM = "SIGTERM"


@frozen
class Crash:
    """One rollout that was killed and restored.

    Attributes:
        task: The index of its task.
        saved: Its history in the snapshot.
        turns: How many replies it had when it was killed.
        reply: How it ended after the restore.
        start_over_reason: The code for why it started over, or "".
        lost_reply: The result that the killed run was about to return, if it had one, and if
            the agent has read no clock.
    """

    interruption: Interruption
    task: int
    saved: History
    turns: int
    reply: wire.RunReply
    start_over_reason: str
    lost_reply: wire.RunReply | None

    @cached_property
    def journal(self) -> Record:
        """Its journal at the end."""
        return History.of_reply(self.reply).journal

    @property
    def kept_turns(self) -> int:
        return kept_turns(self.saved.journal, self.journal)

    @property
    def difference(self) -> RerunDifference | None:
        # After a start-over or a return to a save point, new replies change the requests.
        if wire.RAN_AGAIN not in self.reply.resumptions:
            return None
        return first_rerun_difference(self.saved.journal, self.journal)

    @property
    def loses_work(self) -> bool:
        """Whether it lost a reply, or would have lost one had it been killed a turn later."""
        return bool(self.start_over_reason or self.kept_turns < self.turns or self.difference)

    @property
    def is_complete_replay(self) -> bool:
        """Whether its journal had all that the lost result may depend on, even ids."""
        return self.lost_reply is not None and self.outcomes().keys() <= {REPEAT_EFFECTS}

    def outcomes(self) -> dict[str, str]:
        """Return each way in which it did more than continue, with the reason."""
        resumptions = self.reply.resumptions
        found = {}
        if self.start_over_reason:
            found[START_OVER] = wire.describe_reason(self.start_over_reason)
        elif wire.RAN_AGAIN in resumptions:
            found[RUN_AGAIN] = why_run_again(self.saved.journal, self.journal)
        elif "handed_off" in resumptions:
            found[RUN_AGAIN] = "its program was not replayed, so a new one got its conversation"
        elif self.kept_turns < self.turns:
            found[RUN_AGAIN] = "it went back to an earlier state of its sandbox or tool"
        if wire.REPEATED_EFFECTS in resumptions:
            found[REPEAT_EFFECTS] = f"an agent loop {side_effect(self.journal.unrecorded)}"
        return found


@frozen
class DrillReport:
    """The result of a drill. Print it to see what each kind of crash did.

    Attributes:
        failures: For each task's index, the lines that say which crash has changed its result.
        doubts: Why a task's results cannot be compared, by its index.
    """

    crashes: Sequence[Crash] = field(repr=False)
    failures: Mapping[int, Sequence[str]]
    doubts: Mapping[int, str]

    @property
    def has_failed(self) -> bool:
        """Whether a crash has changed a result or lost a reply."""
        return any(self.failures.values()) or any(crash.loses_work for crash in self.crashes)

    @property
    def repeats_effects(self) -> bool:
        """Whether a rollout may have repeated a command, a write or a call."""
        return any(REPEAT_EFFECTS in crash.outcomes() for crash in self.crashes)

    @property
    def not_compared(self) -> list[int]:
        """The indexes of the tasks whose results vary for other reasons than a crash."""
        return list(self.doubts)

    def lines(self) -> Iterator[str]:
        """Yield the counts of `quiesce status` as they were observed, and what to do about them."""
        crashes = self.crashes
        for interruption in Interruption:
            heading = f"after {interruption.value}"
            outcomes = [crash.outcomes() for crash in crashes if crash.interruption is interruption]
            yield from _observed(outcomes).lines(heading) if outcomes else [f"{heading}: not tried"]
        kept = sum(crash.kept_turns for crash in crashes)
        yield f"replies kept: {kept} of {sum(crash.turns for crash in crashes)}"
        for crash in crashes:
            if difference := crash.difference:
                head, *rest = difference.lines()
                yield f"first difference: task {crash.task}, {head}"
                yield from rest
                break
        if self.repeats_effects:
            yield EFFECTS_REMEDY
        changed = sum(map(bool, self.failures.values()))
        unknown = len(self.doubts)
        same = len(self.failures) - changed - unknown
        yield f"task results: {same} exactly the same, {changed} changed, {unknown} unknown"
        failures = [line for lines in self.failures.values() for line in lines]
        yield from reversed(dict.fromkeys(reversed(failures)))  # Each remedy is given once.
        for index, doubt in self.doubts.items():
            yield f"task {index} cannot be compared, because {doubt}"

    def __str__(self) -> str:
        return plain("\n".join(self.lines()), lines=True)


def _observed(outcomes: Sequence[dict[str, str]]) -> Forecast:
    # A reason may name a path or a port, so one example stands for all rollouts.
    counts = Counter(outcome for found in outcomes for outcome in found)
    examples = {outcome: why for found in outcomes for outcome, why in found.items()}
    reasons = (ForecastReason(name, name, counts[name], why) for name, why in examples.items())
    return Forecast(sum(found.keys() <= {REPEAT_EFFECTS} for found in outcomes), tuple(reasons))
