"""What the crash of a drill did to its rollouts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cached_property

from attrs import frozen

from quiesce._monitoring.forecast import START_OVER, Forecast, ForecastReason
from quiesce._testing.reruns import (
    RerunDifference,
    first_rerun_difference,
    kept_turns,
    why_run_again,
)
from quiesce.participants.gym.protocol import wire
from quiesce.participants.gym.protocol.forecast import REPEAT_EFFECTS, RUN_AGAIN
from quiesce.participants.histories.history import History
from quiesce.storage.journal.journal import Record
from quiesce.storage.journal.unrecorded import side_effect

EFFECTS_REMEDY = (
    "A repeated effect can change a reward, so such results are marked in repeated_effects. It is "
    "harmless if each run works in a new temporary folder. A sandbox (--image) restores files."
)


@frozen
class Crash:
    """One rollout that was killed and restored.

    Attributes:
        task: The index of its task.
        saved: Its history in the snapshot.
        turns: How many replies it had when it was killed.
        reply: How it ended after the restore.
        start_over_reason: The code for why it started over, or "".
    """

    task: int
    saved: History
    turns: int
    reply: wire.RunReply
    start_over_reason: str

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

    def outcomes(self) -> dict[str, str]:
        """Return each way in which it did not continue exactly, with the reason."""
        resumptions = self.reply.resumptions
        found = {}
        if self.start_over_reason:
            found[START_OVER] = wire.describe_reason(self.start_over_reason)
        elif wire.RAN_AGAIN in resumptions:
            found[RUN_AGAIN] = why_run_again(self.saved.journal)
        elif "handed_off" in resumptions:
            found[RUN_AGAIN] = "its program was not replayed, so a new one got its conversation"
        elif self.kept_turns < self.turns:
            found[RUN_AGAIN] = "it went back to an earlier state of its sandbox or tool"
        if wire.REPEATED_EFFECTS in resumptions:
            found[REPEAT_EFFECTS] = f"an agent loop {side_effect(self.journal.unrecorded)}"
        return found


def report_lines(crashes: Sequence[Crash]) -> Iterator[str]:
    """Yield the counts of `quiesce status` as they were observed, and what to do about them."""
    outcomes = [crash.outcomes() for crash in crashes]
    counts = Counter(pair for found in outcomes for pair in found.items())
    reasons = (ForecastReason(outcome, why, count, why) for (outcome, why), count in counts.items())
    exact = sum(found.keys() <= {REPEAT_EFFECTS} for found in outcomes)
    yield from Forecast(exact, tuple(reasons)).lines("rollouts after SIGKILL")
    kept = sum(crash.kept_turns for crash in crashes)
    yield f"replies kept: {kept} of {sum(crash.turns for crash in crashes)}"
    for crash in crashes:
        if crash.reply.error is not None:
            yield f"task {crash.task} failed after the restore: {crash.reply.error:.300}"
    for crash in crashes:
        if difference := crash.difference:
            head, *rest = difference.lines()
            yield f"first difference: task {crash.task}, {head}"
            yield from rest
            break
    if any(REPEAT_EFFECTS in found for found in outcomes):
        yield EFFECTS_REMEDY
