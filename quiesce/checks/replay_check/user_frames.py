"""Finds the line of the user's code at which a loop raised, is running or is waiting."""

from __future__ import annotations

import functools
import os
import sysconfig
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

Line = tuple[FrameType, int]


def raised_at(error: BaseException) -> str:
    """Return "file:line in function" for the user's code that raised the error, or ""."""
    return _innermost(reversed(list(traceback.walk_tb(error.__traceback__))))


def running_at(frame: FrameType | None) -> str:
    """Return "file:line in function" for the innermost user code on this stack, or ""."""
    return _innermost(traceback.walk_stack(frame))


def waiting_at(coroutine: Any) -> str:
    """Return "file:line in function" for the user's code at which a coroutine waits, or ""."""
    return _innermost(reversed(list(_awaited(coroutine))))


def _awaited(coroutine: Any) -> Iterator[Line]:
    """Yield the frame and line of the coroutine and of each that it awaits, outermost first."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame, frame.f_lineno
        coroutine = coroutine.cr_await


def _innermost(lines: Iterable[Line]) -> str:
    """Format the innermost line of the user's code, or else of an installed package.

    `lines` must be ordered innermost first.
    """
    found = []
    for frame, number in lines:
        module = frame.f_globals.get("__name__", "")
        if module.startswith("quiesce.") and not module.startswith("quiesce.demo."):
            if frame.f_code.co_name == "_call_loop":
                break  # the remaining frames belong to the caller of the replay
        elif module.startswith("asyncio."):
            if frame.f_code.co_name == "_run":
                break
        else:
            found.append((frame.f_code, number))
    if not found:
        return ""
    code, number = min(found, key=lambda line: line[0].co_filename.startswith(_libraries()))
    return f"{code.co_filename.removeprefix(f'{Path.cwd()}{os.sep}')}:{number} in {code.co_name}"


@functools.cache
def _libraries() -> tuple[str, ...]:
    """Return the folders of the standard library and of installed packages."""
    return tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
