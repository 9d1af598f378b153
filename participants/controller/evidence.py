"""Tells a rollout's own failure from a bug that fails every task alike.

A failure is the rollout's own once another rollout has succeeded since it began. Until then it is
held, so that nothing is recorded for it if the job has to stop.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Hashable

from attrs import field, frozen

# How many tasks in a row must fail alike before the set-up is blamed.
MIN_TASKS = 8
MIN_TASKS_ONCE_WORKING = 24
MIN_REFUSED_TASKS = 2  # if there are no more, and the model has never answered
FIRST_CALL_REFUSED = "first_call_refused"  # a signature
FALSE_ALARM_RATE = 1e-6
# A hold ends after this long, because the rollouts that still play may be waiting for the held one.
MAX_HOLD_S = 600.0
MAX_HOLD_BEFORE_RETRY_S = 30.0


@frozen(eq=False)
class Suspect:
    """A failure that the set-up may have caused.

    Attributes:
        signature: It is equal for failures that are alike.
        retries_left: How often the rollout would start over before its failure counts.
        is_repeat: Whether a job has already stopped for this rollout.
        is_replay: Whether all its turns are from before that stop.
    """

    rollout_id: str
    task: Hashable
    signature: Hashable
    description: str = field(repr=False)
    retries_left: int = 0
    is_repeat: bool = False
    is_replay: bool = False


class FailureEvidence:
    """The recent successes and failures of one pump's rollouts.

    Attributes:
        has_worked: Whether any rollout of the job has ever succeeded, even in an earlier process.
        has_had_turn: Whether any run that has ended in this process had a turn.
        canary: The rollout that alone is retried while all others are held.
    """

    def __init__(self, on_hold: Callable[[str], None]) -> None:
        self.successes = 0
        self.has_worked = False
        self.has_had_turn = False
        self.canary = ""
        self.held: dict[Suspect, asyncio.Future[str | None]] = {}
        self._on_hold = on_hold
        self._newest_hold_s = 0.0
        self._earlier_failures = 0.0
        self._inherited_successes = 0.0
        self._streak = defaultdict[Hashable, set[Hashable]](set)  # the tasks of each signature
        self._accepted: set[Hashable] = set()  # signatures that a restart has not mended

    @property
    def tasks_needed(self) -> int:
        """The length of a streak that chance does not explain, at the failure rate so far."""
        if not self.has_worked:
            return MIN_TASKS
        successes = self.successes + self._inherited_successes
        rate = (self._earlier_failures + 1) / (self._earlier_failures + successes + 2)
        return max(MIN_TASKS_ONCE_WORKING, math.ceil(math.log(FALSE_ALARM_RATE, rate)))

    def inherit(self, successes: float, failures: float) -> None:
        """Start from the job's totals, which include other pumps and earlier processes."""
        if successes and not self.has_worked:
            self.has_worked = True
            self._inherited_successes = successes
            self._earlier_failures = failures

    def add_success(self) -> None:
        self.successes += 1
        self.has_worked = True
        self._end_streak()
        self._release(None)

    def add_turn(self) -> None:
        """Note that the model has answered a rollout, so it does not refuse every first call."""
        self.has_had_turn = True
        self._streak.pop(FIRST_CALL_REFUSED, None)

    def add_outcome(self) -> None:
        """Note a failure that is its sample's, so those that are held are not every task's."""
        self.add_own_failure()
        self._end_streak()
        self._release(None)

    def add_own_failure(self) -> None:
        self._earlier_failures += 1

    async def blames_setup(self, suspect: Suspect) -> str | None:
        """Hold a failure until there is evidence. Return why the set-up is to blame, if it is."""
        if suspect.is_repeat and self.has_worked:
            self._accepted.add(suspect.signature)  # A file may have many bad tasks in a row.
        if suspect.signature in self._accepted:
            return None
        self._streak[suspect.signature].add(suspect.task)
        if suspect.retries_left and (self.successes or not self._is_widespread(suspect)):
            return None
        verdict = self.held[suspect] = asyncio.get_running_loop().create_future()
        self._newest_hold_s = asyncio.get_running_loop().time()
        self._on_hold(suspect.rollout_id)
        try:
            limit_s = MAX_HOLD_BEFORE_RETRY_S if suspect.retries_left else MAX_HOLD_S
            while limit_s > 0 and not verdict.done():
                newest_s = self._newest_hold_s
                await asyncio.wait([verdict], timeout=limit_s)
                # Long rollouts reach a bug one by one, so each new failure extends the hold.
                limit_s = 0 if suspect.retries_left else self._newest_hold_s - newest_s
            return verdict.result() if verdict.done() else None
        finally:
            self.held.pop(suspect, None)

    def conclude(self) -> None:
        """Decide about the held failures, now that no other rollout can give evidence."""
        alike = filter(self._is_widespread, self.held)
        first = min(
            alike, key=lambda suspect: (suspect.retries_left, suspect.is_replay), default=None
        )
        if first is None:
            self._release(None)
        elif first.retries_left or first.is_replay:  # The repair may have been the model's.
            self.canary = first.rollout_id
            self.held.pop(first).set_result(None)
        else:
            count = len(self._streak[first.signature])
            self._streak.clear()
            # Another failure is no evidence about a refusal, which waits for the next start.
            for suspect in list(self.held):
                if suspect.signature == FIRST_CALL_REFUSED != first.signature:
                    del self.held[suspect]
            self._release(
                f"{count} tasks in a row have failed alike, so the agent or its set-up is probably "
                f"broken. For example, {first.description}"
            )

    def _is_widespread(self, suspect: Suspect) -> bool:
        is_unanswered = not (self.has_worked or self.has_had_turn)
        is_refusal = is_unanswered and suspect.signature == FIRST_CALL_REFUSED
        needed = MIN_REFUSED_TASKS if is_refusal else self.tasks_needed
        return len(self._streak[suspect.signature]) >= needed

    def _end_streak(self) -> None:
        self._earlier_failures += sum(map(len, self._streak.values()))
        self._streak.clear()

    def _release(self, verdict: str | None) -> None:
        self.canary = ""
        for waiting in self.held.values():
            waiting.set_result(verdict)
        self.held.clear()
