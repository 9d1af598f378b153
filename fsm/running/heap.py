"""Garbage collections are put off while rollouts wait for us (H12).

A full collection looks at every object of the process: with thousands of live rollouts, or a
trainer's own objects, that takes seconds, and a snapshot makes enough objects to bring one about.
One of young objects looks at all that they refer to. While a server is held, lists of everything in
it are among them: it is made after more objects than the usual 700, of which 10,000 rollouts would
bring about dozens in a pause. `gc.freeze` would do as well, but the collector counts what is frozen
as gone, and makes up for it with a full collection right after.
"""

from __future__ import annotations

import gc
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

YOUNG = 50_000  # objects before they are looked at, while a server is held: some 10 MB
_NEVER = 1 << 30  # collections of the middle generation before a full one

_waiting = weakref.WeakSet[object]()  # for whom full ones are put off
_held = weakref.WeakSet[object]()  # and of young objects too
_usual: list[int] = []  # the thresholds before


def put_off(holder: object, *, held: bool = False) -> None:
    """Until `go_on(holder)`. held: nobody works meanwhile who would leave much garbage. Safe to
    repeat."""
    _usual[:] = _usual or gc.get_threshold()
    _waiting.add(holder)
    if held:
        _held.add(holder)
    _set_thresholds()


def go_on(holder: object) -> None:
    """Safe to repeat."""
    _waiting.discard(holder)
    _held.discard(holder)
    if _usual:
        _set_thresholds()
    if not _waiting:
        _usual.clear()


def put_off_for_others(holder: object) -> bool:
    """Whether anybody but `holder` wants no full collection now."""
    return len(_waiting) > (holder in _waiting)


def _set_thresholds() -> None:
    young, middle, full = _usual
    if _held and young:  # 0: somebody has switched them off
        young = max(young, YOUNG)
    gc.set_threshold(young, middle, _NEVER if _waiting else full)


class _Stretch:
    """Of one `with`."""


@contextmanager
def undisturbed(*, held: bool = False) -> Iterator[None]:
    stretch = _Stretch()
    put_off(stretch, held=held)
    try:
        yield
    finally:
        go_on(stretch)


_building = threading.Lock()


@contextmanager
def building() -> Iterator[None]:
    """No collection at all while much is made that stays: each would look at all of it again. Nor
    does the next one: what is here counts as old afterwards."""
    with _building:  # one at a time, or the first to end would be in the way of the others
        was_on = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if not gc.get_freeze_count():  # else somebody's own freeze would end
                gc.freeze()
                gc.unfreeze()
            if was_on:
                gc.enable()
