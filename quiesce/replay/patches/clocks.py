"""Patches the standard clock and random functions to use those of the calling run.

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
import resource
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

from quiesce.replay.clock_and_random import ClockAndRandom
from quiesce.replay.context import (
    CURRENT,
    FORKED_STEP_OF,
    SESSION,
    STEP_CALL,
    STEP_GENERATORS,
    STEP_OF,
    THIS_THREAD,
    environment_call,
)
from quiesce.replay.patches.late_imports import PatchingFinder
from quiesce.replay.patches.replacing import Wrap, replace
from quiesce.replay.seeding import Library
from quiesce.replay.thread_clock import is_users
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
MIN_ALPHABET = 16  # hexadecimal digits, which no dice and few card games have
MAX_SEED_BITS = 64
_lock = threading.Lock()
_collecting: set[int] = set()  # threads in which the garbage collector is running


def current_sources() -> ClockAndRandom | None:
    """Return the caller's replayable clock and randomness, or None if it gets the real ones.

    They exist in an agent loop's run, and while a tool server handles a request that it records.
    """
    owner = CURRENT.get() or SESSION.get()
    if owner is None or (_collecting and threading.get_ident() in _collecting):
        return None
    sources: ClockAndRandom | None = owner.current_clock_and_random()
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
            # The event loop's timers and log timestamps keep the real time.
            real = types.SimpleNamespace(**vars(time))
            real.monotonic = _loop_clock(time.monotonic)
            asyncio.base_events.time = logging.time = real  # type: ignore[attr-defined]
            _patch_datetime()
            replace(*_calendar_patches(), *_cpu_patches())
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
    clock = partial(_clock, is_wall=False, spares_libraries=spares_libraries)
    for name in ("monotonic", "perf_counter"):
        yield time, name, partial(clock, is_ns=False)
        yield time, f"{name}_ns", partial(clock, is_ns=True)


def _calendar_patches() -> Iterator[tuple[Any, str, Wrap]]:
    yield time, "time", partial(_clock, is_wall=True, is_ns=False)
    yield time, "time_ns", partial(_clock, is_wall=True, is_ns=True)
    for name in ("gmtime", "localtime", "ctime"):
        yield time, name, _default_to_now
    yield time, "strftime", _strftime


def _cpu_patches() -> Iterator[tuple[Any, str, Wrap]]:
    for name in ("process_time", "process_time_ns", "thread_time", "thread_time_ns"):
        yield time, name, _cpu_clock
    yield os, "times", _cpu_clock
    yield resource, "getrusage", _cpu_clock


def _stdlib_patches() -> Iterator[tuple[Any, str, Wrap]]:
    """Yield (owner, name, wrapper factory) for each other standard library function to patch."""
    yield from _random_patches(random, vars(random)["_inst"], "random")
    yield random.Random, "seed", _seed
    yield os, "urandom", _urandom
    yield random, "_urandom", _urandom  # used by SystemRandom and secrets
    yield uuid, "uuid1", _patch_with(_uuid1)
    if sys.version_info >= (3, 14):  # These continue from the process's last id, whoever drew it.
        yield uuid, "uuid6", _patch_with(_uuid6)
        yield uuid, "uuid7", _patch_with(_uuid7)
    yield asyncio.tasks, "as_completed", _as_completed
    yield asyncio, "as_completed", _as_completed


def _patch_with(inside: Callable[..., Any]) -> Wrap:
    """Return a patch that calls `inside` within a run, and the real function elsewhere.

    `inside` receives the run's `ClockAndRandom` as its first argument.
    """

    def wrap(real: Any) -> Any:
        """Return the replacement for `real`, which calls `inside` within a run."""

        def function(*args: Any, **kwargs: Any) -> Any:
            """Call `inside` with the run's clock and randomness, or `real` outside a run."""
            sources = current_sources()
            if sources is None and inside is not _uuid1:
                sources = _call_with_clock(sys._getframe(1))
            if sources is not None:
                return inside(sources, *args, **kwargs)
            _note_true_time()
            return real(*args, **kwargs)

        return function

    return wrap


# -- clocks ----------------------------------------------------------------------------------------


def _clock(real: Any, *, is_wall: bool, is_ns: bool, spares_libraries: bool = False) -> Any:
    real = real.__wrapped__ if hasattr(real, "at_import") else real

    def read() -> Any:
        sources = current_sources()
        if sources is None and STEP_OF.get():
            sources = _call_with_clock(sys._getframe(1))
        if sources is None:
            if THIS_THREAD.job or STEP_OF.get() or FORKED_STEP_OF.get():
                _note_true_time()
            return real()
        reader = sys._getframe(1)
        if spares_libraries and not is_users(reader):
            return real()
        at_ns = sources.clock.read_wall_ns(reader) if is_wall else sources.clock.read_ns(reader)
        return at_ns if is_ns else at_ns / NS

    return read


def _cpu_clock(real: Any) -> Any:
    """Mark a run whose own code reads this clock, once it has skipped the work of a step."""

    def read(*args: Any) -> Any:
        run = CURRENT.get()
        if run is not None and run.has_skipped_step and is_users(sys._getframe(1)):
            run.clock.is_uncertain = True
        return real(*args)

    return read


def _loop_clock(real: Callable[[], float]) -> Callable[[], float]:
    """Note who gets the true time from `loop.time()` of a thread's own event loop."""

    def read() -> float:
        if (job := THIS_THREAD.job) is not None:
            _note_true_time_in(job, sys._getframe(2))
        return real()

    return read


