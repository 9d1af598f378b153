"""Patches the standard clock and random functions to use those of the calling run or session.

A live run reads the true time, and one that catches up reads that time less its lag.

`datetime` is patched in place, because its classes must keep their identity for all code.
"""

from __future__ import annotations

import asyncio
import asyncio.base_events
import asyncio.tasks
import contextlib
import ctypes
import datetime
import gc
import importlib
import logging
import os
import random
import sys
import tempfile
import threading
import time
import types
import uuid
from collections.abc import Callable, Iterator
from contextvars import Context
from functools import partial
from typing import Any

from quiesce.replay.clock_and_random import ClockAndRandom, Randomness
from quiesce.replay.context import (
    CURRENT,
    SESSION,
    STEP_CALL,
    STEP_GENERATORS,
    THIS_THREAD,
    environment_call,
)
from quiesce.replay.patches.late_imports import PatchingFinder
from quiesce.replay.patches.replacing import Wrap, replace
from quiesce.replay.seeding import Library
from quiesce.replay.thread_clock import Source
from quiesce.replay.user_code import is_users
from quiesce.storage.journal.seeds import SeedFormat, format_of

US = 1_000_000
# Microseconds from 1582, the epoch of UUID timestamps, to 1970.
UUID_EPOCH_US = 12_219_292_800 * US
NS = 1_000_000_000
# These set or expose a generator's state, so later draws have to follow from that state alone.
_SEEDING = frozenset(
    {
        "seed",
        "getstate",
        "setstate",
        "get_state",
        "set_state",
        "get_bit_generator",
        "set_bit_generator",
    }
)
# The functions of `numpy.random` that use its global generator, but are not methods of it.
_NUMPY_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "seed": lambda own, seed=None: _seed_numpy(own, seed),
    "sample": lambda own, size=None: own.random_sample(size),
    "ranf": lambda own, size=None: own.random_sample(size),
    "get_bit_generator": lambda own: own._bit_generator,
    "set_bit_generator": lambda own, bitgen: own.__init__(bitgen),
}
SEED_BYTES = 32
MIN_ALPHABET = 16  # hexadecimal digits, which no dice and few card games have
MAX_SEED_BITS = 64
_real_time_ns = time.time_ns
_REAL_NS = {"monotonic": time.monotonic_ns, "perf_counter": time.perf_counter_ns}
_lock = threading.Lock()
_collecting: set[int] = set()  # threads in which the garbage collector is running


def current_sources() -> Randomness | None:
    """Return the caller's replayable randomness, or None if it gets the real one.

    That exists in an agent loop's run, and while a tool server handles a request that it records.
    """
    owner = CURRENT.get() or SESSION.get()
    if owner is None or (_collecting and threading.get_ident() in _collecting):
        return None
    sources: Randomness | None = owner.current_sources()
    return sources


def _on_gc_start(phase: str, _: Any) -> None:
    """Give this thread the real clock and randomness during a garbage collection.

    Finalizers of unrelated objects run in the context of whichever run is executing, and must not
    count as that run.
    """
    if phase == "start":
        _collecting.add(threading.get_ident())


def _on_gc_stop(phase: str, _: Any) -> None:
    """Give this thread its run's clock and randomness back after a garbage collection."""
    if phase == "stop":
        _collecting.discard(threading.get_ident())


def _install_gc_callbacks() -> None:
    """Put our GC callbacks first and last, because other GC callbacks read clocks too."""
    if gc.callbacks[:1] != [_on_gc_start] or gc.callbacks[-1] is not _on_gc_stop:
        ours = (_on_gc_start, _on_gc_stop)
        others = [callback for callback in gc.callbacks if callback not in ours]
        gc.callbacks[:] = [_on_gc_start, *others, _on_gc_stop]


def install_clocks() -> None:
    """Patch the clocks. Call this before importing an agent, which may bind them as defaults."""
    with _lock:
        if not hasattr(time.time, "of_a_run"):
            # The server's timers and log timestamps keep the real time.
            real = types.SimpleNamespace(**vars(time))
            real.monotonic = _loop_clock(time.monotonic)
            asyncio.base_events.time = logging.time = real  # type: ignore[attr-defined]
            _patch_datetime()
            replace(*_calendar_patches())
            # A library binds these for a cache or a rate limiter, which all rollouts may share.
            replace(*_monotonic_patches(spares_libraries=True), mark="at_import")


