"""Patches the standard clock and random functions to use those of the calling run.

`datetime` is patched in place, because its classes must keep their identity for all code.
"""

from __future__ import annotations

import asyncio
import asyncio.base_events
import asyncio.tasks
import ctypes
import datetime
import gc
import importlib
import logging
import os
import random
import sys
import threading
import time
import types
import uuid
from collections.abc import Callable, Iterator
from typing import Any

from quiesce.participants.replay.clock_and_random import ClockAndRandom
from quiesce.participants.replay.context import CURRENT, SESSION
from quiesce.participants.replay.patches.replacing import Wrap, replace

US = 1_000_000
# Microseconds from 1582, the epoch of UUID timestamps, to 1970.
UUID_EPOCH_US = 12_219_292_800 * US
# Each function of `time` reads either the run's wall clock or its monotonic clock.
_CLOCKS: dict[str, Callable[[ClockAndRandom], Any]] = {
    "time": lambda own: own.calendar_us() / US,
    "time_ns": lambda own: own.calendar_us() * 1000,
    "monotonic": lambda own: own.clock_us() / US,
    "monotonic_ns": lambda own: own.clock_us() * 1000,
    "perf_counter": lambda own: own.clock_us() / US,
    "perf_counter_ns": lambda own: own.clock_us() * 1000,
}
_lock = threading.Lock()
_collecting: set[int] = set()  # threads in which the garbage collector is running


def here() -> ClockAndRandom | None:
    """Return the calling code's clock and randomness, or None outside runs and logged requests."""
    whose = CURRENT.get() or SESSION.get()
    if whose is None or threading.get_ident() in _collecting:
        return None
    own: ClockAndRandom | None = whose.clock_and_random_here()
    return own


def _collection_begins(phase: str, _: Any) -> None:
    """Give this thread the real clock and randomness during a garbage collection.

    Finalizers of unrelated objects run in the context of whichever run is executing, and must not
    count as that run.
    """
    if phase == "start":
        _collecting.add(threading.get_ident())


def _collection_ends(phase: str, _: Any) -> None:
    """Give this thread its run's clock and randomness back after a garbage collection."""
    if phase == "stop":
        _collecting.discard(threading.get_ident())


def _set_aside_collections() -> None:
    """Put our GC callbacks first and last, because other GC callbacks read clocks too."""
    if gc.callbacks[:1] != [_collection_begins] or gc.callbacks[-1] is not _collection_ends:
        ours = (_collection_begins, _collection_ends)
        others = [callback for callback in gc.callbacks if callback not in ours]
        gc.callbacks[:] = [_collection_begins, *others, _collection_ends]


def install() -> None:
    """Patch the clock and random functions. Safe and cheap to repeat."""
    with _lock:
        if not hasattr(time.time, "of_a_run"):
            # The event loop's timers and log timestamps keep the real time.
            real = types.SimpleNamespace(**vars(time))
            asyncio.base_events.time = logging.time = real  # type: ignore[attr-defined]
            _patch_datetime()
            replace(*_standard())
        if "numpy" in sys.modules:
            # numpy imports this lazily. `default_rng()` gets its seed from `secrets`.
            module = importlib.import_module("numpy.random")
            replace(*_drawn_from(module, module.mtrand._rand, lambda own: own.numpy))
        _set_aside_collections()


def _standard() -> Iterator[tuple[Any, str, Wrap]]:
    """Yield (owner, name, wrapper factory) for each standard library function to patch."""
    for name, look in _CLOCKS.items():
        yield time, name, _of_the_run(look)
    for name in ("gmtime", "localtime", "ctime"):
        yield time, name, _of_now
    yield time, "strftime", _strftime
    yield from _drawn_from(random, vars(random)["_inst"], lambda own: own.random)
    yield random.Random, "seed", _seed
    drawn = _of_the_run(lambda own, size, /: own.random.randbytes(size))
    yield os, "urandom", drawn
    yield random, "_urandom", drawn  # used by SystemRandom and secrets
    yield uuid, "uuid1", _of_the_run(_uuid1)
    yield asyncio.tasks, "as_completed", _as_completed
    yield asyncio, "as_completed", _as_completed


