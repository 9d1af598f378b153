"""The procedure of the drill and of all checks: play a task, interrupt it, and compare."""

from __future__ import annotations

import asyncio
import contextlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from attrs import define, field, frozen

from quiesce.checks.differences import difference
from quiesce.checks.loop_check.report import EXACT, RAN_AGAIN, WRONG, RestoreResult, Verdict


class _Run(Protocol):
    @property
    def error(self) -> str | None: ...


@frozen
class Compared:
    """A run that was compared with the reference while it was played."""

    difference: str = ""
    error: str | None = None


@frozen
class InterruptedPlay[Run: _Run]:
    """An interrupted play. Its verdict holds unless it has a `run` that differs."""

    turn: int
    verdict: Verdict = EXACT
    why: str = ""
    run: Run | None = None


@define(slots=False, eq=False, kw_only=True)
class TaskTrial[Run: _Run](ABC):
    """The plays of one task. A subclass says how to play, interrupt and compare its kind of run.

    Attributes:
        limit_s: The time limit of an undisturbed play. `restore_limit_s` is that of the others.
        references: How many undisturbed plays come first. The last of them is the reference.
        max_undisturbed: If a restored run differs, the task is played until that happens without
            an interruption too, or this many undisturbed runs agree.
        confirms: Whether a difference is then reproduced, because chance may have caused it.
        confirmed: A point whose run differed the second time too, and that run.
    """

    name: str = "It"
    limit_s: float | None = None
    restore_limit_s: float | None = None
    references: int = 1
    max_undisturbed: int = 2
    confirms: bool = False
    undisturbed: list[Run] = field(factory=list, init=False)
    restores: dict[int, InterruptedPlay[Run]] = field(factory=dict, init=False)
    confirmed: tuple[int, Run] | None = field(default=None, init=False)

    @abstractmethod
    async def play(self) -> Run:
        """Play the task without an interruption, first as the reference and then as a control."""

    @abstractmethod
    def points(self) -> Iterable[int]:
        """Return the points of the reference run at which to interrupt, usually its turns."""

    @abstractmethod
    async def interrupt(self, point: int) -> InterruptedPlay[Run] | None:
        """Interrupt a play at this point and finish it, or return None if it ends before that."""

    @abstractmethod
    def compare(self, run: Run) -> str:
        """Describe how a run that has not failed differs from the reference, or return ""."""

    def failure(self) -> list[str]:
        """Describe a difference that is known to come from an interruption, if there is one."""
        return []

    @property
    def reference(self) -> Run:
        return self.undisturbed[self.references - 1]

    async def play_undisturbed(self) -> None:
        async with _within(self.limit_s):
            self.undisturbed.append(await self.play())

    async def verdicts(self) -> tuple[RestoreResult, ...]:
        """Make all plays that are still due, and return the verdict for each point."""
        while len(self.undisturbed) < self.references:
            await self.play_undisturbed()
        if (error := self.reference.error) is not None:
            raise AssertionError(f"{self.name} fails without any restore: {error}")
        timeouts = () if self.limit_s is None else (TimeoutError,)
        for point in self.points():
            try:
                async with _within(self.restore_limit_s):
                    if restore := await self.interrupt(point):
                        self.restores[point] = restore
            except timeouts:
                why = f"it did not end within {self.restore_limit_s:g} s"
                self.restores[point] = InterruptedPlay(point, WRONG, why)
                break
        # Even after a known failure, one more run shows which other fields vary, such as a pid.
        is_due = bool(self.suspects() or self.failure())
        with contextlib.suppress(*timeouts):
            while is_due and len(self.undisturbed) < self.max_undisturbed:
                await self.play_undisturbed()
                is_due = self._is_suspected()
        for point in self.suspects() if self.confirms else ():
            again = await self.interrupt(point) if self._is_suspected() else None
            if again and again.run and self.difference(again.run) and not self.variation():
                self.confirmed = point, again.run
        return tuple(map(self._judge, self.restores.values()))

    def difference(self, run: Run) -> str:
        return self.compare(run) if run.error is None else f"the run failed: {run.error}"

    def variation(self) -> str:
        """Describe how the runs differ even without an interruption, or return ""."""
        return next(filter(None, map(self.difference, self.undisturbed)), "")

    def suspects(self) -> dict[int, str]:
        """Return how each restored run differs, by its point. Chance may explain that."""
        runs = ((point, restore.run) for point, restore in self.restores.items())
        return {point: found for point, run in runs if run and (found := self.difference(run))}

    def _is_suspected(self) -> bool:
        return bool(self.suspects()) and not (self.variation() or self.failure())

    def _judge(self, restore: InterruptedPlay[Run]) -> RestoreResult:
        if not (restore.run and (why := self.difference(restore.run))):
            return RestoreResult(restore.turn, restore.verdict, restore.why)
        if restore.verdict == RAN_AGAIN:
            why += f" ({restore.why})"
        if variation := self.variation():
            why += f". Two runs that are played alike differ too: {variation:.300}"
        return RestoreResult(restore.turn, WRONG, why)


def _within(limit_s: float | None) -> contextlib.AbstractAsyncContextManager[Any]:
    """Return a timeout which, unlike asyncio's, needs no event loop if there is no limit."""
    return contextlib.nullcontext() if limit_s is None else asyncio.timeout(limit_s)


def result_difference(result: Any, results: Sequence[Any]) -> str:
    """Describe how a result differs from the last of the undisturbed runs' `results`.

    Fields that vary among those, such as a duration, are not compared, except for the reward.
    """
    compared = [result, results[-1]]
    if all(isinstance(each, Mapping) for each in (result, *results)):
        keys = {key for each in results for key in each}
        varying = {key for key in keys for each in results if each.get(key) != results[-1].get(key)}
        ignored = (varying - {"reward"}) | {"sandbox_restores"}
        compared = [{key: each[key] for key in each if key not in ignored} for each in compared]
    return difference(compared[0], compared[1], "result")