def install(seed: str = "") -> None:
    """Patch the clock and random functions for a history with this seed. It is cheap to repeat."""
    install_clocks()
    with _lock:
        if not hasattr(uuid.uuid1, "of_a_run"):
            replace(*_monotonic_patches(spares_libraries=False), *_stdlib_patches())
            vars(tempfile)["_Random"] = _tempfile_generator
        # Code that imported numpy itself would lose its seed when the next run patched it. But a
        # history with a single stream was recorded that way.
        if "numpy" in sys.modules or format_of(seed) is not SeedFormat.SINGLE_STREAM:
            _NUMPY_FINDER.install()
            if "numpy.random" in sys.modules:
                with contextlib.suppress(ImportError):  # This waits for a thread's import of it.
                    _patch_numpy(importlib.import_module("numpy.random"))
        _install_gc_callbacks()


def _patch_numpy(module: Any) -> None:
    replace(*_random_patches(module, module.mtrand._rand, "numpy"))
    # `replace` would also patch the other modules that have this function of `secrets`.
    if not hasattr(real := module.bit_generator.randbits, "of_a_run"):
        module.bit_generator.randbits = _numpy_seed(real)


# Importing numpy takes 20 MB and a thread for each core, which most agents and tools can be spared.
_NUMPY_FINDER = PatchingFinder({"numpy": None, "numpy.random": _patch_numpy})


def _monotonic_patches(*, spares_libraries: bool) -> Iterator[tuple[Any, str, Wrap]]:
    for name, real_ns in _REAL_NS.items():
        clock = partial(_clock, real_ns=real_ns, is_wall=False, spares_libraries=spares_libraries)
        yield time, name, partial(clock, is_ns=False)
        yield time, f"{name}_ns", partial(clock, is_ns=True)


def _calendar_patches() -> Iterator[tuple[Any, str, Wrap]]:
    clock = partial(_clock, real_ns=_real_time_ns, is_wall=True, spares_libraries=False)
    yield time, "time", partial(clock, is_ns=False)
    yield time, "time_ns", partial(clock, is_ns=True)
    for name in ("gmtime", "localtime", "ctime"):
        yield time, name, _default_to_now
    yield time, "strftime", _strftime


def _stdlib_patches() -> Iterator[tuple[Any, str, Wrap]]:
    """Yield (owner, name, wrapper factory) for each other standard library function to patch."""
    yield from _random_patches(random, vars(random)["_inst"], "random")
    yield random.Random, "seed", _seed
    yield os, "urandom", _urandom
    yield random, "_urandom", _urandom  # used by SystemRandom and secrets
    yield uuid, "uuid1", _patch_uuid(_uuid1)
    if sys.version_info >= (3, 14):  # These continue from the process's last id, whoever drew it.
        yield uuid, "uuid6", _patch_uuid(_uuid6)
        yield uuid, "uuid7", _patch_uuid(_uuid7)
    yield asyncio.tasks, "as_completed", _as_completed
    yield asyncio, "as_completed", _as_completed


