"""From the trainer's checkpoint back to where the snapshot was taken (E5 to E7).

A replayed rollout is over at once. Left alone, an asynchronous trainer would fill its repeated
steps with whichever came first, and continue unfinished ones on the checkpoint's older weights.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict
from collections.abc import Container, Iterable
from math import inf

from attrs import field, frozen

from quiesce.fsm.ports.logs import logger

log = logger("quiesce.local")
# For a rollout that is due. If it never comes, the GPUs are idle for all of this time.
ROLLOUT_TIMEOUT_S = 300.0


@frozen
class Schedule:
    """consumed: by group, the step that took it. finished: rollouts in the order of their ends.
    unfinished: those that wait until the trainer has caught up. step, saved_step: the trainer's
    last step, and that of its last checkpoint. sets_versions, versions: `is_set` and `by_step` of
    `PolicyVersions`."""

    consumed: dict[str, int] = field(factory=dict)
    finished: tuple[str, ...] = ()
    unfinished: tuple[str, ...] = ()
    step: int = 0
    saved_step: int = 0
    sets_versions: bool | None = None
    versions: dict[str, int] = field(factory=dict)


def group_of(name: str) -> str:
    return name.rpartition("/")[0]


class CatchUp:
    """What is left of a schedule. It is given up when nothing of it happens for `timeout_s`."""

    def __init__(self, schedule: Schedule, timeout_s: float) -> None:
        self.consumed, self.last_step = dict(schedule.consumed), schedule.step
        self.unfinished = set(schedule.unfinished)
        self.finished = OrderedDict.fromkeys(sorted(schedule.finished, key=self._step_of))
        self.over = asyncio.Event()
        self._turns: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        self._timeout_s = timeout_s
        self._timer: asyncio.TimerHandle | None = None
        self._step = min(self.consumed.values(), default=inf)  # the next one to be repeated
        self._left = len(self.finished), self._step
        self._advance()

    def holds(self, name: str) -> bool:
        return name in self.unfinished

    def begins(self, name: str, *, known: bool) -> None:
        if not known and self.consumed:
            self._give_up(f"the trainer plays {name}, which the snapshot lacks")
        elif not self.over.is_set():
            self._wait_anew()

    async def until_due(self, name: str) -> None:
        if name in self.finished:
            await self._turns[name].wait()

    def release(self, names: Iterable[str]) -> None:
        """These are over, or will not come."""
        for name in names:
            self.unfinished.discard(name)
            self.finished.pop(name, None)
            if turn := self._turns.pop(name, None):
                turn.set()
        self._advance()

    def release_groups(self, groups: Container[str]) -> None:
        names = (*self.finished, *self.unfinished)
        self.consumed = {g: step for g, step in self.consumed.items() if g not in groups}
        self._step = min(self.consumed.values(), default=inf)
        self.release([name for name in names if group_of(name) in groups])

    def reached(self, step: int) -> None:
        """The trainer has the weights of this step. Past the saved steps nothing is to repeat."""
        self.release_groups({group for group, at in self.consumed.items() if at <= step})
        if step > self.last_step:
            self.release(list(self.finished))

    def _step_of(self, name: str) -> float:
        return self.consumed.get(group_of(name), inf)

    def _due(self) -> str | None:
        head = next(iter(self.finished), None)
        return head if head is not None and self._step_of(head) <= self._step else None

    def _advance(self) -> None:
        if due := self._due():
            self._turns[due].set()
        if not self.finished and not self.consumed:
            self.unfinished.clear()
            self.over.set()
        before, self._left = self._left, (len(self.finished), self._step)
        if self._timer is not None and self._left != before:
            self._wait_anew()

    def _wait_anew(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self.over.is_set():
            limit_s, awaited = self._timeout_s, f"consumed({self._step}, ...)"
            if due := self._due():
                limit_s, awaited = min(limit_s, ROLLOUT_TIMEOUT_S), f"rollout {due}"
            why = f"waited {limit_s:g} s for {awaited}"
            self._timer = asyncio.get_running_loop().call_later(limit_s, self._give_up, why)

    def _give_up(self, why: str) -> None:
        log.warning(
            "Stopped waiting for the trainer to repeat its saved steps: %s. Saved turns are still "
            "used, but repeated steps may get other batches. Check that the trainer resumed from "
            "the snapshot's checkpoint, with the same data, batch size and number of workers.",
            why,
        )
        self.consumed.clear()
        self.release(list(self.finished))
