"""Tells an agent's own actions from those that Python takes on behalf of the whole process."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterator
from types import FrameType
from typing import Any

from quiesce.replay.callers import run_of_thread
from quiesce.replay.context import CURRENT, SESSION, STEP_OF

# What these modules do happens once in a process, or has no bearing on a rollout's result.
_HOUSEKEEPING = frozenset(
    {
        "_frozen_importlib",
        "ctypes.util",
        "importlib._bootstrap",
        "logging",
        "loguru._logger",
        "multiprocessing.heap",
        "multiprocessing.util",
        "platform",
        "uuid",
    }
)


def acting_run() -> Any:
    """Return the scheduler of the live run whose code or step is executing here, if any."""
    run: Any = CURRENT.get() or STEP_OF.get() or run_of_thread()
    return None if run is None or run.over or run.pid != os.getpid() else run


def watched_session() -> Any:
    """Return the `EffectWatch` of the tool session that is executing here, if it has one."""
    return getattr(SESSION.get(), "active_watch", None)


def is_in_step() -> bool:
    return CURRENT.get() is None and STEP_OF.get() is not None


def calling_frames() -> Iterator[tuple[str, FrameType]]:
    """Yield each caller's module name and frame, up to the event loop that runs them."""
    frame = inspect.currentframe()
    while frame is not None and (module := frame.f_globals.get("__name__", "")) != "asyncio.events":
        yield str(module), frame
        frame = frame.f_back


def is_housekeeping(*other_modules: str) -> bool:
    """Return whether an import, logging, a system lookup or one of these modules is calling."""
    return any(name in _HOUSEKEEPING or name in other_modules for name, _ in calling_frames())