def _patch_with(inside: Callable[..., Any]) -> Wrap:
    """Return a patch that calls `inside` with the caller's time, unless that is the true one."""

    def wrap(real: Any) -> Any:
        def function(*args: Any, **kwargs: Any) -> Any:
            at_ns = _shown_ns(_real_time_ns, sys._getframe(1), is_wall=True)
            return (
                real(*args, **kwargs) if at_ns is None else inside(at_ns // 1000, *args, **kwargs)
            )

        return function

    return wrap


def _patch_uuid(inside: Callable[..., Any]) -> Wrap:
    """Return a patch that calls `inside` with the randomness and time of a run or a session."""

    def wrap(real: Any) -> Any:
        def function(*args: Any, **kwargs: Any) -> Any:
            if (sources := current_sources()) is None:
                return real(*args, **kwargs)
            at_ns = _shown_ns(_real_time_ns, sys._getframe(1), is_wall=True) or _real_time_ns()
            return inside(sources, at_ns // 1000, *args, **kwargs)

        return function

    return wrap


# -- clocks ----------------------------------------------------------------------------------------


def _clock(
    real: Any, *, real_ns: Source, is_wall: bool, is_ns: bool, spares_libraries: bool
) -> Any:
    real = real.__wrapped__ if hasattr(real, "at_import") else real

    def read() -> Any:
        run = CURRENT.get()
        if run is not None and not run.catch_up.is_active:  # This is the usual case.
            return real()
        reader = sys._getframe(1)
        if spares_libraries and not is_users(reader):
            return real()
        if (at_ns := _shown_ns(real_ns, reader, is_wall=is_wall)) is None:
            return real()
        return at_ns if is_ns else at_ns / NS

    return read


def _shown_ns(real_ns: Source, reader: types.FrameType, *, is_wall: bool) -> int | None:
    """Return the time that this code reads, or None if that is the true time."""
    owner = CURRENT.get()
    if owner is None and SESSION.get() is not None:
        if not isinstance(sources := current_sources(), ClockAndRandom):
            return None
        return sources.clock.read_wall_ns(reader) if is_wall else sources.clock.read_ns(reader)
    if owner is None and (call := environment_call()) is not None and is_users(reader):
        call.has_read_clock |= call.is_executing
        owner = call.run
    elif owner is None and STEP_CALL.get() is None:
        owner = THIS_THREAD.job  # A plain thread has no context of its run.
    catch_up = None if owner is None else owner.catch_up
    if catch_up is None or not catch_up.is_active or threading.get_ident() in _collecting:
        return None
    catch_up.note_reading(reader)
    lag_ns: int = catch_up.wall_lag_ns if is_wall else catch_up.lag_ns
    return real_ns() - lag_ns if lag_ns else None


def _loop_clock(real: Callable[[], float]) -> Callable[[], float]:
    """Let a thread's own event loop lag like that thread, whichever task reads its time."""

    def read() -> float:
        job = THIS_THREAD.job
        if job is None or not job.catch_up.is_active:
            return real()
        job.catch_up.note_reading(sys._getframe(2))
        return real() - float(job.catch_up.lag_ns / NS)

    return read


def _default_to_now(real: Any) -> Any:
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
        function = _patch_with(method)(_unbound(namespace[name]))
        function.__name__ = name  # A method is pickled by its name.
        namespace[name] = classmethod(function)
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(kind))


def _unbound(method: Any) -> Any:
    """Turn a class method descriptor into a plain function that takes the class first."""
    return lambda cls, *args, **kwargs: method.__get__(None, cls)(*args, **kwargs)


def _now(wall_us: int, cls: Any, tz: Any = None) -> Any:
    """Implement `datetime.now` on the run's clock."""
    return cls.fromtimestamp(wall_us / US, tz)


def _utcnow(wall_us: int, cls: Any) -> Any:
    """Implement `datetime.utcnow` on the run's clock."""
    now = datetime.datetime.fromtimestamp(wall_us / US, datetime.UTC)
    return cls.combine(now.date(), now.time())


def _today(wall_us: int, cls: Any) -> Any:
    """Implement `date.today` on the run's clock."""
    return cls.fromtimestamp(wall_us / US)


def _as_completed(real: Any) -> Any:
    """Make `as_completed` create a run's tasks in the given order, not by memory address."""

    def as_completed(fs: Any, *, timeout: float | None = None) -> Any:
        is_invalid = asyncio.isfuture(fs) or asyncio.iscoroutine(fs)
        if CURRENT.get() is not None and asyncio._get_running_loop() and not is_invalid:
            fs = [asyncio.ensure_future(awaitable) for awaitable in dict.fromkeys(fs)]
        return real(fs, timeout=timeout)

    return as_completed


# -- randomness ------------------------------------------------------------------------------------


def _entropy_sources() -> Randomness | None:
    """Return `current_sources`, but None in forked processes, which would all draw the same."""
    sources = current_sources()
    if sources is None or not sources.seeded.is_in_child_process:
        return sources
    return sources if sources.seeded.is_single_stream else None


def _sources_of_step() -> Randomness | None:
    """Return what the calling step's generators draw from. Its ids are always the real ones."""
    call = STEP_CALL.get()
    sources: Randomness | None = call and call.random
    if sources is None or sources.seeded.is_in_child_process:
        return None
    return None if threading.get_ident() in _collecting else sources


def _numpy_seed(real: Any) -> Any:
    """Make `default_rng()` get the same seed in a rerun, although `secrets` is new there."""

    def randbits(count: int) -> Any:
        if (sources := _entropy_sources() or _sources_of_step()) is None:
            return real(count)
        size = (count + 7) // 8
        return int.from_bytes(sources.random.randbytes(size)) >> (size * 8 - count)

    vars(randbits)["of_a_run"] = True
    return randbits


def _draws_name(function: str, args: tuple[Any, ...]) -> bool:
    """Return whether this call of `random` draws letters or bytes, as for an id."""
    first = next(iter(args), None)
    if function in ("choice", "choices", "sample"):
        return isinstance(first, str) and len(first) >= MIN_ALPHABET
    is_long = function == "getrandbits" and isinstance(first, int) and first > MAX_SEED_BITS
    return is_long or function == "randbytes"


def _random_patches(
    module: Any, generator: Any, library: Library
) -> Iterator[tuple[Any, str, Wrap]]:
    """Yield patches for a module's functions that use its global generator."""
    for name in module.__all__:
        if getattr(getattr(module, name), "__self__", None) is generator:
            yield module, name, partial(_global_function, library, name)
    for name in _NUMPY_FUNCTIONS if library == "numpy" else ():
        yield module, name, partial(_global_function, library, name)


def _global_function(library: Library, name: str, real: Any) -> Any:
    """Return the replacement for a function such as `random.choice` or `numpy.random.seed`."""
    special = _NUMPY_FUNCTIONS.get(name) if library == "numpy" else None
    is_draw = not special and name not in _SEEDING

    def function(*args: Any, **kwargs: Any) -> Any:
        sources = _entropy_sources()
        if is_draw and sources and (generator := sources.unseeded(library)) is not None:
            value = getattr(generator, name)(*args, **kwargs)
            if sources.new_names and library == "random" and _draws_name(name, args):
                return getattr(sources.new_names, name)(*args, **kwargs)
            return value
        return use_shared(sources, args, kwargs)

    def use_shared(sources: Randomness | None, args: Any, kwargs: Any) -> Any:
        def call(generator: Any) -> Any:
            if generator is None:
                own = sources or _sources_of_step()
                if own is None or (sources is None and (not is_draw or _draws_name(name, args))):
                    if is_draw and (seed := _new_id(SEED_BYTES)) and library == "random":
                        return getattr(random.Random(seed), name)(*args, **kwargs)
                    return real(*args, **kwargs)
                generator = getattr(own, library)
            method = partial(special, generator) if special else getattr(generator, name)
            return method(*args, **kwargs)

        user = STEP_GENERATORS.get() if sources is None else (sources.seeded, sources.name)
        if user is None or threading.get_ident() in _collecting:
            return real(*args, **kwargs)
        seeded, thread = user
        if seeded.is_single_stream:
            return real(*args, **kwargs) if special else call(None)
        if seeded.is_in_child_process:
            return real(*args, **kwargs)
        if name in ("seed", "setstate", "set_state"):
            # SciPy and scikit-learn draw from the process's generator without these functions.
            Context().run(real, *args, **kwargs)
        return seeded.of(library).use(thread, call, seeds=name in _SEEDING)

    return function


def _seed_numpy(generator: Any, seed: Any) -> None:
    """Implement `numpy.random.seed`, which unlike the method accepts any bit generator."""
    bits = generator._bit_generator
    if type(bits).__name__ == "MT19937":
        generator.seed(seed)
    else:
        bits.state = type(bits)(seed).state


def _new_id(size: int) -> bytes | None:
    """Return the next bytes of a checkpointed method's ids, or None if it gets the real ones."""
    if (call := environment_call()) is None:
        return None
    call.has_drawn_ids = True
    return None if _sources_of_step() is None else call.draw_id(size)


def _urandom(real: Any) -> Any:
    """Make `os.urandom` draw from the run's own stream, which no seed affects."""

    def urandom(size: int, /) -> Any:
        sources = _entropy_sources()
        if sources is None:
            return _new_id(size) or real(size)
        return sources.urandom(size)

    return urandom


def _tempfile_generator() -> random.Random:
    """Create the generator of temporary names, which belongs to the process and to no run.

    It would otherwise use up numbers of whichever run comes first, which is another in a replay.
    """
    sources = current_sources()
    if sources is not None and sources.seeded.is_single_stream:
        return random.Random()
    return Context().run(random.Random)


def _seed(real: Any) -> Any:
    """Make an unseeded `random.Random()` take its seed from the run."""

    def seed(self: Any, a: Any = None, version: int = 2) -> None:
        sources = (_entropy_sources() or _sources_of_step()) if a is None else None
        real(self, a if sources is None else sources.random.getrandbits(256), version)

    return seed


def _uuid1(
    sources: Randomness, wall_us: int, node: int | None = None, clock_seq: int | None = None
) -> uuid.UUID:
    """Implement `uuid.uuid1` with the run's clock and randomness."""
    if clock_seq is None:
        clock_seq = sources.random.getrandbits(14)
    if node is None:  # random, because the replay may run on another machine
        node = sources.random.getrandbits(48) | (1 << 40)
    stamp = (wall_us + UUID_EPOCH_US) * 10
    fields = (
        stamp & 0xFFFFFFFF, (stamp >> 32) & 0xFFFF, (stamp >> 48) & 0x0FFF,
        (clock_seq >> 8) & 0x3F, clock_seq & 0xFF, node,
    )  # fmt: skip
    return uuid.UUID(fields=fields, version=1)


def _uuid6(
    sources: Randomness, wall_us: int, node: int | None = None, clock_seq: int | None = None
) -> uuid.UUID:
    first = _uuid1(sources, wall_us, node, clock_seq)
    return _time_ordered_uuid(first.time, first.bytes[8:], version=6)


def _uuid7(_: Randomness, wall_us: int) -> uuid.UUID:
    """Order the ids of one millisecond by its fraction, in place of a counter (RFC 9562, 6.2)."""
    return _time_ordered_uuid((wall_us << 12) // 1000, os.urandom(8), version=7)


def _time_ordered_uuid(stamp: int, tail: bytes, version: int) -> uuid.UUID:
    high, low = divmod(stamp, 1 << 12)
    return uuid.UUID(int=high << 80 | low << 64 | int.from_bytes(tail), version=version)