def _of_the_run(inside: Callable[..., Any]) -> Wrap:
    """Return a patch that calls `inside` within a run, and the real function elsewhere.

    `inside` receives the run's `ClockAndRandom` as its first argument.
    """

    def wrap(real: Any) -> Any:
        """Return the replacement for `real`, which calls `inside` within a run."""

        def function(*args: Any, **kwargs: Any) -> Any:
            """Call `inside` with the run's clock and randomness, or `real` outside a run."""
            own = here()
            return real(*args, **kwargs) if own is None else inside(own, *args, **kwargs)

        return function

    return wrap


# -- clocks ----------------------------------------------------------------------------------------


def _of_now(real: Any) -> Any:
    """Make `gmtime`, `localtime` or `ctime` default to the patched `time.time()`."""
    return lambda seconds=None: real(time.time() if seconds is None else seconds)


def _strftime(real: Any) -> Any:
    """Make `time.strftime` default to the patched `time.localtime()`."""
    return lambda form, /, *when: real(form, *(when or (time.localtime(),)))


def _patch_datetime() -> None:
    """Make `now`, `utcnow` and `today` read the calling run's clock."""
    methods: tuple[tuple[type, str, Callable[..., Any]], ...] = (
        (datetime.datetime, "now", _now),
        (datetime.datetime, "utcnow", _utcnow),
        (datetime.date, "today", _today),  # datetime inherits this too
    )
    for kind, name, method in methods:
        # This is the only way to set attributes of types implemented in C.
        namespace = gc.get_referents(kind.__dict__)[0]
        namespace[name] = classmethod(_of_the_run(method)(_unbound(namespace[name])))
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def _unbound(method: Any) -> Any:
    """Turn a class method descriptor into a plain function that takes the class first."""
    return lambda cls, *args, **kwargs: method.__get__(None, cls)(*args, **kwargs)


def _now(own: ClockAndRandom, cls: Any, tz: Any = None) -> Any:
    """Implement `datetime.now` on the run's clock."""
    return cls.fromtimestamp(own.calendar_us() / US, tz)


def _utcnow(own: ClockAndRandom, cls: Any) -> Any:
    """Implement `datetime.utcnow` on the run's clock."""
    return cls.fromtimestamp(own.calendar_us() / US, datetime.UTC).replace(tzinfo=None)


def _today(own: ClockAndRandom, cls: Any) -> Any:
    """Implement `date.today` on the run's clock."""
    return cls.fromtimestamp(own.calendar_us() / US)


def _as_completed(real: Any) -> Any:
    """Make `as_completed` create a run's tasks in the given order, not by memory address."""

    def as_completed(fs: Any, *, timeout: float | None = None) -> Any:
        if CURRENT.get() is not None:
            fs = [asyncio.ensure_future(awaitable) for awaitable in dict.fromkeys(fs)]
        return real(fs, timeout=timeout)

    return as_completed


# -- randomness ------------------------------------------------------------------------------------


def _drawn_from(
    module: Any, generator: Any, of_the_run: Callable[[ClockAndRandom], Any]
) -> Iterator[tuple[Any, str, Wrap]]:
    """Yield patches for a module's functions that are methods of its global generator."""
    for name in module.__all__:
        if getattr(getattr(module, name), "__self__", None) is generator:
            yield module, name, _of_the_run(_method(of_the_run, name))


def _method(generator: Callable[[ClockAndRandom], Any], name: str) -> Callable[..., Any]:
    """Return a function that calls the method `name` on a run's own random generator."""
    return lambda own, *args, **kwargs: getattr(generator(own), name)(*args, **kwargs)


def _seed(real: Any) -> Any:
    """Make an unseeded `random.Random()` take its seed from the run."""

    def seed(self: Any, a: Any = None, version: int = 2) -> None:
        own = here() if a is None else None
        real(self, a if own is None else own.random.getrandbits(256), version)

    return seed


def _uuid1(own: ClockAndRandom, node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
    """Implement `uuid.uuid1` with the run's clock and randomness."""
    if clock_seq is None:
        clock_seq = own.random.getrandbits(14)
    if node is None:  # random, because the replay may run on another machine
        node = own.random.getrandbits(48) | (1 << 40)
    stamp = (own.calendar_us() + UUID_EPOCH_US) * 10
    fields = (
        stamp & 0xFFFFFFFF, (stamp >> 32) & 0xFFFF, (stamp >> 48) & 0x0FFF,
        (clock_seq >> 8) & 0x3F, clock_seq & 0xFF, node,
    )  # fmt: skip
    return uuid.UUID(fields=fields, version=1)
