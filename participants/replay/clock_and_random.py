"""The clock and randomness that a run's code sees, which a replay reproduces.

Between two events the clock advances only one microsecond per read, so almost nothing has to be
recorded. If the run computes for `TICK_US` or longer, the clock jumps ahead, and that jump (a tick)
is recorded. The wall clock follows the same clock, so that a loop with a `time.time()` budget loses
none of it while it is parked or saved. All randomness derives from one recorded seed.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context
from copy import deepcopy
from random import Random
from time import time_ns  # the real one: patches leave this package alone
from typing import Any

from quiesce.participants.replay.seeding import SeededGenerators
from quiesce.participants.rollouts.journal import Beginning, Journal, Reads, Record

TICK_US = 10_000


def wall_us() -> int:
    """Return the real wall-clock time in microseconds since the epoch."""
    return time_ns() // 1000


class ClockAndRandom:
    """The replayable clock and randomness of a run's event loop or one of its worker threads.

    Args:
        name: The name of that thread, which is mixed into the seed.
        now: Returns the run's actual monotonic and wall-clock times, in microseconds.
        reads: The clock reads of the saved run, which are reproduced first.
        seeded: The generators that it shares with the run's other threads, if there can be any.

    Attributes:
        new_ids: In a rerun, what replaces the bytes of `os.urandom`, so that ids do not recur.
    """

    new_ids: Random | None = None

    def __init__(
        self,
        beginning: Beginning,
        name: str,
        now: Callable[[], tuple[int, int]],
        reads: Reads,
        seeded: SeededGenerators | None = None,
    ) -> None:
        self.seeded = seeded or SeededGenerators(Journal(Record(beginning)))
        self._at_us, self._wall_us = beginning.at_us, beginning.wall_us
        self._now, self._saved = now, reads
        self._read_count, self._since = (
            0,
            0,
        )  # clock reads in total, and since the clock was last set
        self._ticks: list[tuple[int, int, int]] = []
        self.name = name
        self._seed = ""
        self.seed(beginning.seed)

    def seed(self, seed: str) -> None:
        """Restart the random generators from this seed, unless it is already the current one."""
        if (own := f"{seed}:{self.name}") != self._seed:
            self._seed = own
            self._numpy: Any = None
            self._random: Random | None = None

    def copy(self) -> ClockAndRandom:
        """Return an independent copy, which gives the same times and numbers from here on."""
        # In the run's context, creating a generator would draw from this one.
        return Context().run(deepcopy, self, {id(self._now): self._now})

    def reads(self) -> Reads:
        """Return the number of clock reads and the clock's forward jumps, for a later replay.

        While a replay is still short of the saved number of reads, return the saved record instead.
        """
        if self._read_count < self._saved.looks:
            return self._saved
        return Reads(self._read_count, tuple(self._ticks))

    def forget_saved_reads(self) -> None:
        """Follow the run's clock from now on, instead of repeating the saved run's jumps."""
        self._saved = Reads()

    @property
    def at_us(self) -> int:
        """The monotonic time. Reading this property does not advance the clock."""
        return self._at_us + self._since

    @property
    def times_us(self) -> tuple[int, int]:
        """The monotonic and wall-clock times. Reading this property does not advance them."""
        return self._at_us + self._since, self._wall_us + self._since

    def set(self, at_us: int, wall_us: int) -> None:
        """Set the run's monotonic and wall clocks to these times. The former never goes back."""
        self._at_us, self._wall_us, self._since = max(at_us, self.at_us), wall_us, 0

    def read_monotonic_us(self) -> int:
        """Read the monotonic clock, as for `time.monotonic` and `time.perf_counter`."""
        self._count_read()
        return self._at_us + self._since

    def read_wall_us(self) -> int:
        """Read the wall clock, as for `time.time` and `datetime.now`."""
        self._count_read()
        return self._wall_us + self._since

    def _count_read(self) -> None:
        """Count a read of the run's clock, which advances it slightly.

        If it lags too far behind real time, it jumps ahead. Jumps are recorded, and a replay
        repeats them.
        """
        self._read_count += 1
        self._since += 1
        if self._read_count <= self._saved.looks:
            done = len(self._ticks)
            if done < len(self._saved.ticks) and self._saved.ticks[done][0] == self._read_count:
                self._tick(*self._saved.ticks[done])
        elif (now := self._now())[0] - self.at_us >= TICK_US:
            self._tick(self._read_count, *now)

    def _tick(self, read_number: int, at_us: int, wall_us: int) -> None:
        """Jump the clocks to these times, and record the jump under read number `read_number`."""
        self._ticks.append((read_number, at_us, wall_us))
        self.set(at_us, wall_us)

    # -- randomness ----------------------------------------------------------------------------

    @property
    def random(self) -> Random:
        """The source of `os.urandom`, and the global generator of `random` until that is seeded.

        It is created lazily, because its state takes 2.5 kB and many runs never use it.
        """
        if self._random is None:
            self._random = Random(self._seed)
        return self._random

    def urandom(self, size: int) -> bytes:
        repeated = self.random.randbytes(size)  # A rerun draws these too, so that `random` repeats.
        return repeated if self.new_ids is None else self.new_ids.randbytes(size)

    @property
    def numpy(self) -> Any:
        """The replacement for numpy's global generator, until that is seeded."""
        if self._numpy is None:
            from numpy.random import RandomState

            seed = Random(f"{self._seed}:numpy").getrandbits(32)
            self._numpy = RandomState(seed)
        return self._numpy
