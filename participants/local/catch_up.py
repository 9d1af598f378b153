"""Orders rollouts while a restored trainer repeats the steps since its checkpoint.

A replayed rollout finishes immediately. Without this ordering, an asynchronous trainer would fill
its repeated steps with whichever rollouts came first, and would continue unfinished ones on the
checkpoint's older weights.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterable
from math import inf

from attrs import field, frozen

from quiesce.util.logs import logger

log = logger("quiesce.local")
# How long to wait for a rollout that is due. If it never comes, the GPUs idle for all this time.
ROLLOUT_TIMEOUT_S = 300.0


@frozen
class Schedule:
    """The trainer's progress at a snapshot, which says what it must repeat after a restore.

    Attributes:
        consumed: The step that consumed each group.
        finished: The finished rollouts, in the order in which they ended.
        unfinished: The rollouts that must wait until the trainer has caught up.
        step: The trainer's last step.
        saved_step: The step of the trainer's last checkpoint.
        sets_versions: The value of `PolicyVersions.is_set`.
        versions: The value of `PolicyVersions.by_step`, with the steps as strings.
    """

    consumed: dict[str, int] = field(factory=dict)
    finished: tuple[str, ...] = ()
    unfinished: tuple[str, ...] = ()
    step: int = 0
    saved_step: int = 0
    sets_versions: bool | None = None
    versions: dict[str, int] = field(factory=dict)


def group_of(name: str) -> str:
    """Return the group in a rollout name of the form "group/member"."""
    return name.rpartition("/")[0]


class CatchUp:
    """Returns restored rollouts in their saved order while the trainer repeats lost steps.

    This period is the catch-up. It is abandoned after `timeout_s` without progress.
    """

    def __init__(self, schedule: Schedule, timeout_s: float) -> None:
        self.consumed, self.last_step = dict(schedule.consumed), schedule.step
        self.unfinished = set(schedule.unfinished)
        self.finished = OrderedDict.fromkeys(sorted(schedule.finished, key=self._step_of))
        self.over = asyncio.Event()
        self._turns: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._timeout_s = timeout_s
        self._timer: asyncio.TimerHandle | None = None
        self._step = min(self.consumed.values(), default=inf)  # the next one to be repeated
        self._progress = len(self.finished), self._step
        self._advance()

    def holds(self, name: str) -> bool:
        """Return whether this restored rollout must wait while the trainer repeats steps."""
        return name in self.unfinished

    def begins(self, name: str, *, known: bool) -> None:
        """Note that a rollout begins while the trainer may be repeating steps after a restore.

        If saved steps remain and the snapshot lacks the rollout (`known` is false), the trainer has
        taken another path, so rollouts stop waiting for their saved order.
        """
        if not known and self.consumed:
            self._abandon(f"the trainer plays {name}, which the snapshot lacks")
        elif not self.over.is_set():
            self._restart_timeout()

    async def until_due(self, name: str) -> None:
        """Wait until it is this finished rollout's turn to be returned to the trainer."""
        if name in self.finished:
            await self._turns[name].wait()

    def release(self, names: Iterable[str]) -> None:
        """Stop waiting for these rollouts, which have ended or will not be played."""
        for name in names:
            self.unfinished.discard(name)
            self.finished.pop(name, None)
            if turn := self._turns.pop(name, None):
                turn.set()
        self._advance()

    def release_groups(self, groups: Container[str]) -> None:
        """Stop waiting for these groups to be trained on, and for their rollouts."""
        names = (*self.finished, *self.unfinished)
        self.consumed = {g: step for g, step in self.consumed.items() if g not in groups}
        self._step = min(self.consumed.values(), default=inf)
        self.release([name for name in names if group_of(name) in groups])

    def reached(self, step: int) -> None:
        """Note that the trainer is at `step`, and stop waiting for the groups used up to it.

        Past the last saved step there is nothing to repeat, so all finished rollouts may return.
        """
        self.release_groups({group for group, at in self.consumed.items() if at <= step})
        if step > self.last_step:
            self.release(list(self.finished))

    def _step_of(self, name: str) -> float:
        """Return the step that trained on this rollout's group, or infinity if none did."""
        return self.consumed.get(group_of(name), inf)

    def _next_due_rollout(self) -> str | None:
        """Return the name of the finished rollout that the trainer should receive next.

        Return None if none is left, or if the trainer must first repeat an earlier step.
        """
        head = next(iter(self.finished), None)
        return head if head is not None and self._step_of(head) <= self._step else None

    def _advance(self) -> None:
        """Let the next finished rollout return, or end the catch-up if nothing is left."""
        if due := self._next_due_rollout():
            self._turns[due].set()
        if not self.finished and not self.consumed:
            self.unfinished.clear()
            self.over.set()
        before, self._progress = self._progress, (len(self.finished), self._step)
        if self._timer is not None and self._progress != before:
            self._restart_timeout()

    def _restart_timeout(self) -> None:
        """Restart the timer that abandons the catch-up."""
        if self._timer is not None:
            self._timer.cancel()
        if not self.over.is_set():
            limit_s, awaited = self._timeout_s, f"consumed({self._step}, ...)"
            if due := self._next_due_rollout():
                limit_s, awaited = min(limit_s, ROLLOUT_TIMEOUT_S), f"rollout {due}"
            why = f"waited {limit_s:g} s for {awaited}"
            self._timer = asyncio.get_running_loop().call_later(limit_s, self._abandon, why)

    def _abandon(self, why: str) -> None:
        """Log a warning, and let all rollouts proceed without waiting for their saved order."""
        log.warning(
            "Stopped waiting for the trainer to repeat the steps between its checkpoint and the "
            "snapshot: %s. Saved turns are still used, but repeated steps may get other batches. "
            "Check that the trainer resumed from the snapshot's checkpoint, with the same data, "
            "batch size and number of workers.",
            why,
        )
        self.consumed.clear()
        self.release(list(self.finished))
