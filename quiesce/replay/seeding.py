"""The global random generators of a run whose code has seeded them.

Until then, each thread of a run draws from a stream of its own, which also feeds `os.urandom`. A
seed never touches that stream. It starts one sequence that all threads and steps of the run share,
as they would in a process of their own.

A replay skips steps, and its threads run in another order. So the journal records the generator's
state whenever it passes to another thread, and each thread replays its part on a copy.
"""

from __future__ import annotations

import copy
import json
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, Literal

from quiesce.storage.journal.deltas import common_prefix_length
from quiesce.storage.journal.journal import Handover, Journal
from quiesce.storage.journal.seeds import SeedFormat, format_of
from quiesce.util.json_values import dumps

Library = Literal["random", "numpy"]

LOCK_POLL_S = 0.0001
MAX_LOCK_POLLS = 50
# A seed rounds its thread's count of uses up to a multiple of this. A replay then gets the same
# numbers even if it drew more or fewer before the seed, as a cache or a first import can cause.
USES_PER_SEED = 1 << 32
_NO_THREAD = ""
# One item for each fork that has led to this process. `getpid` would cost every draw a system call.
_FORKS: list[None] = []
os.register_at_fork(after_in_child=lambda: _FORKS.append(None))


class SeededGenerators:
    """The seeded generators of one run or tool session, which `journal` records."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._forks = len(_FORKS)
        self._generators: dict[str, SharedGenerator] = {}

    @property
    def is_single_stream(self) -> bool:
        """Whether the history was recorded with one stream for seeded numbers and for entropy."""
        return format_of(self._journal.seed) is SeedFormat.SINGLE_STREAM

    @property
    def saved_seeds(self) -> tuple[str, ...]:
        """The seeding functions whose generators the journal restores after a skipped step."""
        return () if self.is_single_stream else ("random.seed", "numpy.random.seed")

    @property
    def is_in_child_process(self) -> bool:
        """Whether the caller is in a process that the run has forked."""
        return len(_FORKS) != self._forks

    def of(self, library: Library) -> SharedGenerator:
        """Return the library's generator. A fork has a new one from its fork point on."""
        name = f"{library} {self._journal.seed[:16]}"
        if name not in self._generators:
            self._generators.setdefault(name, SharedGenerator(name, library, self._journal))
        return self._generators[name]

    def end_step(self, step: str) -> None:
        """Record the states that a step leaves behind, because a replay will not reach them."""
        for generator in list(self._generators.values()):
            generator.release(step)

    def save_states(self, is_working: Callable[[str], bool]) -> None:
        """Record the states that working threads and steps have reached.

        After a restore they begin again, and another thread may draw before they have caught up.
        """
        for generator in list(self._generators.values()):
            generator.save_state(is_working)


class SharedGenerator:
    """One library's seeded generator, which belongs to the thread or step that used it last."""

    def __init__(self, name: str, library: Library, journal: Journal) -> None:
        self._name = name
        self._library = library
        self._journal = journal
        self._lock = threading.RLock()
        self._overdue = set[int]()  # the threads that have polled the lock for too long
        self._copies: dict[str, Any] = {}  # by thread
        self._uses = Counter[str]()  # by thread
        self._recorded_uses = Counter[str]()  # the same, at the last handover
        self._states_due: dict[tuple[str, int], str] = {}  # by thread and number of the use
        self._owner: str | None = None
        self._last_state = ""
        for handover in list(journal.handovers):
            if handover.generator == name:
                self._apply(handover)

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedGenerator:
        memo[id(self._lock)] = threading.RLock()
        other = copy.copy(self)
        with self._lock:
            vars(other).update(copy.deepcopy(vars(self), memo))
        return other

    def use_if_unseeded(self, thread: str) -> bool:
        """Count a use and return True, unless a thread has seeded the generator or is using it."""
        if self._owner is not None or not self._lock.acquire(False):
            return False
        try:
            is_unseeded = self._owner is None
            self._uses[thread] += is_unseeded
        finally:
            self._lock.release()
        return is_unseeded

    def use[T](self, thread: str, call: Callable[[Any], T], *, seeds: bool) -> T:
        """Pass the generator to `call`, or None if neither this use nor an earlier one `seeds`."""
        self._acquire()
        try:
            number = self._uses[thread] + 1
            if seeds:
                number += -number % USES_PER_SEED
            is_new = number > self._recorded_uses[thread]
            is_shared = seeds or self._owner is not None
            self._uses[thread] = number
            if is_new and is_shared and thread != self._owner:
                self._hand_over(thread)
            state = self._states_due.pop((thread, number), None)
            if state is not None or (seeds and thread not in self._copies):
                self._copies[thread] = _new_generator(self._library, state or "")
            if thread in self._copies:
                return call(self._copies[thread])
        finally:
            self._lock.release()
        return call(None)

    def _acquire(self) -> None:
        if self._overdue:
            time.sleep(LOCK_POLL_S)
        # Threads that block on a lock take turns at every draw, which would fill the journal.
        polls = 0
        while not self._lock.acquire(blocking=False):
            polls += 1
            if polls == MAX_LOCK_POLLS:
                # numpy releases the GIL only while it draws, so every poll may find the lock taken.
                self._overdue.add(threading.get_ident())
                self._lock.acquire()
                self._overdue.remove(threading.get_ident())
                return
            time.sleep(LOCK_POLL_S)

    def release(self, thread: str) -> None:
        """Record the generator's state, if this thread owns it."""
        self._acquire()
        try:
            if self._owner == thread:
                self._hand_over(_NO_THREAD)
            self._copies.pop(thread, None)
        finally:
            self._lock.release()

    def save_state(self, is_working: Callable[[str], bool]) -> None:
        """Record the generator's state, if its owner is working and has replayed its part."""
        if not (self._owner and is_working(self._owner)):
            return
        self._acquire()
        try:
            if self._owner and self._uses[self._owner] >= self._recorded_uses[self._owner]:
                self._hand_over(_NO_THREAD)
        finally:
            self._lock.release()

    def _hand_over(self, thread: str) -> None:
        state = self._last_state
        if self._owner in self._copies:
            state = _state_of(self._copies[self._owner])
        kept = common_prefix_length(self._last_state, state)
        uses = tuple((name, self._uses[name]) for name in self._uses - self._recorded_uses)
        journal = self._journal
        handover = Handover(
            self._name, thread, uses, kept, state[kept:], journal.issued, journal.delivered
        )
        journal.handovers.append(handover)
        self._apply(handover)

    def _apply(self, handover: Handover) -> None:
        for thread, count in handover.uses:
            self._recorded_uses[thread] = count
        self._owner = handover.thread
        self._last_state = self._last_state[: handover.kept] + handover.rest
        self._states_due[self._owner, self._recorded_uses[self._owner]] = self._last_state


def _state_of(generator: Any) -> str:
    if isinstance(generator, Random):
        return json.dumps(generator.getstate())
    return dumps(generator.get_state(legacy=False), "state")


def _new_generator(library: Library, state: str) -> Any:
    """Return a generator with this state, or one seeded from the caller's entropy if it is ""."""
    if library == "random":
        generator = Random()
        if state:
            version, words, gauss = json.loads(state)
            generator.setstate((version, tuple(words), gauss))
        return generator
    import numpy as np

    if not state:
        return np.random.RandomState()
    fields = json.loads(state)
    kinds: dict[str, Any] = {k.__name__: k for k in np.random.BitGenerator.__subclasses__()}
    restored = np.random.RandomState(kinds[fields["bit_generator"]](0))
    restored.set_state(fields)
    return restored