def _call_with_clock(reader: types.FrameType) -> Any:
    """Return the checkpointed call whose clock this code reads. Libraries get the true time."""
    call = STEP_CALL.get()
    return call if call is not None and call.clock is not None and is_users(reader) else None


def _note_true_time() -> None:
    """Note that the caller of a patched function gets the true time, if it works for a run."""
    run = STEP_OF.get() or FORKED_STEP_OF.get()
    job = THIS_THREAD.job
    if not (run or job) or not (reader := sys._getframe(1).f_back):
        return
    if run:
        run.readings.by_step = run.readings.by_step or is_users(reader)
    else:
        _note_true_time_in(job, reader)


def _note_true_time_in(job: Any, reader: types.FrameType) -> None:
    readings = job.time.clock.count
    if not (readings.has_true_time and readings.by_user) and is_users(reader):
        readings.has_true_time = True
        # The time of a call is on the run's clock, so measuring it mixes the two.
        readings.by_user |= job.subtask.has_called


def _wall_us(sources: ClockAndRandom) -> int:
    """Read the wall clock for the caller of a function that `_patch_with` has replaced."""
    return sources.clock.read_wall_ns(sys._getframe(3)) // 1000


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


def _now(sources: ClockAndRandom, cls: Any, tz: Any = None) -> Any:
    """Implement `datetime.now` on the run's clock."""
    return cls.fromtimestamp(_wall_us(sources) / US, tz)


def _utcnow(sources: ClockAndRandom, cls: Any) -> Any:
    """Implement `datetime.utcnow` on the run's clock."""
    now = datetime.datetime.fromtimestamp(_wall_us(sources) / US, datetime.UTC)
    return cls.combine(now.date(), now.time())


def _today(sources: ClockAndRandom, cls: Any) -> Any:
    """Implement `date.today` on the run's clock."""
    return cls.fromtimestamp(_wall_us(sources) / US)


def _as_completed(real: Any) -> Any:
    """Make `as_completed` create a run's tasks in the given order, not by memory address."""

    def as_completed(fs: Any, *, timeout: float | None = None) -> Any:
        is_invalid = asyncio.isfuture(fs) or asyncio.iscoroutine(fs)
        if CURRENT.get() is not None and asyncio._get_running_loop() and not is_invalid:
            fs = [asyncio.ensure_future(awaitable) for awaitable in dict.fromkeys(fs)]
        return real(fs, timeout=timeout)

    return as_completed


# -- randomness ------------------------------------------------------------------------------------


def _entropy_sources() -> ClockAndRandom | None:
    """Return `current_sources`, but None in forked processes, which would all draw the same."""
    sources = current_sources()
    if sources is None or not sources.seeded.is_in_child_process:
        return sources
    return sources if sources.seeded.is_single_stream else None


def _sources_of_step() -> ClockAndRandom | None:
    """Return what the calling step's generators draw from. Its ids are always the real ones."""
    call = STEP_CALL.get()
    sources: ClockAndRandom | None = call and call.random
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

    def use_shared(sources: ClockAndRandom | None, args: Any, kwargs: Any) -> Any:
        def call(generator: Any) -> Any:
            if generator is None:
                own = sources or _sources_of_step()
                if own is None or (sources is None and (not is_draw or _draws_name(name, args))):
                    if is_draw:
                        _note_new_id()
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


def _note_new_id() -> None:
    if (call := environment_call()) is not None:
        call.has_drawn_ids = True


def _urandom(real: Any) -> Any:
    """Make `os.urandom` draw from the run's own stream, which no seed affects."""

    def urandom(size: int, /) -> Any:
        sources = _entropy_sources()
        if sources is None:
            _note_new_id()
        return real(size) if sources is None else sources.urandom(size)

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
    sources: ClockAndRandom, node: int | None = None, clock_seq: int | None = None
) -> uuid.UUID:
    """Implement `uuid.uuid1` with the run's clock and randomness."""
    if clock_seq is None:
        clock_seq = sources.random.getrandbits(14)
    if node is None:  # random, because the replay may run on another machine
        node = sources.random.getrandbits(48) | (1 << 40)
    stamp = (_wall_us(sources) + UUID_EPOCH_US) * 10
    fields = (
        stamp & 0xFFFFFFFF, (stamp >> 32) & 0xFFFF, (stamp >> 48) & 0x0FFF,
        (clock_seq >> 8) & 0x3F, clock_seq & 0xFF, node,
    )  # fmt: skip
    return uuid.UUID(fields=fields, version=1)


def _uuid6(
    sources: ClockAndRandom, node: int | None = None, clock_seq: int | None = None
) -> uuid.UUID:
    first = _uuid1(sources, node, clock_seq)
    return _time_ordered_uuid(first.time, first.bytes[8:], version=6)


def _uuid7(sources: ClockAndRandom) -> uuid.UUID:
    """Order the ids of one millisecond by its fraction, in place of a counter (RFC 9562, 6.2)."""
    return _time_ordered_uuid((_wall_us(sources) << 12) // 1000, os.urandom(8), version=7)


def _time_ordered_uuid(stamp: int, tail: bytes, version: int) -> uuid.UUID:
    high, low = divmod(stamp, 1 << 12)
    return uuid.UUID(int=high << 80 | low << 64 | int.from_bytes(tail), version=version)
