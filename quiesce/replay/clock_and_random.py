"""The randomness of a run or a tool's session, which derives from one recorded seed."""

from __future__ import annotations

from contextvars import Context
from copy import deepcopy
from random import Random
from time import time_ns  # the real one: patches leave this package alone
from typing import Any

from quiesce.replay.drawn_ids import DrawnIds
from quiesce.replay.seeding import Library, SeededGenerators, SharedGenerator
from quiesce.replay.thread_clock import ThreadClock
from quiesce.storage.journal.journal import Beginning, Journal, Record


def wall_us() -> int:
    """Return the real wall-clock time in microseconds since the epoch."""
    return time_ns() // 1000


class Randomness:
    """The replayable randomness of a run's event loop or one of its worker threads.

    Args:
        name: The name of that thread, which is mixed into the seed.
        seeded: The generators that it shares with the run's other threads, if there can be any.

    Attributes:
        new_ids: In a rerun, what replaces the bytes of `os.urandom`, so that ids do not recur.
        ids: The ids that it has given out, once there are any.
        new_names: In a rerun that has a connection, what replaces the random texts of `random`.
    """

    new_ids: Random | None = None
    new_names: Random | None = None
    ids: DrawnIds | None = None

    def __init__(
        self, beginning: Beginning, name: str, seeded: SeededGenerators | None = None
    ) -> None:
        self.seeded = seeded or SeededGenerators(Journal(Record(beginning)))
        self.name = name
        self._seed = ""
        self.seed(beginning.seed)

    def seed(self, seed: str) -> None:
        """Restart the random generators from this seed, unless it is already the current one."""
        if (own := f"{seed}:{self.name}") != self._seed:
            self._seed = own
            self._numpy: Any = None
            self._random: Random | None = None
            self._shared: dict[Library, SharedGenerator] = {}

    def unseeded(self, library: Library) -> Any:
        """Count a draw and return this thread's own generator, or None if the run has a seed."""
        shared = self._shared.get(library)
        if shared is None:
            shared = self._shared[library] = self.seeded.of(library)
        return getattr(self, library) if shared.use_if_unseeded(self.name) else None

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
        data = repeated if self.new_ids is None else self.new_ids.randbytes(size)
        if self.ids is None:
            self.ids = DrawnIds()
        self.ids.add(data)
        return data

    @property
    def numpy(self) -> Any:
        """The replacement for numpy's global generator, until that is seeded."""
        if self._numpy is None:
            from numpy.random import RandomState

            seed = Random(f"{self._seed}:numpy").getrandbits(32)
            self._numpy = RandomState(seed)
        return self._numpy


class ClockAndRandom(Randomness):
    """The randomness of a tool's session, with the clock that records its readings."""

    def __init__(self, beginning: Beginning, name: str, clock: ThreadClock) -> None:
        super().__init__(beginning, name)
        self.clock = clock

    def copy(self) -> ClockAndRandom:
        """Return an independent copy, which gives the same times and numbers from here on."""
        # In the session's context, creating a generator would draw from this one.
        return Context().run(deepcopy, self)
