"""The clock and the randomness that the code of a run sees: the same again when it is replayed.

Time stands still between two things that a run hears, but for a microsecond a look, so that hardly
anything has to be recorded; a run that computes for longer than a tick between them sees the clock
move on, and those ticks are recorded. The calendar goes with that clock: a loop that limits itself
by `time.time()` must not have aged while it was parked or saved. Randomness is a function of one
recorded seed.
`ClockAndRandom` is for one line of execution: a run's event loop, or one of its jobs in a thread.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from time import time_ns  # the real one: patches leave this package alone
from typing import Any

from quiesce.participants.replay.journal import Beginning, Reads

TICK_US = 10_000


def wall_us() -> int:
    return time_ns() // 1000


class ClockAndRandom:
    """name: of the line of execution. now: the run's clock as it really goes, and its calendar, in
    microseconds. reads: what the saved run looked at, to be seen again."""

    def __init__(
        self, beginning: Beginning, name: str, now: Callable[[], tuple[int, int]], reads: Reads
    ) -> None:
        self._at_us, self._wall_us = beginning.at_us, beginning.wall_us
        self._now, self._saved = now, reads
        self._looks, self._since = 0, 0  # in all, and since the clock was last set
        self._ticks: list[tuple[int, int, int]] = []
        self._name, self._seed = name, ""
        self.seed(beginning.seed)

    def seed(self, seed: str) -> None:
        """Randomness goes on from this one, unless it does already."""
        if (own := f"{seed}:{self._name}") != self._seed:
            self._seed = own
            self._numpy: Any = None
            self._random: Random | None = None

    def reads(self) -> Reads:
        """To be saved: what was looked at up to now."""
        if self._looks < self._saved.looks:
            return self._saved
        return Reads(self._looks, tuple(self._ticks))

    @property
    def at_us(self) -> int:
        """The run's clock, without a look at it."""
        return self._at_us + self._since

    @property
    def stands_at(self) -> tuple[int, int]:
        """And its calendar."""
        return self._at_us + self._since, self._wall_us + self._since

    def set(self, at_us: int, wall_us: int) -> None:
        """The run hears something."""
        self._at_us, self._wall_us, self._since = max(at_us, self.at_us), wall_us, 0

    def clock_us(self) -> int:
        """A look at what never goes back: time.monotonic and its like."""
        self._look()
        return self._at_us + self._since

    def calendar_us(self) -> int:
        """A look at the calendar: time.time, datetime.now."""
        self._look()
        return self._wall_us + self._since

    def _look(self) -> None:
        self._looks += 1
        self._since += 1
        if self._looks <= self._saved.looks:
            done = len(self._ticks)
            if done < len(self._saved.ticks) and self._saved.ticks[done][0] == self._looks:
                self._tick(*self._saved.ticks[done])
        elif (now := self._now())[0] - self.at_us >= TICK_US:
            self._tick(self._looks, *now)

    def _tick(self, look: int, at_us: int, wall_us: int) -> None:
        self._ticks.append((look, at_us, wall_us))
        self.set(at_us, wall_us)

    # -- randomness ----------------------------------------------------------------------------

    @property
    def random(self) -> Random:
        """In place of the global generator. Its state takes 2.5 kB, and many runs never draw."""
        if self._random is None:
            self._random = Random(self._seed)
        return self._random

    @property
    def numpy(self) -> Any:
        """In place of numpy's global generator."""
        if self._numpy is None:
            from numpy.random import RandomState

            seed = Random(f"{self._seed}:numpy").getrandbits(32)
            self._numpy = RandomState(seed)
        return self._numpy
